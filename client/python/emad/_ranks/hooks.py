"""Runs a sharded model's state_dict hooks on the EMA's shards, such as torchtitan's hook that fuses Q, K and V."""

from __future__ import annotations

import contextlib
from collections import OrderedDict
from collections.abc import Iterator
from typing import Any

import torch

from .._device.pieces import to_cpu
from .._models.loading import precision_for
from .._models.modules import Place, Places
from .._models.saving import as_model_saves, converting_layers, twin_of
from . import rendezvous
from .boxes import is_dtensor
from .on_cpu import OnCpu


def saved_by_model(module: torch.nn.Module, values: OrderedDict[str, Any]) -> Any:
    """Returns the state_dict that a module would have if it held `values`, whose DTensor shards are on the CPU."""
    with _on_cpu(module):
        return as_model_saves(module, values)


@contextlib.contextmanager
def twin_to_load(module: torch.nn.Module, state: dict[str, Any]) -> Iterator[Any]:
    """Yields a shallow copy of the module with its own CPU tensors, and moves the shards in `state` to the CPU.

    The copy's tensors are sharded like the module's, unless `state` has only full tensors.
    """
    found, precision = Places(module), precision_for(state)
    is_whole = not any(map(is_dtensor, state.values()))
    state.update({name: to_cpu(value) for name, value in state.items() if is_dtensor(value)})
    made: dict[int, torch.Tensor] = {}  # Tied weights stay tied in the copy.

    def own(place: Place) -> torch.Tensor:
        tensor = place.raw()
        if id(tensor) not in made:
            value, dtype = tensor.detach(), precision if tensor.is_floating_point() else tensor.dtype
            if is_dtensor(value) and is_whole:
                value = torch.empty(value.shape, dtype=dtype, device="cpu")
            else:
                # Move to the CPU before casting, to save GPU memory.
                value = to_cpu(to_cpu(value), dtype, copy=True)
            made[id(tensor)] = value if place.is_buffer else torch.nn.Parameter(value, requires_grad=False)
        return made[id(tensor)]

    values = [(place, own(place)) for place in (*found.places, *found.passing)]
    with _on_cpu(module), twin_of(module, [*values, *((place, None) for place in found.left_out)]) as twin:
        yield twin


def _on_cpu(module: torch.nn.Module) -> contextlib.AbstractContextManager[Any]:
    """Returns a context in which state_dict hooks can work on CPU shards of a GPU mesh.

    Without it, redistributing a DTensor would fail with NCCL, and creating one would move its shard to the GPU.
    """
    tensors: Iterator[Any] = (place.raw() for place in Places(module).places)
    meshes = {one.device_mesh for one in tensors if is_dtensor(one) and one.device_mesh.device_type != "cpu"}
    if not meshes or not converting_layers(module):
        return contextlib.nullcontext()
    takes_cpu = all(rendezvous.device(mesh.get_group(0)) == "cpu" for mesh in meshes)
    return OnCpu(meshes.pop().device_type, takes_cpu)
