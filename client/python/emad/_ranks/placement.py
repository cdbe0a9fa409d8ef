"""Finds where a Megatron rank's plain tensors belong in the full model, using its sharded_state_dict().

Megatron's checkpoints stack layers and experts, and store the two halves of a gated MLP separately. So one local tensor
may consist of slices of several full tensors, each with its own key. This module does not import Megatron.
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
    """A slice of one of this rank's tensors, with the key of the full tensor that it belongs to."""

    key: str
    shape: Shape
    """The shape of the full tensor."""
    box: Box


class Padded(Placed):
    """A slice of a tensor whose padding depends on the parallelism (`allow_shape_mismatch`), such as the embedding."""


Placement = Mapping[str, list[Placed]]
"""Maps the name of each local tensor, without wrapper prefixes, to its slices."""


def is_placeable(module: torch.nn.Module) -> bool:
    """Returns whether the module, or every pipeline stage in a ModuleList, has sharded_state_dict()."""
    is_list = isinstance(module, torch.nn.ModuleList) and len(module) > 0
    return hasattr(module, "sharded_state_dict") or (is_list and all(map(is_placeable, module.children())))


def placement_of(module: Any) -> Placement:
    """Returns where each of the module's local tensors belongs in the full model.

    Raises TypeError if sharded_state_dict() does not account for every element of a tensor.
    """
    stages = [module] if hasattr(module, "sharded_state_dict") else module
    # Call sharded_state_dict() before reading tensor addresses, because an MoE router replaces its bfloat16 expert bias
    # by a float32 tensor when it is saved.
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
            raise TypeError(
                f"emad cannot tell which part of '{name}' this rank holds, so it cannot average the model. Make sure "
                "that the tensor is contiguous, and that the model's sharded_state_dict() covers all its elements"
            )
    return placement


def _entries(state: Any) -> Iterator[Any]:
    """Yields the ShardedTensors and ShardedTensorFactories in nested dicts and lists."""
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
    # This factory returns copies instead of views, as for grouped experts. Run it on a tensor of element indices to see
    # where each element goes.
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
    # The number of leading axes along which layers and experts are stacked.
    stacked = len(shard.global_shape) - shard.data.dim()
    extent = (1,) * stacked + tuple(shard.data.shape)
    box = Box(tuple(map(int, shard.global_offset)), extent, (), start, (0,) * stacked + tuple(strides))
    kind = Padded if getattr(shard, "allow_shape_mismatch", False) else Placed
    return kind(canonical_name(shard.key), tuple(map(int, shard.global_shape)), box)


def _is_view(part: torch.Tensor, own: torch.Tensor) -> bool:
    is_inside = 0 <= part.data_ptr() - own.data_ptr() < own.numel() * own.element_size()
    return is_inside and (part.device, part.dtype) == (own.device, own.dtype)
