"""Loads EMA weights into sharded models, each rank reading only its own slices, and gathers sharded tensors."""

from __future__ import annotations

import contextlib
import copy
import json
import math
from collections.abc import Callable, Collection, Iterable, Iterator, Mapping
from typing import Any

import torch

from .._base.safetensors import LACKS
from .._device import upload
from .._device.host_memory import HostMemory
from .._device.pieces import to_cpu
from .._errors import ManifestError
from .._models.modes import Modes
from .._models.modules import (
    Place,
    Places,
    canonical_name,
    check_overlap,
    is_fabric_saving,
    is_fixed,
    is_unreadable,
    unwrap,
    without_fabric,
)
from .._models.saving import with_extra_state
from .._models.selection import action_for, drops
from .._models.swap import Swap
from .._warn import ModelWarning, warn
from . import transfer
from .boxes import Box, boxes_of, is_dtensor, local_of
from .held import Held, by_key, held_at, held_for, held_of, is_spread, reshard
from .node_boxes import NodeBox, Parts, cut, parts_of, put_together, values_in
from .placement import Padded, Placement, is_placeable


class Overwritten:
    """Swaps values into this rank's shards."""

    def __init__(self, swap: Swap):
        self._swap = swap

    def put(self, held: Mapping[str, Held], state: Mapping[str, torch.Tensor]) -> None:
        parts = parts_of(state)
        self._swap.save(one.own().detach() for name, one in held.items() if _is_in(one, name, parts))
        upload.fill(_all_pairs(held, parts))

    def put_alike(self, held: Mapping[str, Held], given: Mapping[str, Held]) -> None:
        """Swaps in the shards of another module, which must be sharded in the same way."""
        self._swap.put((one.own().detach(), given[name].own()) for name, one in held.items())


@contextlib.contextmanager
def overwriting(
    module: torch.nn.Module, stages: HostMemory | None = None, *, on_device: bool = False
) -> Iterator[Overwritten]:
    """Yields an object that overwrites the module's shards until the with block ends. See Swap for the arguments."""
    with Swap(stages, on_device=on_device) as swap:
        try:
            yield Overwritten(swap)
        finally:
            reshard(module)  # Free any EMA weights that a forward pass has all-gathered.


def load(
    view: Collection[str], parts_in: Callable[[str], Parts], module: torch.nn.Module, strict: bool,
    metadata: Mapping[str, str],
) -> None:  # fmt: skip
    """Copies the EMA from a view into this rank's shards of the module.

    `parts_in` returns the slices of one of the view's tensors. `metadata` is the EMA's safetensors metadata.
    """
    names = {without_fabric(name): name for name in view}
    inner = unwrap(module)
    is_sharded = is_placeable(inner) or is_spread(inner)
    places = Places(inner)
    # Describing shards would take longer than the copies of a model that has none.
    whole = {} if is_sharded else {canonical_name(place.name): place for place in places.places}
    held = held_for(module, names) if is_sharded or (strict and whole.keys() - names.keys()) else {}
    keys = by_key(held).keys() if held else whole.keys()
    check_overlap(names, keys)
    # A Megatron pipeline stage has only some of the model's tensors, so extra tensors in the view are not errors.
    unknown = keys - names.keys() if any(one.placed for one in held.values()) else keys ^ names.keys()
    unreadable = [canonical_name(one.name) for one in places.left_out if is_unreadable(one.raw())]
    if strict and (surplus := unknown - keys - set(unreadable)):
        name = min(surplus)
        raise ManifestError(
            f"tensor '{name}' is in the EMA, but not in the module: check that this is the model that was trained, "
            "or pass strict=False to skip the tensor"
        )
    lacks = json.loads(metadata.get("emad.attributes") or "{}").get(LACKS, {})
    if strict and (absent := sorted(unknown & keys)):
        first = held.get(absent[0]) or held[by_key(held)[absent[0]][0][0]]
        more = f", nor are {len(absent) - 1} others" if absent[1:] else ""
        text = f"tensor '{absent[0]}' is in the module, but not in the EMA{more}"
        why = _why_dropped(absent[0], first, metadata) or lacks.get(
            "why", "these tensors were not included when the EMA was created"
        )
        raise ManifestError(f"{text}: {why}. With strict=False the module keeps its own values for them")
    if strict and lacks:
        _check_only_base_lacks(places, names)
        text = f"the EMA lacks {lacks['count']} entries of the model's state_dict, such as '{lacks['first']}'"
        warn(
            f"{text}, so the module keeps its own values for them: {lacks.get('why', 'they are not averaged')}",
            ModelWarning,
        )
    with Modes(module).training():
        if held:
            upload.fill(_all_pairs(held, {name: parts_in(names[name]) for name in keys if name in names}))
        else:
            found = ((place, parts_in(names[name])) for name, place in whole.items() if name in names)
            upload.fill(pair for place, parts in found for pair in _whole_pairs(place, parts))


