"""Names and reassembles the slices ("boxes") of tensors whose EMA is split across the daemons of several nodes.

A daemon stores each slice as a separate tensor, whose name gives its position. An unsplit tensor keeps its name.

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
"""The key of the attribute that identifies shards on different nodes as one EMA. See emad.nodes in PROTOCOL.md."""

STEPS = "emad.steps"
"""The name of an extra tensor that each node sends along with its weights. It holds a hash of the step number.

The daemons average it like any other tensor. If its EMA differs between two nodes, they have averaged different steps.
"""

STEPS_SHAPE = (16,)

UNFINISHED = "emad.unfinished"
"""The metadata key that marks an EMA as incomplete, because its shards are still being moved from other daemons."""

_NAME = re.compile(r"(?s)(.+)\[(\d+:\d+(?:,\d+:\d+)*) of (\d+(?:,\d+)*)\]")


class LostError(ManifestError):
    """Raised when a shard of the EMA is missing from all daemons."""


class NodeBox(NamedTuple):
    """A rectangular slice of a named tensor."""

    tensor: str
    shape: Shape
    """The shape of the full tensor."""
    offset: Shape
    extent: Shape

    @property
    def name(self) -> str:
        """The name under which the daemon stores this slice."""
        if self.extent == self.shape:
            return self.tensor
        runs = ",".join(f"{begin}:{begin + count}" for begin, count in zip(self.offset, self.extent))
        return f"{self.tensor}[{runs} of {','.join(map(str, self.shape))}]"

    def has(self, offset: Shape, extent: Shape) -> bool:
        """Returns whether this slice fully contains the given one."""
        runs = zip(offset, extent, self.offset, self.extent)
        return all(begin <= first and first + count <= begin + held for first, count, begin, held in runs)

    def shared_with(self, offset: Shape, extent: Shape) -> tuple[Shape, Shape] | None:
        """Returns the offset and extent of the intersection with the given slice, or None if it is empty."""
        begin = tuple(map(max, self.offset, offset))
        end = tuple(min(a + b, c + d) for a, b, c, d in zip(self.offset, self.extent, offset, extent))
        if any(first >= last for first, last in zip(begin, end)):
            return None
        return begin, tuple(last - first for first, last in zip(begin, end))


def box_of(name: str, shape: Shape) -> NodeBox:
    """Parses a name such as "w[4:8,0:16 of 12,16]" into a slice. Any other name means the whole tensor."""
    found = name.endswith("]") and _NAME.fullmatch(name)
    if found:
        runs = [tuple(map(int, run.split(":"))) for run in found[2].split(",")]
        whole = tuple(map(int, found[3].split(",")))
        offset = tuple(begin for begin, _ in runs)
        if tuple(end - begin for begin, end in runs) == shape and len(whole) == len(shape):
            return NodeBox(found[1], whole, offset, shape)
    return NodeBox(name, shape, (0,) * len(shape), shape)


def steps_at(step: int) -> list[float]:
    """Returns the values of the STEPS tensor at a step. They are pseudorandom in [0, 1), and exact in 16-bit floats."""
    return [byte / 256 for byte in hashlib.blake2b(str(step).encode(), digest_size=STEPS_SHAPE[0]).digest()]


def joined(boxes: Sequence[tuple[Shape, Shape]]) -> list[tuple[Shape, Shape]]:
    """Merges disjoint (offset, extent) slices into one if they form a rectangle. Otherwise returns them unchanged."""
    if len(boxes) < 2:
        return list(boxes)
    begin = tuple(map(min, *(offset for offset, _ in boxes)))
    end = tuple(map(max, *(tuple(map(sum, zip(*box))) for box in boxes)))
    extent = tuple(last - first for first, last in zip(begin, end))
    is_filled = math.prod(extent) == sum(math.prod(count) for _, count in boxes)
    return [(begin, extent)] if is_filled else list(boxes)


@functools.lru_cache(maxsize=1024)  # Caching pays off because the layers of a model have the same shapes.
def gap_in(shape: Shape, boxes: tuple[tuple[Shape, Shape], ...]) -> tuple[Shape, Shape] | None:
    """Returns the first slice of a tensor that `boxes` do not cover, or None if they cover all of it."""
    if 0 in shape or (((0,) * len(shape)), shape) in boxes:
        return None
    return next(_gaps(shape, boxes), None)


def _gaps(shape: Shape, boxes: Sequence[tuple[Shape, Shape]]) -> Iterator[tuple[Shape, Shape]]:
    """Yields the uncovered slices, by splitting dimension 0 at every box boundary and recursing into each interval."""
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
"""The available slices of one tensor, as (slice, values) pairs."""


def parts_of(state: Mapping[str, Any]) -> dict[str, list[tuple[NodeBox, Any]]]:
    """Groups a daemon's tensors by the name of the full tensor that each is a slice of."""
    found: dict[str, list[tuple[NodeBox, Any]]] = {}
    for name, values in state.items():
        box = box_of(name, tuple(values.shape))
        found.setdefault(box.tensor, []).append((box, values))
    return found


def values_in(offset: Shape, extent: Shape, parts: Parts) -> Iterator[tuple[Any, Any]]:
    """Yields (index, values) for each of `parts` that overlaps the given slice. The index is relative to that slice."""
    for box, values in parts:
        shared = box.shared_with(offset, extent)
        if shared:
            yield within(shared, offset), values[within(shared, box.offset)]


def put_together(target: Any, parts: Parts, offset: Shape = ()) -> Any:
    """Copies the overlapping values of `parts` into `target`, a tensor or array at `offset` in the full tensor."""
    for place, values in values_in(offset or (0,) * target.ndim, tuple(target.shape), parts):
        target[place] = values
    return target


def cut(offset: Shape, extent: Shape, parts: Parts) -> Any:
    """Assembles the given slice of the full tensor from `parts`, as a new tensor."""
    return put_together(parts[0][1].new_empty(extent), parts, offset)


def batches(tensors: Iterable[T], bytes_of: Callable[[T], int]) -> Iterator[list[T]]:
    """Yields batches of about 64 MiB of tensors, so that ranks need little memory to exchange them."""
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
    """Returns the index that selects `box` in a local tensor which starts at offset `outer` of the full tensor."""
    return tuple(slice(begin - at, begin - at + count) for begin, count, at in zip(*box, outer))
