"""Where the plain tensors of a Megatron model belong in the whole model, as its own sharded_state_dict() says.

Megatron's checkpoints stack the layers and the experts, and have the two halves of a gated MLP apart. So one tensor of
a rank is one or more boxes, each of a whole tensor with a key of its own. Nothing of Megatron is imported.
"""

from __future__ import annotations

import math
from bisect import bisect
from collections.abc import Iterator, Mapping
from typing import Any, NamedTuple

import torch

from .._models.modules import Places, canonical_name
from .boxes import Box, Shape


class Placed(NamedTuple):
    """A part of one of this rank's tensors."""

    key: str
    shape: Shape
    """Of the whole tensor."""
    box: Box


class Padded(Placed):
    """A part of a tensor whose padding depends on the parallelism, as the vocabulary's: `allow_shape_mismatch`."""


Placement = Mapping[str, list[Placed]]
"""By the canonical names of this rank's tensors."""


def is_placeable(module: torch.nn.Module) -> bool:
    """Whether the module, or each stage in it, says where its tensors belong."""
    is_list = isinstance(module, torch.nn.ModuleList) and len(module) > 0
    return hasattr(module, "sharded_state_dict") or (is_list and all(map(is_placeable, module.children())))


def placement_of(module: Any) -> Placement:
    """Raises TypeError unless each element of each tensor has a place."""
    stages = [module] if hasattr(module, "sharded_state_dict") else module
    # This comes first, because a router replaces its bfloat16 expert bias by a float32 tensor when it is saved.
    entries = list(_entries([stage.sharded_state_dict() for stage in stages]))
    tensors = {canonical_name(place.name): place.raw().detach() for place in Places(module).places}
    by_address = {tensor.data_ptr(): tensor for tensor in tensors.values() if tensor.numel()}
    addresses = sorted(by_address)
    found: dict[int, dict[Placed, None]] = {}
    for entry in entries:
        own = by_address[addresses[bisect(addresses, entry.data.data_ptr()) - 1]]
        if _is_view(entry.data, own):
            found.setdefault(own.data_ptr(), {}).update(dict.fromkeys(_parts(entry, own)))
    placement = {name: list(found.get(tensor.data_ptr(), ())) for name, tensor in tensors.items()}
    for name, tensor in tensors.items():
        if not tensor.is_contiguous() or sum(math.prod(part.box.extent) for part in placement[name]) != tensor.numel():
            raise TypeError(f"sharded_state_dict() does not say where all of '{name}' belongs in the whole model")
    return placement


def _entries(state: Any) -> Iterator[Any]:
    """The ShardedTensors and ShardedTensorFactories in nested dicts and lists."""
    if isinstance(state, (Mapping, list, tuple)):
        for value in state.values() if isinstance(state, Mapping) else state:
            yield from _entries(value)
    elif hasattr(state, "key") and isinstance(getattr(state, "data", None), torch.Tensor):
        yield state


def _parts(entry: Any, own: torch.Tensor) -> list[Placed]:
    shards = list(_entries(entry.build())) if hasattr(entry, "build") else [entry]
    if all(_is_view(shard.data, own) for shard in shards):
        starts = [(shard.data.data_ptr() - own.data_ptr()) // own.element_size() for shard in shards]
        return [_placed(shard, start, shard.data.stride()) for shard, start in zip(shards, starts)]
    # The factory copies, as that of grouped experts does. Given the elements' positions, it shows where it takes them.
    positions = torch.arange(own.numel(), device="cpu")
    offset = entry.data.storage_offset() - own.storage_offset()
    given = positions.as_strided(entry.data.shape, entry.data.stride(), offset)
    parts = []
    for shard in _entries(entry.build_fn(entry.key, given, entry.replica_id, None)):
        taken, start = shard.data, int(shard.data.flatten()[0])
        seconds = (taken.select(axis, min(1, count - 1)).flatten()[0] for axis, count in enumerate(taken.shape))
        strides = tuple(int(second) - start for second in seconds)
        if torch.equal(positions.as_strided(taken.shape, strides, start), taken):
            parts.append(_placed(shard, start, strides))
    return parts


def _placed(shard: Any, start: int, strides: Shape) -> Placed:
    stacked = len(shard.global_shape) - shard.data.dim()  # the axes of layers and experts
    extent = (1,) * stacked + tuple(shard.data.shape)
    box = Box(tuple(map(int, shard.global_offset)), extent, (), start, (0,) * stacked + tuple(strides))
    kind = Padded if getattr(shard, "allow_shape_mismatch", False) else Placed
    return kind(canonical_name(shard.key), tuple(map(int, shard.global_shape)), box)


def _is_view(part: torch.Tensor, own: torch.Tensor) -> bool:
    is_inside = 0 <= part.data_ptr() - own.data_ptr() < own.numel() * own.element_size()
    return is_inside and (part.device, part.dtype) == (own.device, own.dtype)