def _check_only_base_lacks(places: Places, names: Collection[str]) -> None:
    """The module has its own frozen base. Other entries, such as quantizers' ranges, may come from the training."""
    unread = (one for one in places.left_out if canonical_name(one.name) not in names)
    absent = [*(one.state_name for one in unread if not is_unreadable(one.raw())), *with_extra_state(places.module)]
    if absent:
        raise ManifestError(
            f"the module has {len(absent)} entries that the daemon does not store, such as '{absent[0]}'. Load a file "
            "of the trainer's ema.save(), which has them, or pass strict=False to keep the module's own values"
        )


def _whole_pairs(place: Place, parts: Parts) -> Iterable[tuple[torch.Tensor, torch.Tensor]]:
    own, (box, values) = place.table[place.key], parts[0]
    if is_fixed(own):
        return ()
    if own.shape == box.shape == values.shape:
        return [(own, values)]
    return _pairs(held_at(place), "", own.detach(), {"": parts})


def _why_dropped(name: str, held: Held, metadata: Mapping[str, str]) -> str:
    specification = ";".join(filter(None, (metadata.get("emad.schedule"), metadata.get("emad.rules"))))
    is_float = held.dtype.is_floating_point
    if action_for(specification, name, is_float=is_float) == "drop":
        return f"a drop= rule of the EMA's schedule '{specification}' excludes those tensors"
    is_dropped = bool(specification) and drops(specification, name, is_float=is_float, is_buffer=held.is_buffer)
    return f"the EMA's schedule '{specification}' keeps no buffers" if is_dropped else ""


def fill_sharded(module: torch.nn.Module, state: Mapping[str, Any], placement: Placement | None = None) -> None:
    """Copies the tensors of `state` into this rank's shards of the module. Tensors that it lacks are left unchanged."""
    upload.fill(sharded_pairs(module, state, placement))


def sharded_pairs(
    module: torch.nn.Module, state: Mapping[str, Any], placement: Placement | None
) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
    """Yields the slices of this rank's shards of the module, each with its values in `state`."""
    return _all_pairs(held_of(Places(module), placement), parts_of(state))


def _is_in(held: Held, name: str, parts: Mapping[str, Parts]) -> bool:
    return all(key in parts for key in held.keys(name))


def _all_pairs(held: Mapping[str, Held], parts: Mapping[str, Parts]) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
    found = ((name, one) for name, one in held.items() if _is_in(one, name, parts))
    found = ((name, one) for name, one in found if one.boxes and not is_fixed(one.own()))
    return (pair for name, one in found for pair in _pairs(one, name, one.own().detach(), parts))


