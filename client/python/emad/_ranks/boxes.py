"""Computes which elements of a full tensor a rank holds, as "boxes": rectangular slices of that tensor."""

from __future__ import annotations

import itertools
import math
import operator
from collections.abc import Iterable, Iterator, Sequence
from typing import Any, NamedTuple

import torch

Shape = tuple[int, ...]


class Box(NamedTuple):
    """A rectangular slice of a full tensor, and the position of its values in this rank's local tensor."""

    offset: Shape
    """The start of the slice in the full tensor."""
    extent: Shape
    start: Shape
    """The start of the slice in the local tensor."""
    flat_start: int | None = None
    """The index at which the slice starts if the local tensor is flat. If it is set, `start` is ignored."""
    strides: Shape | None = None
    """The strides of the slice in the flat local tensor, or None if it is contiguous there."""

    def in_whole(self, whole: torch.Tensor) -> torch.Tensor:
        return _narrow(whole, self.offset, self.extent)

    def in_own(self, own: torch.Tensor) -> torch.Tensor:
        if self.flat_start is None:
            return _narrow(own, self.start, self.extent)
        if self.strides is not None:
            return own.view(-1)[self.flat_start :].as_strided(self.extent, self.strides)
        return own[self.flat_start : self.flat_start + math.prod(self.extent)].view(self.extent)

    def runs(self, shape: Shape) -> Iterator[tuple[int, int]]:
        """Yields (start, count) for each contiguous range that the slice covers in the flattened full tensor."""
        if not shape:
            yield 0, 1
            return
        # The slice is contiguous from this dimension on.
        cut = max((d for d, count in enumerate(self.extent) if count != shape[d]), default=0)
        strides = [math.prod(shape[d + 1 :]) for d in range(len(shape))]
        count = self.extent[cut] * strides[cut]
        outer = (range(begin, begin + extent) for begin, extent in zip(self.offset[:cut], self.extent[:cut]))
        for indices in itertools.product(*outer):
            yield sum(map(operator.mul, (*indices, self.offset[cut]), strides)), count


def whole_box(shape: Iterable[int]) -> Box:
    extent = tuple(shape)
    return Box((0,) * len(extent), extent, (0,) * len(extent))


def is_dtensor(tensor: Any) -> bool:
    """Checks for a DTensor by duck typing, because the class has moved between PyTorch versions."""
    return hasattr(tensor, "to_local")


def is_strided(tensor: Any) -> bool:
    return any(hasattr(placement, "split_factor") for placement in tensor.placements)


def local_of(tensor: Any) -> torch.Tensor:
    """Returns a DTensor's local shard, sharing its memory but not tracked by autograd."""
    if torch.is_grad_enabled():
        with torch.no_grad():
            return local_of(tensor)
    local: torch.Tensor = tensor.to_local()
    return local


def boxes_of(tensor: Any) -> list[Box]:
    """Returns the slices of the full tensor that a DTensor's local shard holds. Strided sharding gives several."""
    where = tensor.device_mesh.get_coordinate()
    if where is None:
        return []  # This rank is not in the tensor's mesh.
    runs = [[(0, extent)] if extent else [] for extent in tensor.shape]
    for mesh_dimension in _shard_order(tensor):
        placement = tensor.placements[mesh_dimension]
        if placement.is_partial():
            raise TypeError("a partial DTensor cannot be averaged: reduce it first with redistribute()")
        if placement.is_replicate():
            continue
        groups = getattr(placement, "split_factor", 1)
        parts, part = tensor.device_mesh.size(mesh_dimension), where[mesh_dimension]
        runs[placement.dim] = _shard(runs[placement.dim], groups, parts, part)
    held = tuple(sum(count for _, count in along) for along in runs)
    found = tuple(local_of(tensor).shape)
    if held != found:
        raise TypeError(
            f"a DTensor with placements {tensor.placements} has the local shape {list(found)}; expected {list(held)}. "
            "emad does not support this way of sharding: shard the tensor as distribute_tensor() does"
        )
    return [
        Box(tuple(first for first, _, _ in box), tuple(count for _, count, _ in box), tuple(at for _, _, at in box))
        for box in itertools.product(*map(_placed, runs))
    ]


