"""Node boxes: of a model that lies at the daemons of several nodes, each has a box of a tensor, or several.

A box is a tensor of its own there, and its name says where it belongs. What a node has as a whole keeps its name.

    w[4:8,0:16 of 12,16]    rows 4 to 7 of w, whose shape is [12, 16]
"""

from __future__ import annotations

import functools
import hashlib
import math
import re
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, NamedTuple, TypeVar

from .._errors import ManifestError

Shape = tuple[int, ...]
T = TypeVar("T")

_BYTES_AT_ONCE = 64 << 20

MARK = "emad.nodes"
"""The attribute by which the parts of one average know each other: see emad.nodes in PROTOCOL.md."""

STEPS = "emad.steps"
"""A tensor whose numbers differ at each step. It is averaged like all others, so its average shows which steps went into a part."""

STEPS_SHAPE = (16,)

UNFINISHED = "emad.unfinished"
"""In the metadata of a version that is still being taken over from daemons with another layout: some of its profiles are missing."""

_NAME = re.compile(r"(?s)(.+)\[(\d+:\d+(?:,\d+:\d+)*) of (\d+(?:,\d+)*)\]")


class LostError(ManifestError):
    """A part of the average is at none of these daemons."""


class NodeBox(NamedTuple):
    """A box of a whole tensor."""

    tensor: str
    shape: Shape
    """Of the whole tensor."""
    offset: Shape
    extent: Shape

    @property
    def name(self) -> str:
        """What the daemon calls its tensor with the box's values."""
        if self.extent == self.shape:
            return self.tensor
        runs = ",".join(f"{begin}:{begin + count}" for begin, count in zip(self.offset, self.extent))
        return f"{self.tensor}[{runs} of {','.join(map(str, self.shape))}]"

    def has(self, offset: Shape, extent: Shape) -> bool:
        """Whether this box has all of another box."""
        runs = zip(offset, extent, self.offset, self.extent)
        return all(begin <= first and first + count <= begin + held for first, count, begin, held in runs)

    def shared_with(self, offset: Shape, extent: Shape) -> tuple[Shape, Shape] | None:
        """Where what it has in common with another box begins in the whole tensor, and its extent; None: nothing."""
        begin = tuple(map(max, self.offset, offset))
        end = tuple(min(a + b, c + d) for a, b, c, d in zip(self.offset, self.extent, offset, extent))
        if any(first >= last for first, last in zip(begin, end)):
            return None
        return begin, tuple(last - first for first, last in zip(begin, end))


def box_of(name: str, shape: Shape) -> NodeBox:
    """What a daemon's tensor is of the whole model."""
    found = _NAME.fullmatch(name)
    if found:
        runs = [tuple(map(int, run.split(":"))) for run in found[2].split(",")]
        whole = tuple(map(int, found[3].split(",")))
        offset = tuple(begin for begin, _ in runs)
        if tuple(end - begin for begin, end in runs) == shape and len(whole) == len(shape):
            return NodeBox(found[1], whole, offset, shape)
    return NodeBox(name, shape, (0,) * len(shape), shape)


def steps_at(step: int) -> list[float]:
    """The values of the tensor STEPS at a step: pseudorandom, from 0 to 1, and exact in shorter dtypes, too."""
    return [byte / 256 for byte in hashlib.blake2b(str(step).encode(), digest_size=STEPS_SHAPE[0]).digest()]


def joined(boxes: Sequence[tuple[Shape, Shape]]) -> list[tuple[Shape, Shape]]:
    """One (offset, extent) for all boxes if they fill it without a gap, or else the boxes as they are. Boxes must not overlap."""
    if len(boxes) < 2:
        return list(boxes)
    begin = tuple(map(min, *(offset for offset, _ in boxes)))
    end = tuple(map(max, *(tuple(map(sum, zip(*box))) for box in boxes)))
    extent = tuple(last - first for first, last in zip(begin, end))
    is_filled = math.prod(extent) == sum(math.prod(count) for _, count in boxes)
    return [(begin, extent)] if is_filled else list(boxes)


@functools.lru_cache(maxsize=1024)  # the layers of a model are alike
def gap_in(shape: Shape, boxes: tuple[tuple[Shape, Shape], ...]) -> tuple[Shape, Shape] | None:
    """The first box of a tensor that none of the boxes has; None: together they have all of it."""
    if 0 in shape or (((0,) * len(shape)), shape) in boxes:
        return None
    return next(_gaps(shape, boxes), None)


def _gaps(shape: Shape, boxes: Sequence[tuple[Shape, Shape]]) -> Iterator[tuple[Shape, Shape]]:
    """Cuts the first dimension wherever a box begins or ends, and looks at what lies behind each piece."""
    if not boxes:
        yield (0,) * len(shape), shape
        return
    if not shape:
        return
    ends = [(offset[0], offset[0] + extent[0]) for offset, extent in boxes]
    cuts = sorted({0, shape[0], *(cut for end in ends for cut in end)})
    for index, end in enumerate(cuts[1:]):
        begin = cuts[index]
        behind = [
            (offset[1:], extent[1:])
            for (offset, extent), (low, high) in zip(boxes, ends)
            if low <= begin and end <= high
        ]
        for offset, extent in _gaps(shape[1:], behind):
            yield (begin, *offset), (end - begin, *extent)


Parts = Sequence[tuple[NodeBox, Any]]
"""What there is of a tensor: boxes, and the values of each."""


def parts_of(state: Mapping[str, Any]) -> dict[str, list[tuple[NodeBox, Any]]]:
    """A daemon's tensors by the names that they have in the whole model."""
    found: dict[str, list[tuple[NodeBox, Any]]] = {}
    for name, values in state.items():
        box = box_of(name, tuple(values.shape))
        found.setdefault(box.tensor, []).append((box, values))
    return found


def values_in(offset: Shape, extent: Shape, parts: Parts) -> Iterator[tuple[Any, Any]]:
    """Of a box of the whole tensor: where in it which values of the parts belong."""
    for box, values in parts:
        shared = box.shared_with(offset, extent)
        if shared:
            yield within(shared, offset), values[within(shared, box.offset)]


def put_together(target: Any, parts: Parts, offset: Shape = ()) -> Any:
    """Fills an array or a tensor with what the parts have of it. offset: where it begins in the whole tensor, if that is not the start."""
    for place, values in values_in(offset or (0,) * target.ndim, tuple(target.shape), parts):
        target[place] = values
    return target


def cut(offset: Shape, extent: Shape, parts: Parts) -> Any:
    """A box of the whole tensor, as a tensor of its own."""
    return put_together(parts[0][1].new_empty(extent), parts, offset)


def batches(tensors: Iterable[T], bytes_of: Callable[[T], int]) -> Iterator[list[T]]:
    """A few tensors at a time, so that processes need little memory to exchange them."""
    batch: list[T] = []
    byte_count = 0
    for tensor in tensors:
        batch.append(tensor)
        byte_count += bytes_of(tensor)
        if byte_count >= _BYTES_AT_ONCE:
            yield batch
            batch, byte_count = [], 0
    if batch:
        yield batch


def within(box: tuple[Shape, Shape], outer: Shape) -> tuple[slice, ...]:
    """The place of a box in a tensor that begins at `outer`."""
    return tuple(slice(begin - at, begin - at + count) for begin, count, at in zip(*box, outer))
