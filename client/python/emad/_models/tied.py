"""Tied weights: tensors that a model has under several names, as its output weights may be those of its embedding.

An average has each of them once. Its attribute `emad.tied` has the other names, by which readers find them
(_base/safetensors.py).
"""

from __future__ import annotations

import functools
from bisect import bisect
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from .modules import Place, canonical_name

_NAMES_CHARACTERS_MAX = 16384  # half of what all attributes may have


class Tie(NamedTuple):
    """Two places with one tensor."""

    place: Place
    known: Place
    """The place by which the average has the tensor."""

    @property
    def holds(self) -> bool:
        """Whether both places still have one tensor."""
        return self.place.found() is self.known.found()


def names_alike(places: Iterable[Place]) -> list[list[str]]:
    """The names of each tensor that has several."""
    alike: dict[tuple[int, bool], list[str]] = {}
    for place, tensor in [(place, place.raw()) for place in places]:  # the list keeps the ids apart
        alike.setdefault((id(tensor), place.is_buffer), []).append(canonical_name(place.name))
    return [names for names in alike.values() if len(names) > 1]


def further_names(alike: Iterable[Sequence[str]], known: Collection[str]) -> dict[str, str]:
    """Names that an average does without, each with the one that it has.

    known: the names that the average has already. One that was begun with tied weights under all their names keeps them.
    """
    found: dict[str, str] = {}
    told: set[tuple[str, str]] = set()  # what the attribute has to name, as a rule
    character_count = 0
    for names in alike:
        own = [name for name in names if name in known] or names[:1]
        for name in names:
            if name in own:
                continue
            pair = next(_modules_alike(name, own[0]), (name, own[0]))
            character_count += 0 if pair in told else len(pair[0]) + len(pair[1])
            told.add(pair)
            if character_count <= _NAMES_CHARACTERS_MAX:
                found[name] = own[0]
    return found


def as_attribute(names: Mapping[str, str], own: Iterable[str]) -> dict[str, str]:
    """Further names as the attribute has them. Where they are too long for that, it names modules: `{"decoder.": "encoder."}`.

    own: all names that the average has.
    """
    if sum(len(name) + len(known) for name, known in names.items()) <= _NAMES_CHARACTERS_MAX:
        return dict(names)
    ordered = sorted(own)

    @functools.lru_cache(None)
    def are_alike(module: str, known: str) -> bool:
        """Whether each tensor in the one module is tied to that of the same name in the other."""
        inside = ordered[bisect(ordered, known) : bisect(ordered, f"{known}\U0010ffff")]
        return all(names.get(module + name[len(known) :]) == name for name in inside)

    found: dict[str, str] = {}
    for name, known in names.items():
        pairs = (
            pair for pair in _modules_alike(name, known) if found.get(pair[0], pair[1]) == pair[1] and are_alike(*pair)
        )
        module, other = next(pairs, (name, known))
        found[module] = other
    return found


def _modules_alike(name: str, known: str) -> Iterator[tuple[str, str]]:
    """Modules in which the two tensors have the same name, from the outermost on."""
    parts, others = name.split("."), known.split(".")
    count = 0
    while count < min(len(parts), len(others)) - 1 and parts[-1 - count] == others[-1 - count]:
        count += 1
    for inner in range(count, 0, -1):
        yield f"{'.'.join(parts[:-inner])}.", f"{'.'.join(others[:-inner])}."


def with_ties(values: dict[str, Any], ties: Iterable[Tie]) -> dict[str, Any]:
    """A state may have tied weights under any one of their names."""
    names = ((canonical_name(tie.place.name), canonical_name(tie.known.name)) for tie in ties)
    return {**{known: values[name] for name, known in names if name in values}, **values}


def ties_of(places: Iterable[Place], names: Mapping[str, str]) -> list[Tie]:
    """The ties among a model's places. names: what further_names() returned."""
    own = {canonical_name(place.name): place for place in places}
    return [Tie(own[name], own[known]) for name, known in names.items() if name in own and known in own]
