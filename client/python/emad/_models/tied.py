"""Handles tied weights: tensors that a model has under several names, such as an embedding and its output layer.

The EMA stores each tied tensor once. The EMA's metadata key `emad.tied` lists the other names (aliases), so that
readers can restore them (see _base/safetensors.py).
"""

from __future__ import annotations

import functools
from bisect import bisect
from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

from .modules import Place, canonical_name

_NAMES_CHARACTERS_MAX = 16384  # This is half of the daemon's limit for all attributes of a model.


class Tie(NamedTuple):
    """Two parameter or buffer attributes of a model that hold the same tensor."""

    place: Place
    known: Place
    """The attribute under whose name the EMA stores the tensor."""

    @property
    def holds(self) -> bool:
        """Whether both attributes still hold the same tensor."""
        return self.place.found() is self.known.found()


def names_alike(places: Iterable[Place]) -> list[list[str]]:
    """Returns the canonical names of each tensor that has more than one."""
    alike: dict[tuple[int, bool], list[str]] = {}
    # The list keeps the tensors alive, so that their ids stay distinct.
    for place, tensor in [(place, place.raw()) for place in places]:
        alike.setdefault((id(tensor), place.is_buffer), []).append(canonical_name(place.name))
    return [names for names in alike.values() if len(names) > 1]


def further_names(alike: Iterable[Sequence[str]], known: Collection[str]) -> dict[str, str]:
    """Maps each alias of a tied tensor to the name under which the EMA stores the tensor.

    `known` holds the names that an existing EMA stores. These never become aliases, even if they are tied.
    """
    found: dict[str, str] = {}
    # The metadata `emad.tied`, which lists the aliases, has a size limit. Estimate its entries and their length. Once
    # the limit is reached, further names do not become aliases, and are stored as separate tensors.
    listed: set[tuple[str, str]] = set()
    character_count = 0
    for names in alike:
        own = [name for name in names if name in known] or names[:1]
        for name in names:
            if name in own:
                continue
            pair = next(_modules_alike(name, own[0]), (name, own[0]))
            character_count += 0 if pair in listed else len(pair[0]) + len(pair[1])
            listed.add(pair)
            if character_count <= _NAMES_CHARACTERS_MAX:
                found[name] = own[0]
    return found


def as_attribute(names: Mapping[str, str], own: Iterable[str]) -> dict[str, str]:
    """Returns the value of `emad.tied` for the aliases in `names`. `own` holds all names that the EMA stores.

    If the result would be too long, whole modules are mapped instead of tensors: `{"decoder.": "encoder."}`.
    """
    if sum(len(name) + len(known) for name, known in names.items()) <= _NAMES_CHARACTERS_MAX:
        return dict(names)
    ordered = sorted(own)

    @functools.lru_cache(None)
    def are_alike(module: str, known: str) -> bool:
        """Returns whether every tensor in module `known` is tied to the tensor of the same name in `module`."""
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
    """Yields the pairs of prefixes that remain when a common ending is cut off both names, shortest pair first.

    For "decoder.fc.weight" and "encoder.fc.weight" these are ("decoder.", "encoder.") and then ("decoder.fc.",
    "encoder.fc.").
    """
    parts, others = name.split("."), known.split(".")
    count = 0
    while count < min(len(parts), len(others)) - 1 and parts[-1 - count] == others[-1 - count]:
        count += 1
    for inner in range(count, 0, -1):
        yield f"{'.'.join(parts[:-inner])}.", f"{'.'.join(others[:-inner])}."


def with_ties(values: dict[str, Any], ties: Iterable[Tie]) -> dict[str, Any]:
    """Returns a copy of `values` in which each tied tensor also has the name under which the EMA stores it.

    For example, if `values` has only the alias "lm_head.weight", the same value is added as "embed.weight".
    """
    names = ((canonical_name(tie.place.name), canonical_name(tie.known.name)) for tie in ties)
    return {**{known: values[name] for name, known in names if name in values}, **values}


def ties_of(places: Iterable[Place], names: Mapping[str, str]) -> list[Tie]:
    """Returns a Tie for each pair of tied tensors in `places`. `names` is the result of further_names()."""
    own = {canonical_name(place.name): place for place in places}
    return [Tie(own[name], own[known]) for name, known in names.items() if name in own and known in own]
