"""Finds this rank's shard of each tensor of a module, for every supported kind of sharding.

- fully_shard and tensor parallelism use DTensors. fully_shard swaps in unsharded tensors while a module computes.
- FullyShardedDataParallel keeps a range of one flat parameter for each wrapped module.
- DeepSpeed ZeRO-3 has empty parameters, each with a range of its flattened values in `ds_tensor`.
- Megatron has plain tensors. placement.py finds their positions in the full model.
"""

from __future__ import annotations

import functools
import math
import operator
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch

from .._errors import ManifestError
from .._models.members import layers_in
from .._models.modules import (
    AsReal,
    Place,
    Places,
    canonical_name,
    canonical_names,
    unwrap,
)
from .boxes import (
    Box,
    Shape,
    boxes_of,
    flat_boxes,
    is_dtensor,
    local_of,
    whole_box,
)
from .placement import Padded, Placed, Placement, is_placeable, placement_of


class Held(NamedTuple):
    """Describes this rank's shard of one tensor."""

    name: str
    """The tensor's key in the module's state_dict."""
    shape: Shape
    """The shape of the full tensor."""
    dtype: torch.dtype
    is_buffer: bool
    boxes: list[Box]
    own: Callable[[], torch.Tensor]
    """Returns the current local tensor, which holds the values of `boxes`."""
    parameter: Callable[[], Any] = lambda: None
    """Returns the tensor whose `requires_grad` says whether these values are trained, if there is one."""
    kind: Any = None
    """The module's tensor if it is a DTensor, or else None."""
    is_complex: bool = False
    """Whether the tensor is complex, and so is read as pairs of real numbers."""
    placed: Sequence[Placed] = ()
    """For Megatron, the shard's positions in the full model. If set, `shape` and `boxes` describe only the shard."""

    @property
    def is_whole(self) -> bool:
        return self.kind is None and self.boxes == [whole_box(self.shape)]

    @property
    def is_flat(self) -> bool:
        """Whether this rank holds a range of a flat parameter."""
        return self.kind is None and not self.is_whole

    def parts(self, name: str) -> list[Placed]:
        """Returns the shard's slices, each with the key and shape of its full tensor. `name` is the default key."""
        return list(self.placed) or [Placed(name, self.shape, box) for box in self.boxes]

    def keys(self, name: str) -> list[str]:
        """Returns the names of the full tensors that this shard has slices of."""
        return list(dict.fromkeys(part.key for part in self.placed)) or [name]


def held_of(places: Places, placement: Placement | None = None) -> dict[str, Held]:
    """Returns this rank's shard of each tensor, by unwrapped name. Raises TypeError for unsupported sharding."""
    reshard(places.module)
    flat, flat_parameters = _flat(places.module)
    found = {}
    for place in places.places:
        if id(place.table[place.key]) not in flat_parameters:
            name = canonical_name(place.name)
            found[name] = flat.pop(name) if name in flat else held_at(place)
            if placement is not None and name in placement:
                found[name] = _with_parts(found[name], placement[name])
    return {**found, **flat}


def held_for(module: torch.nn.Module, names: Collection[str]) -> dict[str, Held]:
    """Returns this rank's shard of each tensor, in order to load an EMA whose tensor names are `names`.

    For a Megatron model, the EMA may cover the full model or only this rank's shard. It is taken to cover the full
    model if `names` has the full-model name of each of this rank's tensors.
    """
    module = unwrap(module)
    placement = _placement_if_known(module)
    is_whole = all(part.key in names for parts in placement.values() for part in parts)
    return held_of(Places(module), placement if is_whole else None)


def by_key(held: Mapping[str, Held]) -> dict[str, list[tuple[str, Placed]]]:
    """Groups this rank's slices by the name of their full tensor. Each comes with the name of its local tensor."""
    found: dict[str, list[tuple[str, Placed]]] = {key: [] for name, one in held.items() for key in one.keys(name)}
    for name, one in held.items():
        for part in one.parts(name):
            found[part.key].append((name, part))
    return found


def _placement_if_known(module: torch.nn.Module) -> Placement:
    if not is_placeable(module) or is_spread(module):
        return {}
    try:
        return placement_of(module)
    except Exception:  # noqa: BLE001
        # The shards' positions in the full model are unknown, so the EMA can only be one of this rank's own shard.
        return {}