def _pairs(held: Held, name: str, own: Any, parts: Mapping[str, Parts]) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
    for part in held.parts(name):
        key, shape, box = part
        if shape != (given := parts[key][0][0].shape):
            if not isinstance(part, Padded) or len(shape) != len(given):
                raise ManifestError(
                    f"tensor '{held.name}' has shape {list(shape)} in the model, but shape {list(given)} in the EMA: "
                    "use a model with the architecture that the EMA was created from"
                )
            # Zero any padding beyond the EMA's shape, as Megatron does.
            for axis, (begin, end) in enumerate(zip(box.offset, given)):
                beyond = box.in_own(own).movedim(axis, 0)[max(0, end - begin) :]
                if beyond.numel():
                    yield beyond, torch.zeros_like(beyond, device="cpu")
        for place, values in values_in(box.offset, box.extent, parts[key]):
            yield box.in_own(own)[place], values


Scattered = dict[str, list[tuple[NodeBox, torch.Tensor]]]


def averages(
    held: Mapping[str, Held], state: Mapping[str, torch.Tensor], scattered: Collection[str] = ()
) -> tuple[dict[str, Any], Scattered]:
    """Returns copies of the EMA's tensors under the module's state_dict keys, sharded like the module's tensors.

    `scattered` names the tensors that this rank cannot build alone, because they are split across nodes and are not
    DTensors. The first returned dict maps them to None, and the second has this rank's slices of them. The caller must
    exchange those slices between the ranks and pass them to rows_of().
    """
    found: dict[str, Any] = {}
    own: Scattered = {}
    parts = parts_of(state)
    for name, one in held.items():
        if name in scattered:
            found[one.name] = None
            own[name] = [_part(one, box, parts[name]) for box in one.boxes]
        elif not _is_in(one, name, parts):
            continue
        elif one.kind is not None or one.placed:
            found[one.name] = _sharded(one, name, parts)
        else:
            found[one.name] = rows_of(one, parts[name])
    return found, own


def _part(held: Held, box: Box, parts: Parts) -> tuple[NodeBox, torch.Tensor]:
    part = NodeBox(held.name, held.shape, box.offset, box.extent)
    return part, cut(part.offset, part.extent, parts).cpu()


def _sharded(held: Held, name: str, parts: Mapping[str, Parts]) -> torch.Tensor:
    # Use empty_like(), because DTensor.from_local() would move the shard to the mesh's GPU.
    like = held.own() if held.placed else held.kind
    made = torch.empty_like(like.detach(), dtype=parts[held.keys(name)[0]][0][1].dtype, device="cpu")
    for target, values in _pairs(held, name, made if held.placed else local_of(made), parts):
        target.copy_(values)
    return made