def _shard_order(tensor: Any) -> list[int]:
    """Returns the mesh dimensions in the order in which they shard the tensor.

    This is the DTensor's `shard_order` if it has one, or else 0, 1, 2 and so on. With a _StridedShard placement,
    `shard_order` is ignored, because the placement's `split_factor` already encodes the same order.
    """
    default = list(range(len(tensor.placements)))
    entries = getattr(getattr(tensor, "_spec", None), "shard_order", None)
    if not entries or is_strided(tensor):
        return default
    ordered = [dimension for entry in entries for dimension in entry.mesh_dims]
    return ordered + [dimension for dimension in default if dimension not in ordered]


def flat_boxes(shape: Sequence[int], begin: int, end: int, flat_start: int) -> list[Box]:
    """Covers the range [begin, end) of a flattened tensor with at most 2 * ndim - 1 rectangular slices.

    `flat_start` is the index of element `begin` in the flat local tensor.
    """
    if begin >= end:
        return []
    if not shape:
        return [Box((), (), (), flat_start)]
    row = math.prod(shape[1:])
    first, last = -(-begin // row), end // row  # The rows in [first, last) are covered completely.
    if first > last:  # The range starts and ends inside the same row.
        return _in_row(shape, last, begin - last * row, end - last * row, flat_start)
    boxes = []
    if begin < first * row:
        boxes += _in_row(shape, first - 1, begin - (first - 1) * row, row, flat_start)
    if first < last:
        offset, extent = (first, *(0 for _ in shape[1:])), (last - first, *shape[1:])
        boxes.append(Box(offset, extent, (), flat_start + first * row - begin))
    if last * row < end:
        boxes += _in_row(shape, last, 0, end - last * row, flat_start + last * row - begin)
    return boxes


def _in_row(shape: Sequence[int], row: int, begin: int, end: int, flat_start: int) -> list[Box]:
    return [
        Box((row, *box.offset), (1, *box.extent), (), box.flat_start)
        for box in flat_boxes(shape[1:], begin, end, flat_start)
    ]


def _narrow(tensor: torch.Tensor, start: Shape, extent: Shape) -> torch.Tensor:
    for dimension, (begin, count) in enumerate(zip(start, extent)):
        if count != tensor.shape[dimension]:
            tensor = tensor.narrow(dimension, begin, count)
    return tensor


# The helpers below describe a rank's indices along one dimension as a list of runs: (first index, count).


def _chunk(count: int, parts: int, part: int) -> tuple[int, int]:
    """Returns the start and length of one chunk, split as by torch.chunk. The last chunks may be empty."""
    size = -(-count // parts)
    begin = min(count, size * part)
    return begin, min(size, count - begin)


def _shard(runs: list[tuple[int, int]], groups: int, parts: int, part: int) -> list[tuple[int, int]]:
    """Splits the indices in `runs` into `groups` groups of `parts` chunks each. Returns chunk `part` of each group."""
    total = sum(count for _, count in runs)
    found: list[tuple[int, int]] = []
    for group in range(groups):
        group_begin, group_count = _chunk(total, groups, group)
        begin, count = _chunk(group_count, parts, part)
        for first, length in _cut(runs, group_begin + begin, count):
            if found and sum(found[-1]) == first:
                found[-1] = (found[-1][0], found[-1][1] + length)
            else:
                found.append((first, length))
    return found


def _cut(runs: list[tuple[int, int]], begin: int, count: int) -> Iterable[tuple[int, int]]:
    at = 0
    for first, length in runs:
        low, high = max(begin, at), min(begin + count, at + length)
        if low < high:
            yield first + low - at, high - low
        at += length


def _placed(runs: list[tuple[int, int]]) -> Iterable[tuple[int, int, int]]:
    """Yields each run as (first index, count, offset in the local tensor)."""
    at = 0
    for first, count in runs:
        yield first, count, at
        at += count