def _with_parts(held: Held, parts: Sequence[Placed]) -> Held:
    if sum(math.prod(part.box.extent) for part in parts) != math.prod(held.shape):
        raise ManifestError(
            f"tensor '{held.name}' has shape {list(held.shape)}, which does not match this rank's shard of the EMA: "
            "create the EMA after sharding the model"
        )
    return held._replace(placed=parts)


def is_spread(module: torch.nn.Module) -> bool:
    """Returns whether a module is sharded with DTensors, ZeRO-3 or FSDP1. It reshards the module first."""
    layers = list(layers_in(module))
    _reshard(layers)
    tables = (table for layer in layers for table in (layer._parameters, layer._buffers))
    has_shards = any(is_dtensor(one) or hasattr(one, "ds_tensor") for table in tables for one in table.values())
    return has_shards or any(map(_handle_of, layers))


def reshard(module: torch.nn.Module) -> None:
    """Frees parameters that were all-gathered for a forward pass, so that the next pass reads the shards again."""
    _reshard(list(layers_in(module)))


def _reshard(layers: list[Any]) -> None:
    for child in layers:
        if hasattr(type(child), "reshard") and any(kind.__name__ == "FSDPModule" for kind in type(child).__mro__):
            child.reshard()
        handle = _handle_of(child)
        # `_local_shard` does not exist before the first forward pass.
        own = None if handle is None else getattr(handle.flat_param, "_local_shard", None)
        # After a forward pass, the flat parameter points to the local shard. If it points elsewhere, the caller is
        # inside summon_full_params() and still needs the full weights, so do not free them.
        if own is not None and own.data_ptr() == handle.flat_param.data_ptr():
            handle.reshard(True)
    for parameter in (one for layer in layers for one in layer._parameters.values()):
        if getattr(getattr(parameter, "ds_status", None), "name", "") == "AVAILABLE":
            parameter.partition()  # This is ZeRO-3's way to reshard.


def elements_of(module: torch.nn.Module, shape_in_ema: Callable[[str], Shape | None]) -> list[tuple[str, int, int]]:
    """Returns (tensor name, start, count) for each contiguous range of a flattened tensor that this rank holds.

    `shape_in_ema` is called for padded tensors, because the EMA may store them with a different padding.
    """
    module = unwrap(module)
    held = held_of(Places(module), _placement_if_known(module))
    found: list[tuple[str, int, int]] = []
    for part in (part for name, one in held.items() for part in one.parts(name)):
        key, shape, box = part
        stored = shape_in_ema(key) if isinstance(part, Padded) else None
        if stored and len(stored) == len(shape):
            extent = tuple(map(min, box.extent, map(operator.sub, stored, box.offset)))
            if min(extent) <= 0:
                continue
            shape, box = stored, box._replace(extent=extent)
        found += ((key, first, count) for first, count in box.runs(shape))
    return found


def held_at(place: Place) -> Held:
    """Returns this rank's shard of a tensor that is not inside a flat parameter."""
    tensor = place.table[place.key]
    if is_dtensor(tensor):
        try:
            boxes = boxes_of(tensor)
        except TypeError as error:
            raise TypeError(f"tensor '{place.name}': {error}") from None
        local, shape = _Local(place, tensor), tuple(tensor.shape)
        return Held(place.state_name, shape, tensor.dtype, place.is_buffer, boxes, local, lambda: local.dtensor, tensor)
    if hasattr(tensor, "ds_tensor"):
        return _partition(place, tensor)
    shape, is_complex = tuple(tensor.shape), isinstance(place.table, AsReal)
    own = lambda: place.table[place.key]
    boxes = [whole_box(shape)]
    return Held(place.state_name, shape, tensor.dtype, place.is_buffer, boxes, own, own, is_complex=is_complex)


