"""Finds the places of an EMA's tensors in a model or a checkpoint, whose names may have or lack a prefix."""

from __future__ import annotations

import collections
import fnmatch
import itertools
import math
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from typing import NamedTuple

from .._base.own_names import canonical_name
from .._base.safetensors import add_tied
from .._errors import ArgumentError
from .stored_tensors import StoredTensor
from .weight_parts import TOP, Checkpoint, Selection, listed

Shapes = Mapping[str, tuple[int, ...]]

_COMPARED_BYTES = 1 << 16
# PyTorch and Transformers change these endings when they load a state.
_RENAMED = {
    "weight_g": "parametrizations.weight.original0",
    "weight_v": "parametrizations.weight.original1",
    "LayerNorm.gamma": "LayerNorm.weight",
    "LayerNorm.beta": "LayerNorm.bias",
}
_OLD_ENDING = re.compile(rf"(?<![^.])({'|'.join(map(re.escape, _RENAMED))})$")
# These words in a key say which copy of a model it holds, and not which model.
_OF_A_COPY = re.compile(
    r"model|module|net|network|state|dict|params|weights|current|raw|online|ema|swa|shadow|averaged?|"
)


class Way(NamedTuple):
    """One way to place tensors."""

    prefix: str  # The places have it in front of the tensors' names.
    names: dict[str, str]  # This maps each tensor to the place of that name, which may have another shape.
    elements: int  # This counts the elements of the tensors whose places have their shape.


def _as_loaded(names: Iterable[str]) -> dict[str, str]:
    """Maps the names that a loader would compare to the given ones. Those that would collide stay as they are."""
    loaded = {name: _OLD_ENDING.sub(lambda old: _RENAMED[old[0]], canonical_name(name)) for name in names}
    counts = collections.Counter(loaded.values())
    return {short if counts[short] == 1 else name: name for name, short in loaded.items()}


def _splits(name: str) -> Iterator[tuple[str, str]]:
    return ((name[: at + 1], name[at + 1 :]) for at, letter in enumerate(name) if letter == ".")


def best_ways(tensors: Shapes, places: Shapes) -> list[Way]:
    """Returns the ways that place the most elements. One that changes no prefix comes first."""
    sources, targets = _as_loaded(tensors), _as_loaded(places)
    found: dict[tuple[str, str], dict[str, str]] = collections.defaultdict(dict)
    found["", ""] = {}
    # Some EMAs keep their tensors as buffers, whose names cannot have dots.
    marks = (".",) if any("." in name for name in sources) else ("", "_")
    for short, place in targets.items():
        for (prefix, rest), mark in itertools.product((("", short), *_splits(short)), marks):
            if (name := sources.get(rest.replace(".", mark))) is not None:
                found[prefix, ""][name] = place
    for short, name in sources.items():
        for prefix, rest in _splits(short):
            if rest in targets:
                found["", prefix][name] = targets[rest]
    ways = [
        Way(prefix, names, sum(math.prod(tensors[one]) for one in names if tensors[one] == places[names[one]]))
        for (prefix, _), names in found.items()
    ]
    most = max(way.elements for way in ways)
    return [way for way in ways if way.elements == most > 0]


def converted(left: Shapes, unfilled: Shapes) -> tuple[str, str] | None:
    """Returns a tensor without a place and a place without a value, if a loader may have made the one of the other.

    Renaming, transposing, fusing and stacking keep the number of elements, of one matrix or of a whole module.
    """
    matrices = {math.prod(shape): name for name, shape in unfilled.items() if len(shape) > 1}
    for name, shape in left.items():
        if len(shape) > 1 and math.prod(shape) in matrices:
            return name, matrices[math.prod(shape)]
    balances: dict[str, int] = collections.Counter()
    for sign, shapes in ((1, left), (-1, unfilled)):
        for name, shape in shapes.items():
            for module in ("", *(prefix for prefix, _ in _splits(name))):
                balances[module] += sign * math.prod(shape)
    for module in sorted((one for one, balance in balances.items() if balance == 0), key=len, reverse=True):
        name, place = (next((one for one in names if one.startswith(module)), "") for names in (left, unfilled))
        if name and place:
            return name, place
    return None


def _shapes(tensors: Mapping[str, StoredTensor]) -> Shapes:
    return {name: one.shape for name, one in tensors.items()}


