"""Records a model's structure when its EMA is constructed, without copying its weights.

Other libraries' EMA classes deep-copy the model in their constructors, so hooks, attributes, modes and layers that
are added later do not reach the EMA module. emad copies the structure at the same moment, but allocates the tensors
only when the EMA module is first requested.
"""

from __future__ import annotations

import copy
from collections.abc import Mapping
from typing import Any

import torch
from torch.nn.utils import parametrize

from .._device.pieces import to_cpu
from .copying import copy_module, copy_structure
from .loading import is_plain
from .members import entries_in, layers_in
from .modules import canonical_name

# A Template copies a tensor that is not in the state_dict only if it has at most this many bytes. It shares larger ones
# with the model, and they are copied only when the EMA module is built from the template.
_SMALL_BYTES = 1 << 16


class Template:
    """A copy of a model in which meta tensors replace the parameters and persistent buffers."""

    def __init__(self, model: torch.nn.Module, known: Mapping[int, Any]) -> None:
        """`known` is like deepcopy's memo: it maps the id of an object in the model to its replacement in the copy."""
        entries = list(entries_in(model))
        state = {_storage_of(tensor) for _, _, _, tensor, is_state in entries if is_state and is_plain(tensor)}
        stand_ins = {id(tensor): _stand_in(tensor, state) for _, _, _, tensor, _ in entries}
        self._devices = {id(stand_ins[id(tensor)]): tensor.device for _, _, _, tensor, _ in entries}
        # Share scripted modules, because their __deepcopy__ ignores the memo and would copy the weights.
        shared = {id(layer): layer for layer in layers_in(model) if _copies_its_weights(layer)}
        with torch.no_grad(), _SharingLarge():
            self.structure = copy_structure(model, {**stand_ins, **shared, **known})

    def module(self, model: torch.nn.Module, known: Mapping[int, Any], device: torch.device | None) -> torch.nn.Module:
        """Builds a new module with real tensors from the template.

        Args:
            model: The current model, whose tensors provide the initial values.
            known: Maps the id of an object in the template to its replacement in the new module.
            device: The device of the new tensors. If None, each uses the device of the model's tensor.
        """
        now = {name: tensor for name, _, _, tensor, _ in entries_in(model)}
        now = {**{canonical_name(name): tensor for name, tensor in now.items()}, **now}
        memo: dict[int, Any] = {}  # With a shared memo, views of one buffer remain views after copying.
        made: dict[tuple[int, int], torch.Tensor] = {}
        first: dict[int, torch.Tensor] = {}
        # Tensors that were tied in the template, but are no longer tied in the model.
        untied: dict[str, torch.Tensor] = {}
        for name, _, _, stand_in, _ in entries_in(self.structure):
            if id(stand_in) in self._devices:
                own = now.get(name, now.get(canonical_name(name)))
                key = id(stand_in), id(own)
                if key not in made:
                    where = device or (self._devices[id(stand_in)] if own is None or own.is_meta else own.device)
                    made[key] = _tensor_for(stand_in, own, where, memo)
                if first.setdefault(id(stand_in), made[key]) is not made[key] and own is not None:
                    untied[name] = made[key]
        module = copy_module(self.structure, {**first, **known})
        for name, table, entry, _, _ in list(entries_in(module)) if untied else ():
            table[entry] = untied.get(name, table[entry])
        return module


class _SharingLarge(torch.overrides.TorchFunctionMode):
    """Makes copy.deepcopy() share large unregistered tensors, such as those of a teacher model kept in a list."""

    def __torch_function__(self, function: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        is_copy = function is torch.Tensor.__deepcopy__ or (
            function is torch.Tensor.clone and "memory_format" in (kwargs or {})
        )
        is_large_copy = is_copy and is_plain(args[0]) and not _is_small(args[0])
        if is_large_copy:
            return args[0].detach()
        return function(*args, **(kwargs or {}))


def _stand_in(tensor: torch.Tensor, state: set[tuple[torch.device, int]]) -> torch.Tensor:
    """Returns the template's placeholder for a tensor. Weights and tensors computed from them become meta tensors."""
    if not is_plain(tensor):
        return tensor
    if tensor.grad_fn is not None or _storage_of(tensor) in state:
        value = torch.empty(tensor.shape, dtype=tensor.dtype, device="meta")
    else:
        value = to_cpu(tensor, copy=True) if _is_small(tensor) else tensor.detach()
    return _of_kind(tensor, value)


def _tensor_for(
    stand_in: torch.Tensor, own: torch.Tensor | None, device: torch.device, memo: dict[int, Any]
) -> torch.Tensor:
    """Creates the real tensor for a placeholder. `own` is the model's current tensor of the same name, if any."""
    if not is_plain(stand_in) and not stand_in.is_meta:
        kept: torch.Tensor = copy.deepcopy(own if own is not None and type(own) is type(stand_in) else stand_in, memo)
        return kept
    source = own if stand_in.is_meta else stand_in
    has_values = source is not None and is_plain(source) and source.shape == stand_in.shape
    if source is None or not has_values:
        return _of_kind(stand_in, torch.zeros(stand_in.shape, dtype=stand_in.dtype, device=device))
    is_leaf_buffer = type(source) is torch.Tensor and source.is_leaf
    if is_leaf_buffer and (source.device, source.dtype) == (device, stand_in.dtype):
        value = copy.deepcopy(source, memo)
    elif device.type == "cpu":
        value = to_cpu(source, stand_in.dtype, copy=True)
    else:
        value = source.detach().to(device, stand_in.dtype, copy=True)
    return _of_kind(stand_in, value)


def _of_kind(like: torch.Tensor, value: torch.Tensor) -> torch.Tensor:
    return torch.nn.Parameter(value, like.requires_grad) if isinstance(like, torch.nn.Parameter) else value


def _is_small(tensor: torch.Tensor) -> bool:
    return bool(tensor.numel() * tensor.element_size() <= _SMALL_BYTES)


def _storage_of(tensor: torch.Tensor) -> tuple[torch.device, int]:
    """Returns a key that is equal for all views of the same storage."""
    return tensor.device, tensor.data_ptr() - tensor.storage_offset() * tensor.element_size()


def _copies_its_weights(layer: torch.nn.Module) -> bool:
    is_known = parametrize.is_parametrized(layer) or isinstance(layer, torch.fx.GraphModule)
    return hasattr(type(layer), "__deepcopy__") and not is_known
