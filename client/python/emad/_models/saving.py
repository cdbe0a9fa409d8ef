"""Builds the EMA's state_dict in the format that the model itself would save.

A model's ``state_dict()`` may rename tensors, as wrappers do, and add entries, as quantizers and ``get_extra_state()``
do. The daemon knows nothing of that, so the model's own method is called on a "twin": a shallow copy of the model that
holds the EMA's tensors.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import inspect
from collections import OrderedDict
from collections.abc import Collection, Iterator, Mapping
from typing import Any

import torch

from .._tensors import local_part, unaveraged_kind
from .copying import rebind
from .members import layers_in
from .modules import Place, Places, is_average_of, is_unreadable

# The parts of a module path that do not appear in state_dict keys: the root module's empty name, and the attributes in
# which activation checkpointing and FSDP1 keep the module that they wrap.
_HIDDEN_PARTS = ("", "_checkpoint_wrapped_module", "_fsdp_wrapped_module")
_LOAD_HOOKS = ("_load_state_dict_pre_hooks", "_load_state_dict_post_hooks")
_STATE_METHODS = ("state_dict", "_save_to_state_dict", "load_state_dict", "_load_from_state_dict")
# Hooks from these packages work only on the real sharded model, so twin_of() drops them.
_FSDP = ("torch.distributed.fsdp", "torch.distributed._composable")
# Code from these packages saves each tensor unchanged, under its path in the model.
_KEEPING_TENSORS = ("torch.nn.modules.", "torch.distributed.", "emad.")


def with_extra_state(module: torch.nn.Module) -> dict[str, torch.nn.Module]:
    """Returns the layers that define get_extra_state(), keyed by their `_extra_state` key in the state_dict."""
    layers = (
        (path, layer)
        for path, layer in module.named_modules()
        if type(layer).get_extra_state is not torch.nn.Module.get_extra_state
    )
    return {
        ".".join(part for part in (*path.split("."), "_extra_state") if part not in _HIDDEN_PARTS): layer
        for path, layer in layers
    }


def as_model_saves(module: torch.nn.Module, values: OrderedDict[str, Any]) -> OrderedDict[str, Any]:
    """Returns the state_dict that a module would have if it held these tensors.

    Args:
        module: A module with plain tensors or DTensors. It is not modified.
        values: Tensors keyed by ``Place.state_name``. They are not copied. Tensors without a value are left out.
    """
    if not has_own_way(module) or _is_nested():
        return values
    # Do not replace frozen quantized tensors with `values`. When a quantized layer saves itself, it reads the scales
    # from attributes of the original tensor, which a replacement would lack.
    places = (one for one in Places(module).all if not (is_unreadable(one.raw()) and one.state_name in values))
    state = state_with(module, [(place, values.get(place.state_name)) for place in places])
    given = {local_part(value).data_ptr() for value in values.values() if is_dense(value)}
    made = copy.copy(state) if isinstance(state, OrderedDict) else OrderedDict(state)
    for name, value in state.items():
        if not isinstance(value, torch.Tensor):
            made[name] = copy.deepcopy(value)
            continue
        needs_clone = not is_unreadable(value) and not (is_dense(value) and local_part(value).data_ptr() in given)
        if needs_clone:
            made[name] = value.detach().clone()
    return made


def has_own_way(module: torch.nn.Module) -> bool:
    """Returns whether a module customizes its state_dict. Always False if it has scripted or FSDP1 layers."""
    layers = list(layers_in(module))
    is_special = (isinstance(layer, torch.jit.ScriptModule) or _is_fsdp(layer) for layer in layers)
    return saves_in_own_way(layers) and not any(is_special)


def saves_in_own_way(layers: list[torch.nn.Module]) -> bool:
    """Returns whether any of these layers has extra state, a state_dict hook, or an overridden save method."""
    return _changes_state(layers, ("state_dict", "_save_to_state_dict", "get_extra_state"))


def has_own_way_in_fsdp(module: torch.nn.Module) -> bool:
    """Returns whether a module contains FullyShardedDataParallel and also user code that customizes its state_dict."""
    layers = list(layers_in(module))
    own = [
        one
        for one in layers
        if not any(kind.__module__.startswith(("torch.distributed.", "torchmetrics.")) for kind in type(one).__mro__)
    ]
    return any(map(_is_fsdp, layers)) and _changes_state(own, ("state_dict", "_save_to_state_dict"))


def as_fsdp_saves(module: torch.nn.Module, values: Mapping[str, Any]) -> Any:
    """Returns the state_dict that an FSDP1 module would have if it held `values`, which is keyed by tensor path.

    The FSDP wrappers are bypassed, so nothing is gathered.
    """
    given: list[tuple[Place, Any]] = [(place, None) for place in Places(module).places]
    for name, value in values.items():
        path, _, key = name.rpartition(".")
        layer = _inside_fsdp(module.get_submodule(path))
        # Descend through wrappers to the layer that really owns the tensor.
        while not _owns(layer, key):
            layer = _inside_fsdp(next(layer.children()))
        given.append(
            (
                Place(name, layer._buffers if key in layer._buffers else layer._parameters, key, key in layer._buffers),
                value,
            )
        )
    return state_with(module, given)


def _owns(layer: torch.nn.Module, key: str) -> bool:
    return key in layer._buffers or key in layer._parameters or key in vars(layer)


def _is_fsdp(layer: torch.nn.Module) -> bool:
    return type(layer).__name__ == "FullyShardedDataParallel"


def _inside_fsdp(layer: Any) -> torch.nn.Module:
    return _inside_fsdp(layer.module) if _is_fsdp(layer) else layer


def _changes_state(layers: list[torch.nn.Module], methods: tuple[str, ...]) -> bool:
    kinds = {type(layer) for layer in layers}
    overrides = any(
        getattr(kind, method) is not getattr(torch.nn.Module, method) for kind in kinds for method in methods
    )
    return overrides or any(layer._state_dict_hooks for layer in layers)


def state_with(module: torch.nn.Module, values: Collection[tuple[Place, Any]] = (), keep_vars: bool = False) -> Any:
    """Returns the state_dict that a module would have if it held `values`. Submodules that are EMAs are left out.

    A tensor whose value is None is omitted.
    """
    layers = list(layers_in(module))
    skips_twin = any(isinstance(layer, torch.jit.ScriptModule) or (_is_fsdp(layer) and not values) for layer in layers)
    if skips_twin:
        return module.state_dict(keep_vars=keep_vars)
    with twin_of(module, values) as twin:
        return twin.state_dict(**({"keep_vars": True} if keep_vars else {}))


@contextlib.contextmanager
def twin_of(module: torch.nn.Module, values: Collection[tuple[Place, Any]]) -> Iterator[Any]:
    """Yields a shallow copy of a module that saves and loads like it, but holds `values` at the given places.

    The module itself is not modified, because another thread may be training it and Ctrl-C may arrive at any time. Each
    copied layer shares the original's attributes, except for its dicts of tensors, children and state_dict hooks.
    """
    layers = {id(layer): layer for layer in layers_in(module)}
    twins: dict[int, Any] = {
        key: None if is_average_of(layer, module) else object.__new__(type(layer)) for key, layer in layers.items()
    }
    twins = {key: twins[id(_inside_fsdp(layer))] for key, layer in layers.items()}
    tables: dict[int, tuple[dict[str, Any], str]] = {}
    for key, twin in twins.items():
        if twin is not None and not _is_fsdp(layers[key]):
            own = vars(layers[key])
            vars(twin).update((name, rebind(value, twins)) for name, value in own.items())
            for name in ("_modules", "_state_dict_hooks"):
                twin.__dict__[name] = OrderedDict((entry, rebind(value, twins)) for entry, value in own[name].items())
            for name in _LOAD_HOOKS:
                hooks = ((entry, hook) for entry, hook in own.get(name, {}).items() if not _is_of(hook, _FSDP))
                twin.__dict__[name] = OrderedDict((entry, _hook_for(hook, twins)) for entry, hook in hooks)
            for name in ("_parameters", "_buffers"):
                twin.__dict__[name], tables[id(own[name])] = dict(own[name].items()), (vars(twin), name)
    for place, value in values:
        owner, name = tables[id(getattr(place.table, "raw", place.table))]
        owner[name][place.key] = value
        # FSDP keeps views of its flat parameter as plain attributes, which would hide the value.
        owner.pop(place.key, None)
    try:
        yield twins[id(module)]
    finally:
        for twin in twins.values():
            # Change the copy's class, so that its __del__ cannot free resources shared with the original layer.
            if hasattr(type(twin), "__del__"):
                object.__setattr__(twin, "__class__", torch.nn.Module)


def _hook_for(hook: Any, twins: dict[int, Any]) -> Any:
    """Returns a hook that is bound to the copied layers in `twins`.

    PyTorch wraps each load hook in a _WrappedHook that refers to its layer. __setstate__ redirects that reference.
    """
    if not hasattr(hook, "hook"):
        return rebind(hook, twins)
    made = copy.copy(hook)
    made.__setstate__({key: rebind(value, twins) for key, value in hook.__getstate__().items()})
    return made


def _is_of(function: Any, packages: tuple[str, ...]) -> bool:
    function = getattr(function, "hook", function)
    return str(getattr(getattr(function, "func", function), "__module__", "")).startswith(packages)


def converting_layers(module: torch.nn.Module) -> list[str]:
    """Returns the paths of the layers whose custom code may convert tensors on saving or loading."""

    @functools.cache
    def overrides(kind: type) -> bool:
        return not all(_is_of(getattr(kind, name), _KEEPING_TENSORS) for name in _STATE_METHODS)

    def converts(layer: Any) -> bool:
        kind: type = type(layer)
        hooks = (hook for name in ("_state_dict_hooks", *_LOAD_HOOKS) for hook in vars(layer).get(name, {}).values())
        has_own_method = any(name in vars(layer) for name in _STATE_METHODS)
        return overrides(kind) or has_own_method or not all(_is_of(hook, _KEEPING_TENSORS) for hook in hooks)

    return [path for path, layer in module.named_modules() if converts(layer)]


def _is_nested() -> bool:
    """Returns whether state_with() is on the call stack, as when a model's state_dict() also saves its own EMA."""
    frame = inspect.currentframe()
    while frame is not None and frame.f_code is not state_with.__code__:
        frame = frame.f_back
    return frame is not None


def is_dense(value: Any) -> bool:
    return isinstance(value, torch.Tensor) and not is_unreadable(value) and not unaveraged_kind(value)