class _Local:
    """A callable that returns a DTensor parameter's local shard, even after the parameter has been replaced."""

    def __init__(self, place: Place, tensor: Any):
        self._place = place
        self.dtensor = tensor
        self._local = local_of(tensor)

    def __call__(self) -> torch.Tensor:
        found = self._place.table[self._place.key]
        # Ignore the temporary tensor that fully_shard installs for a forward pass. It is unsharded, or sharded over
        # fewer mesh dimensions.
        is_other_dtensor = found is not self.dtensor and is_dtensor(found)
        if is_other_dtensor and found.device_mesh.ndim == self.dtensor.device_mesh.ndim:
            self.dtensor = found
        local = local_of(self.dtensor)
        # Return the same tensor object as last time unless its memory has moved. An EMA update validates every tensor
        # object that it has not seen before, which takes time.
        if local.data_ptr() != self._local.data_ptr():
            self._local = local
        return self._local


def _partition(place: Place, parameter: Any) -> Held:
    """Describes a ZeRO-3 parameter, which is flattened and split into equal shards, with padding at the end."""
    shape, count = tuple(parameter.ds_shape), parameter.ds_tensor.numel()
    rank = torch.distributed.get_rank(getattr(parameter, "ds_process_group", None))
    begin, end = (min(math.prod(shape), count * number) for number in (rank, rank + 1))
    boxes = flat_boxes(shape, begin, end, 0)
    own = lambda: place.table[place.key].ds_tensor
    return Held(place.state_name, shape, parameter.ds_tensor.dtype, False, boxes, own, place.found)


# The rest of this file supports FullyShardedDataParallel (FSDP1) through private members of PyTorch: a wrapped module's
# `_handle`, and its flat parameter's `_param_infos`, `_shapes` and `_shared_param_infos` (the tensors in it),
# `_shard_param_infos` (this rank's range of each) and `_local_shard` (this rank's memory).
#
# The public APIs do not suffice, for two reasons. First, apply(), summon_full_params() and state_dict() gather the full
# weights, so a rank cannot call them on its own. Second, the root module keeps its full weights after a forward pass,
# and only `_handle` can free them. Unless they are freed, the next pass reuses them and ignores writes to the shards.


def is_flat_shard(parameter: torch.Tensor) -> bool:
    """Returns whether a parameter is this rank's shard of an FSDP1 flat parameter."""
    whole = getattr(parameter, "_unpadded_unsharded_size", None)
    return whole is not None and parameter.numel() < whole.numel()


def _handle_of(module: Any) -> Any:
    """Returns the flat parameter handle of an FSDP1 module, or None if it has none or is not sharded."""
    handle = getattr(module, "_handle", None) if type(module).__name__ == "FullyShardedDataParallel" else None
    return handle if handle is not None and handle.uses_sharded_strategy else None


def _flat(module: torch.nn.Module) -> tuple[dict[str, Held], set[int]]:
    """Returns the shards of the tensors inside flat parameters, and the ids of those flat parameters."""
    found: list[Held] = []
    seen = set()
    for prefix, child in module.named_modules():
        handle = _handle_of(child)
        if handle is not None:
            seen.add(id(handle.flat_param))
            found += _in_flat(handle.flat_param, prefix)
    names = canonical_names(held.name for held in found)
    return {names[held.name]: held for held in found}, seen


def _in_flat(flat: Any, prefix: str) -> Iterator[Held]:
    found = {}
    for info, shape, shard in zip(flat._param_infos, flat._shapes, flat._shard_param_infos):
        boxes = []
        if shard.in_shard:
            begin, end = shard.intra_param_start_idx, shard.intra_param_end_idx + 1
            boxes = flat_boxes(tuple(shape), begin, end, shard.offset_in_shard)
        found[info.module_name, info.param_name] = tuple(shape), boxes, functools.partial(_parameter_in, flat, info)
    for shared in flat._shared_param_infos:
        found[shared.module_name, shared.param_name] = found[shared.prim_module_name, shared.prim_param_name]
    for place, (shape, boxes, parameter) in found.items():
        name = ".".join(part for part in (prefix, *place) if part)
        yield Held(name, shape, flat.dtype, False, boxes, lambda: getattr(flat, "_local_shard", flat), parameter)


def _parameter_in(flat: Any, info: Any) -> Any:
    """With use_orig_params=True, frozen and trained parameters can share a flat one."""
    original = getattr(info.module, info.param_name, None)
    return original if isinstance(original, torch.nn.Parameter) else flat
