"""Held: what this process has of each tensor of a module, however PyTorch or DeepSpeed have spread the module.

fully_shard, tensor parallel   DTensors; fully_shard puts whole tensors in their place while the module computes
FullyShardedDataParallel       ranges of one flat parameter for each wrapped module
ZeRO-3                         parameters without elements, and beside each a range of its flattened values
Megatron                       plain tensors, whose places in the whole model placement.py finds
"""

from __future__ import annotations

import itertools
import math
import operator
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any, NamedTuple

import torch

from .._errors import ManifestError
from .._models.members import buffers_in, layers_in, parameters_in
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
    """What this process has of one tensor."""

    name: str
    """As in the module's state_dict."""
    shape: Shape
    """Of the whole tensor."""
    dtype: torch.dtype
    is_buffer: bool
    boxes: list[Box]
    own: Callable[[], torch.Tensor]
    """The tensor in which this process has its boxes, where that is now."""
    kind: Any = None
    """The DTensor, if it is one."""
    is_complex: bool = False
    """It is read as pairs of real numbers."""
    placed: Sequence[Placed] = ()
    """Megatron's: the module has a plain tensor, which `shape` and `boxes` describe, and these are its parts."""

    @property
    def is_whole(self) -> bool:
        return self.kind is None and self.boxes == [whole_box(self.shape)]

    @property
    def is_flat(self) -> bool:
        """Whether this process has a range of a flat parameter."""
        return self.kind is None and not self.is_whole

    def parts(self, name: str) -> list[Placed]:
        """The boxes, each with the whole tensor that it is of. name: the canonical one of this tensor."""
        return list(self.placed) or [Placed(name, self.shape, box) for box in self.boxes]

    def keys(self, name: str) -> list[str]:
        """The names of those whole tensors."""
        return list(dict.fromkeys(part.key for part in self.placed)) or [name]


def held_of(places: Places, placement: Placement | None = None) -> dict[str, Held]:
    """What this process has of each tensor, by canonical names. TypeError: PyTorch has spread one in an unknown way."""
    reshard(places.module)
    flat, flat_parameters = _flat(places.module)
    found = {}
    for place in places.places:
        if id(place.table[place.key]) not in flat_parameters:
            name = canonical_name(place.name)
            found[name] = flat.pop(name) if name in flat else _held(place)
            if placement is not None and name in placement:
                found[name] = _with_parts(found[name], placement[name])
    return {**found, **flat}


def held_for(module: torch.nn.Module, names: Collection[str]) -> dict[str, Held]:
    """As held_of(), for reading an EMA with these tensors. One of a Megatron model is of the whole, or of one shard."""
    module = unwrap(module)
    placement = _placement_if_known(module)
    is_whole = all(part.key in names for parts in placement.values() for part in parts)
    return held_of(Places(module), placement if is_whole else None)


def by_key(held: Mapping[str, Held]) -> dict[str, list[tuple[str, Placed]]]:
    """What this process has of each whole tensor: the boxes, each with the canonical name of the tensor that has it."""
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
    except Exception:  # noqa: BLE001  # such a model can only have had an EMA of each shard
        return {}


def _with_parts(held: Held, parts: Sequence[Placed]) -> Held:
    if sum(math.prod(part.box.extent) for part in parts) != math.prod(held.shape):
        raise ManifestError(f"tensor '{held.name}' has shape {list(held.shape)}, unlike this rank's shard of the EMA")
    return held._replace(placed=parts)


def is_spread(module: torch.nn.Module) -> bool:
    """Whether no process holds all of it."""
    reshard(module)
    tensors = itertools.chain(parameters_in(module), buffers_in(module))
    return any(is_dtensor(tensor) or hasattr(tensor, "ds_tensor") for tensor in tensors) or any(
        map(_handle_of, layers_in(module))
    )


def reshard(module: torch.nn.Module) -> None:
    """Drops whole tensors that were put together for a forward pass: the next one reads what the processes hold."""
    for child in layers_in(module):
        if any(kind.__name__ == "FSDPModule" for kind in type(child).__mro__):
            child.reshard()
        handle = _handle_of(child)
        own = (
            None if handle is None else getattr(handle.flat_param, "_local_shard", None)
        )  # None before the first forward pass
        if (
            own is not None and own.data_ptr() == handle.flat_param.data_ptr()
        ):  # else it is whole for the caller: summon_full_params()
            handle.reshard(True)
    for parameter in parameters_in(module):
        if getattr(getattr(parameter, "ds_status", None), "name", "") == "AVAILABLE":
            parameter.partition()  # type: ignore[operator]  # ZeRO-3's


