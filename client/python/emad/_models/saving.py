"""The EMA as the model itself would save it.

A model's ``state_dict()`` may rename its tensors, as wrappers do, and add entries, as quantizers and ``get_extra_state()`` do. The
daemon knows none of that, so states and files are made by the model's own method while it holds the EMA's tensors.
"""

from __future__ import annotations

import contextlib
import copy
import os
import threading
from collections import OrderedDict
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import Any

import torch

from .._errors import ManifestError
from .._files.torch_files import METADATA, is_torch_name, mapped
from .._safetensors import header_bytes
from .._tensors import describe, unaveraged_kind
from .._warn import ModelWarning, warn
from .modules import AsReal, Place, Places, canonical_name

_NAMES_SHOWN = 3

_inside = threading.local()  # a model may hold its own EMA, whose state_dict() then comes back here


def check_shapes(places: Collection[Place], view: Mapping[str, Any], advice: str) -> None:
    """Raises ManifestError, naming the tensor, if the model has one in another shape than the EMA."""
    for place in places:
        value, own = view.get(canonical_name(place.name)), place.table.get(place.key)
        if value is not None and own is not None and value.shape != own.shape:
            raise ManifestError(f"tensor '{place.name}' has shape {list(own.shape)} in the model, but {list(value.shape)} in its EMA: {advice}")


def as_model_saves(module: torch.nn.Module, values: OrderedDict[str, Any]) -> OrderedDict[str, Any]:
    """Returns the state_dict that a module would have with these tensors.

    Args:
        module: A module that this process holds whole. It is the same afterwards.
        values: Tensors by ``Place.state_name``. They are not copied. Tensors without a value are left out.
    """
    if not _has_own_way(module) or getattr(_inside, "is_set", False):
        return values
    found = Places(module)
    places = [*found.places, *found.left_out]
    with _holding(places, values):
        state = module.state_dict()
    given = {value.data_ptr() for value in values.values() if _is_dense(value)}
    made = copy.copy(state) if isinstance(state, OrderedDict) else OrderedDict(state)
    for name, value in state.items():
        if not isinstance(value, torch.Tensor):
            made[name] = copy.deepcopy(value)
        elif not (_is_dense(value) and value.data_ptr() in given):
            made[name] = value.detach().clone()
    return made


def _has_own_way(module: torch.nn.Module) -> bool:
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


def _is_dense(value: Any) -> bool:
    return isinstance(value, torch.Tensor) and not unaveraged_kind(value.detach())


# ---- files -----------------------------------------------------------------------------------------------------------


def needs_completing(found: Places) -> bool:
    """Whether the daemon's file may differ from the model's state_dict by more than the values."""
    return bool(found.left_out) or _has_own_way(found.module) or any(canonical_name(one.name) != one.state_name for one in found.places)


@contextlib.contextmanager
def completed_file(path: str | os.PathLike[str], found: Places) -> Iterator[Path]:
    """Yields where to export the EMA as safetensors. From that, a file which the model loads is written to the path.

    Warns with ModelWarning of entries that a safetensors file cannot hold.
    """
    target = Path(path)
    exported, partial = (target.with_name(f"{target.name}.{os.getpid()}.{kind}") for kind in ("safetensors", "partial"))
    try:
        yield exported
        tensors, metadata = mapped(exported)
        state = as_model_saves(found.module, _values_of(found, tensors))
        is_same = state.keys() == tensors.keys() and all(_is_dense(one) and one.data_ptr() == tensors[key].data_ptr() for key, one in state.items())
        if is_same and not is_torch_name(target):
            os.replace(exported, target)
            return
        with open(partial, "xb") as file:
            if is_torch_name(target):
                setattr(state, METADATA, metadata)
                torch.save(state, file)
            else:
                _write(file, state, metadata, target)
            file.flush()
            os.fsync(file.fileno())
        os.replace(partial, target)
    finally:
        for temporary in (exported, partial):
            temporary.unlink(missing_ok=True)


def _values_of(found: Places, tensors: Mapping[str, torch.Tensor]) -> OrderedDict[str, Any]:
    values: OrderedDict[str, Any] = OrderedDict()
    for place in Places(found.module).places:
        value = tensors.get(canonical_name(place.name))
        if value is not None:
            is_complex = isinstance(place.table, AsReal) and value.element_size() >= 4
            values[place.state_name] = torch.view_as_complex(value) if is_complex else value
    values.update((place.state_name, place.raw().detach()) for place in found.left_out)
    return values


def _write(file: Any, state: Mapping[str, Any], metadata: Mapping[str, str], target: Path) -> None:
    dense = {name: torch.view_as_real(one) if one.is_complex() else one for name, one in state.items() if _is_dense(one)}
    lacking = [name for name in state if name not in dense]
    if lacking:
        names = ", ".join(f"'{name}'" for name in lacking[:_NAMES_SHOWN]) + (", ..." if lacking[_NAMES_SHOWN:] else "")
        warn(
            f"{target} lacks {len(lacking)} entries of the model's state_dict, because safetensors holds only dense tensors: {names}. "
            f"Save it as {target.stem}.pt to keep them.",
            ModelWarning,
        )
    ordered = sorted(dense.items(), key=lambda item: -item[1].element_size())  # so that every tensor is aligned
    file.write(header_bytes(((name, *describe(name, one), one.numel() * one.element_size()) for name, one in ordered), metadata)[0])
    for _, tensor in ordered:
        if tensor.numel():
            file.write(tensor.cpu().contiguous().reshape(-1).view(torch.uint8).numpy().data)