def _copies(tensors: Shapes, selection: Selection, base: Checkpoint) -> list[Way]:
    """Returns a way for each copy of the model in a checkpoint, with the full names of the places."""
    ways = []
    for key in selection.counts:
        outer = "" if key == TOP else f"{key}."
        names = set(base.names_in(key)) or {name for name in selection.tensors if name.startswith(outer)}
        places = {name[len(outer) :]: one.shape for name, one in selection.tensors.items() if name in names}
        for prefix, inner, elements in best_ways(tensors, places):
            ways.append(Way(outer + prefix, {name: outer + place for name, place in inner.items()}, elements))
    most = max((way.elements for way in ways), default=0)
    models = collections.defaultdict(list)
    for way in ways:
        words = (word for word in re.split(r"[._]", way.prefix.lower()) if not _OF_A_COPY.fullmatch(word))
        if way.elements == most:
            models[tuple(words)].append(way)
    if len(models) > 1 and () not in models:
        prefixes = listed([f"'{first.prefix}*'" for first, *_ in models.values()])
        raise ArgumentError(
            f"the EMA fits several models in '{base.path}': {prefixes}. Export it without --like, and load that file "
            "into the model that you mean"
        )
    return models.get(()) or next(iter(models.values()), [])


def _are_equal(first: StoredTensor, other: StoredTensor) -> bool:
    """Whether two tensors of a safetensors file have the same values, as tied ones do that it stores twice."""
    if first[:2] != other[:2] or len(first.shape) < 2:
        return False
    (one,), (two,), size = first.blocks(), other.blocks(), math.prod(first.shape) * first.dtype.size
    pieces = ((at, min(_COMPARED_BYTES, size - at)) for at in range(0, size, _COMPARED_BYTES))
    return all(one.file.read(one.offset + at, count) == two.file.read(two.offset + at, count) for at, count in pieces)


def _is_skipped(name: str, patterns: Sequence[str]) -> bool:
    return any(fnmatch.fnmatchcase(name, pattern) or name.startswith(f"{pattern}.") for pattern in patterns)


def placed(
    weights: Checkpoint, base: Checkpoint, selection: Selection, skipped: Sequence[str] | None = None
) -> dict[str, StoredTensor]:
    """Returns the tensors of a safetensors file by the full names of their places among those selected from `base`.

    `skipped` has the patterns of --skip, or is None if the command has no such option.

    Raises:
        ArgumentError: A floating-point tensor has no place, or one of another shape.
    """
    tensors = {name: one for name, one in weights.tensors.items() if not _is_skipped(name, skipped or ())}
    add_tied(tensors, base.metadata)
    found: dict[str, StoredTensor] = {}
    for way in _copies(_shapes(tensors), selection, base):
        for name, place in way.names.items():
            if tensors[name].shape != selection.tensors[place].shape:
                raise ArgumentError(
                    f"'{place}' has the shape {list(selection.tensors[place].shape)} in '{base.path}', but "
                    f"{list(tensors[name].shape)} in '{weights.path}': name a checkpoint of the same model"
                )
            found[place] = tensors[name]
    # A tensor that is tied to another needs only one place, and a place that is tied to another only one tensor.
    used = {one.blocks()[0] for one in found.values()}
    left = [name for name, one in tensors.items() if one.dtype.is_float and one.blocks()[0] not in used]
    left = [name for name in left if not any(_are_equal(tensors[name], other) for other in found.values())]
    if left or not found:
        way_out = (
            "" if skipped is None or not found else f", or leave them out with patterns such as --skip '{left[0]}'"
        )
        raise ArgumentError(
            f"'{base.path}' has no place for {len(left)} tensors of '{weights.path}', such as "
            f"{listed([repr(name) for name in left])}: name a checkpoint of the same model{way_out}"
        )
    filled = {selection.tensors[place].blocks()[0]: one for place, one in found.items()}
    tied = {name: one.blocks()[0] for name, one in selection.tensors.items() if name not in found}
    return found | {name: filled[block] for name, block in tied.items() if block in filled}


def further_layer(filled: Iterable[str], kept: Iterable[str]) -> str | None:
    """Returns a kept name that continues a stack of layers which is filled, as in a deeper model of the same kind."""

    def split(name: str) -> tuple[str, list[int]]:
        return re.sub(r"\d+", "#", name), [int(number) for number in re.findall(r"\d+", name)]

    last = dict(sorted(map(split, filled)))
    return next((name for name in kept for kind, numbers in [split(name)] if numbers > last.get(kind, numbers)), None)