def rows_of(held: Held, parts: Parts) -> torch.Tensor:
    """Builds a DTensor, sharded by rows, from the `parts` of a tensor that FSDP1 or ZeRO-3 stores flattened.

    Unsharded tensors and scalars are returned as plain tensors.
    """
    shape = held.shape
    if held.is_whole or not shape:
        whole = cut((0,) * len(shape), shape, parts)
        return torch.view_as_complex(whole) if held.is_complex else whole
    from torch.distributed.tensor import DTensor, Shard, init_device_mesh

    mesh = init_device_mesh("cpu", (torch.distributed.get_world_size(),))
    count = -(-shape[0] // mesh.size())
    begin, end = (min(shape[0], count * number) for number in (mesh.get_rank(), mesh.get_rank() + 1))
    own = cut((begin, *(0,) * len(shape[1:])), (end - begin, *shape[1:]), parts)
    stride = torch.empty(shape, device="meta").stride()
    return DTensor.from_local(own, mesh, [Shard(0)], run_check=False, shape=torch.Size(shape), stride=stride)


def whole_of(tensor: Any) -> torch.Tensor:
    """Gathers a DTensor on the CPU, whereas full_tensor() would use the GPU.

    This is a collective: all ranks must call it.
    """
    own, shape = local_of(tensor), tuple(tensor.shape)
    parts = [(NodeBox("", shape, box.offset, box.extent), box.in_own(own.detach())) for box in boxes_of(tensor)]
    for dimension, placement in enumerate(tensor.placements):
        if not placement.is_replicate():
            parts = transfer.share(parts, tensor.device_mesh.get_group(dimension), lambda _: True)
    if sum(math.prod(extent) for _, extent in {(box.offset, box.extent) for box, _ in parts}) < math.prod(shape):
        raise ManifestError(
            f"a tensor of shape {list(shape)} cannot be restored, because the ranks' loaded state_dicts cover only a "
            "part of it. Perhaps every rank loaded the same rank's file. Save the state with "
            "torch.distributed.checkpoint, or in a file for each rank"
        )
    whole = torch.empty(shape, dtype=own.dtype, device="cpu")
    put_together(whole, [(box, to_cpu(values)) for box, values in parts])
    return whole


def whole_for_fabric(values: list[torch.Tensor]) -> list[torch.Tensor]:
    """Gathers the DTensors inside Fabric.save(), which would keep only rank 0's shards."""
    if not (any(map(is_dtensor, values)) and is_fabric_saving()):
        return values
    return [whole_of(value) if is_dtensor(value) else value for value in values]


def sharded_like(value: torch.Tensor, like: torch.Tensor) -> torch.Tensor:
    """The reverse of whole_of(), if `like` is a DTensor and `value` is not. This is no collective."""
    if is_dtensor(value) or not is_dtensor(like) or value.shape != like.shape:
        return value
    made = to_cpu(like.detach(), copy=True)
    for box in boxes_of(made):
        box.in_own(local_of(made)).copy_(box.in_whole(value))
    return made


def unsharded(state: Mapping[str, Any], is_kept: bool) -> Any:
    """Gathers the DTensors in `state`. Returns the full state_dict on ranks that set `is_kept`, and {} on others.

    This is a collective: all ranks must call it. Tensors are gathered one at a time, so only ranks that keep the result
    need memory for all of it.
    """
    made: Any = copy.copy(state) if is_kept else {}
    for name, value in state.items():
        whole = whole_of(value) if is_dtensor(value) else value
        if is_kept:
            made[name] = whole
    return made


def gathered(module: torch.nn.Module, is_needed: Callable[[str], bool], is_kept: bool) -> dict[str, torch.Tensor]:
    """Gathers the selected tensors of a sharded module on the CPU. Only ranks that set `is_kept` receive them.

    This is a collective: all ranks must call it.
    """
    found = {}
    for name, one in held_of(Places(module)).items():
        if is_needed(name):
            own = [
                (NodeBox(name, one.shape, box.offset, box.extent), box.in_own(one.own().detach())) for box in one.boxes
            ]
            parts = transfer.share(own, None, lambda _: is_kept)
            if is_kept:
                whole = put_together(torch.empty(one.shape, dtype=one.own().dtype, device="cpu"), parts)
                found[name] = torch.view_as_complex(whole) if one.is_complex else whole
    return found


def has_boxes(given: Any, boxes: list[Box]) -> bool:
    """Returns whether this rank's shard of `given` has all these slices. A plain tensor always does."""
    if not is_dtensor(given):
        return True
    own = {(one.offset, one.extent) for one in boxes_of(given)}
    return all((box.offset, box.extent) in own for box in boxes)


def value_of(held: Held, given: Any, box: Box) -> torch.Tensor:
    """Returns the values of the slice `box` from `given`, a state_dict tensor that may be a DTensor."""
    if tuple(given.shape) != held.shape:
        raise ManifestError(
            f"tensor '{held.name}' has shape {list(given.shape)} in the state, but {list(held.shape)} in the model: "
            "load a checkpoint of the same architecture"
        )
    if held.placed:
        return box.in_own(given.contiguous())
    if not is_dtensor(given):
        return box.in_whole(given)
    for one in boxes_of(given):
        if (one.offset, one.extent) == (box.offset, box.extent):
            return one.in_own(local_of(given))
    raise ManifestError(
        f"tensor '{held.name}' is sharded differently in the loaded state than in the model: load the state with the "
        "parallelism that saved it"
    )
