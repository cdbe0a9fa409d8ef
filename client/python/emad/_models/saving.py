"""The EMA as the model itself would save it.

A model's ``state_dict()`` may rename its tensors, as wrappers do, and add entries, as quantizers and ``get_extra_state()`` do. The
daemon knows none of that, so states and files are made by the model's own method while it holds the EMA's tensors.
"""

from __future__ import annotations

import contextlib
import copy
import threading
from collections import OrderedDict
from collections.abc import Collection, Iterator, Mapping
from typing import Any

import torch

from .._errors import ManifestError
from .._tensors import is_opaque, unaveraged_kind
from .modules import Place, Places, canonical_name

_inside = threading.local()  # a model may hold its own EMA, whose state_dict() then comes back here


def check_shapes(places: Collection[Place], view: Mapping[str, Any], advice: str) -> None:
    """Raises ManifestError, naming the tensor, if the model has one in another shape than the EMA."""
    for place in places:
        value = view.get(canonical_name(place.name))
        own = None if place.found() is None else place.table[place.key]
        if value is not None and own is not None and value.shape != own.shape:
            raise ManifestError(f"tensor '{place.name}' has shape {list(own.shape)} in the model, but {list(value.shape)} in its EMA: {advice}")


def lacking(module: torch.nn.Module, left_out: Collection[Place]) -> dict[str, Any]:
    """Returns the attribute ``emad.lacks`` for the tensors that are not averaged and for extra state; empty if there are none."""
    with_extra = (path for path, layer in module.named_modules() if type(layer).get_extra_state is not torch.nn.Module.get_extra_state)
    names = [*(place.state_name for place in left_out), *(f"{path}._extra_state".lstrip(".") for path in with_extra)]
    return {"count": len(names), "first": names[0]} if names else {}


def as_model_saves(module: torch.nn.Module, values: OrderedDict[str, Any]) -> OrderedDict[str, Any]:
    """Returns the state_dict that a module would have with these tensors.

    Args:
        module: A module that this process holds whole. It is the same afterwards.
        values: Tensors by ``Place.state_name``. They are not copied. Tensors without a value are left out.
    """
    if not has_own_way(module) or getattr(_inside, "is_set", False):
        return values
    found = Places(module)
    places = [*found.places, *found.left_out]
    with _holding(places, values):
        state = module.state_dict()
    given = {value.data_ptr() for value in values.values() if is_dense(value)}
    made = copy.copy(state) if isinstance(state, OrderedDict) else OrderedDict(state)
    for name, value in state.items():
        if not isinstance(value, torch.Tensor):
            made[name] = copy.deepcopy(value)
        elif not (is_dense(value) and value.data_ptr() in given):
            made[name] = value.detach().clone()
    return made


def has_own_way(module: torch.nn.Module) -> bool:
    """Whether the state_dict of a module may be more than its parameters and buffers, and can be had without other processes."""
    layers = list(module.modules())
    if any(isinstance(layer, torch.jit.ScriptModule) or type(layer).__name__ == "FullyShardedDataParallel" for layer in layers):
        return False
    methods = ("state_dict", "_save_to_state_dict", "get_extra_state")
    kinds = {type(layer) for layer in layers}
    overrides = any(getattr(kind, method) is not getattr(torch.nn.Module, method) for kind in kinds for method in methods)
    return overrides or any(layer._state_dict_hooks for layer in layers)


@contextlib.contextmanager
def _holding(places: Collection[Place], values: Mapping[str, Any]) -> Iterator[None]:
    own = [(place, place.raw()) for place in places]
    _inside.is_set = True
    try:
        for place, _ in own:
            place.keep(values.get(place.state_name))  # type: ignore[arg-type]  # state_dict() skips None
        yield
    finally:
        for place, tensor in own:
            place.keep(tensor)
        _inside.is_set = False


def is_dense(value: Any) -> bool:
    return isinstance(value, torch.Tensor) and not is_opaque(value) and not unaveraged_kind(value)