def elements_of(module: torch.nn.Module, shape_in_ema: Callable[[str], Shape | None]) -> list[tuple[str, int, int]]:
    """What this process holds of a module: of each tensor where values begin, in its order, and how many there are.

    shape_in_ema: is asked about tensors that the EMA may have with another padding.
    """
    module = unwrap(module)
    held = held_of(Places(module), _placement_if_known(module))
    found: list[tuple[str, int, int]] = []
    for part in (part for name, one in held.items() for part in one.parts(name)):
        key, shape, box = part
        if isinstance(part, Padded) and (stored := shape_in_ema(key)) and len(stored) == len(shape):
            extent = tuple(map(min, box.extent, map(operator.sub, stored, box.offset)))
            if min(extent) <= 0:
                continue
            shape, box = stored, box._replace(extent=extent)
        found += ((key, first, count) for first, count in box.runs(shape))
    return found


def _held(place: Place) -> Held:
    tensor = place.table[place.key]
    if is_dtensor(tensor):
        try:
            boxes = boxes_of(tensor)
        except TypeError as error:
            raise TypeError(f"tensor '{place.name}': {error}") from None
        local = _Local(place, tensor)
        return Held(place.state_name, tuple(tensor.shape), tensor.dtype, place.is_buffer, boxes, local, tensor)
    if hasattr(tensor, "ds_tensor"):
        return _partition(place, tensor)
    shape, is_complex = tuple(tensor.shape), isinstance(place.table, AsReal)
    own = lambda: place.table[place.key]
    return Held(place.state_name, shape, tensor.dtype, place.is_buffer, [whole_box(shape)], own, is_complex=is_complex)


class _Local:
    """Finds the local tensor of a DTensor, also after another one has taken its place in the module."""

    def __init__(self, place: Place, tensor: Any):
        self._place = place
        self._tensor = tensor
        self._local = local_of(tensor)

    def __call__(self) -> torch.Tensor:
        found = self._place.table[self._place.key]
        # For a forward pass fully_shard puts a tensor there that is whole, or spread over fewer dimensions of the mesh.
        if found is not self._tensor and is_dtensor(found) and found.device_mesh.ndim == self._tensor.device_mesh.ndim:
            self._tensor = found
        local = local_of(self._tensor)
        if local.data_ptr() != self._local.data_ptr():  # else the same object, for updates look closer at new ones
            self._local = local
        return self._local


def _partition(place: Place, parameter: Any) -> Held:
    """ZeRO-3 cuts the flattened tensor into equal parts, and pads the last ones."""
    shape, count = tuple(parameter.ds_shape), parameter.ds_tensor.numel()
    rank = torch.distributed.get_rank(getattr(parameter, "ds_process_group", None))
    begin, end = (min(math.prod(shape), count * number) for number in (rank, rank + 1))
    boxes = flat_boxes(shape, begin, end, 0)
    own = lambda: place.table[place.key].ds_tensor
    return Held(place.state_name, shape, parameter.ds_tensor.dtype, False, boxes, own)


# FullyShardedDataParallel
#
# This reads private parts of PyTorch: a wrapped module's `_handle`, and what its flat parameter knows of itself, which is the tensors in
# it (`_param_infos`, `_shapes`, `_shared_param_infos`), what this process has of each (`_shard_param_infos`), and where (`_local_shard`).
#
# The public ways, which are apply(), summon_full_params() and all kinds of state_dict(), put the whole weights together, for which all
# processes have to call them. And none drops the weights that the outermost module keeps whole after a forward pass, as `_handle` does:
# the next pass would compute with these, whatever has been written since.


def is_flat_shard(parameter: torch.Tensor) -> bool:
    """Whether a parameter is this rank's range of a flat parameter."""
    whole = getattr(parameter, "_unpadded_unsharded_size", None)
    return whole is not None and parameter.numel() < whole.numel()


def _handle_of(module: Any) -> Any:
    """PyTorch's handle of the flat parameter of a wrapped module; None: the module has none, or it is not sharded."""
    handle = getattr(module, "_handle", None) if type(module).__name__ == "FullyShardedDataParallel" else None
    return handle if handle is not None and handle.uses_sharded_strategy else None


def _flat(module: torch.nn.Module) -> tuple[dict[str, Held], set[int]]:
    """The tensors that lie in flat parameters, and the ids of the flat parameters."""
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
        found[info.module_name, info.param_name] = tuple(shape), boxes
    for shared in flat._shared_param_infos:
        found[shared.module_name, shared.param_name] = found[shared.prim_module_name, shared.prim_param_name]
    for place, (shape, boxes) in found.items():
        name = ".".join(part for part in (prefix, *place) if part)
        yield Held(name, shape, flat.dtype, False, boxes, lambda: getattr(flat, "_local_shard", flat))
