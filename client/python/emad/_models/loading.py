"""Loading: what a model makes of a state, by its own load_state_dict().

A model may accept names of layers that were renamed or parametrized since, and do without others. A state_dict has the versions of
its modules in `_metadata`; PyTorch takes a state without it for an old one.
"""

from __future__ import annotations

import copy
import inspect
import math
from collections import OrderedDict
from collections.abc import Collection, Iterable, Mapping
from typing import Any

import torch

from .._device.pieces import memory_key, to_cpu
from .._errors import ManifestError
from .._tensors import local_part
from .._warn import ResumeWarning, warn
from .copying import copy_module
from .members import layers_in
from .modules import (
    WRAPPER_PARTS,
    Places,
    are_equal,
    by_canonical_names,
    canonical_name,
    canonical_names,
    is_extra,
    is_unreadable,
)
from .saving import is_dense


class StateError(ManifestError, RuntimeError):
    """A state does not fit a module. The sentence is PyTorch's."""


def surplus_error(name: str, unfilled: Iterable[str]) -> ManifestError:
    """The error for a tensor of a state that has no place. unfilled: the model's tensors that the state lacks."""
    lacking = next((f", and the state lacks the model's '{one}'" for one in unfilled), "")
    return ManifestError(f"tensor '{name}' of the state is not among those of the model{lacking}")


def foreign_state(owner: str, expected: str, keys: Iterable[str]) -> StateError:
    """The error for a state that another class has saved."""
    shown = ", ".join(repr(key) for key, _ in zip(keys, range(4)))
    return StateError(
        f"{owner} expects a state_dict with {expected}, but this one has {shown}. emad.migrate converts the "
        "states of other classes."
    )


def problems_of(errors: list[str], keys: Any, is_strict: bool) -> list[str]:
    """Why PyTorch's load_state_dict() is going to raise, from what it gives a hook."""
    missing = [f"it lacks '{key}'" for key in keys.missing_keys]
    unexpected = [f"the model lacks '{key}'" for key in keys.unexpected_keys]
    return errors + missing + unexpected if is_strict else errors


def versions_of(module: torch.nn.Module) -> dict[str, Any]:
    """The versions of a module and those inside it, as its state_dict() has them in `_metadata`."""
    return OrderedDict(
        (name, {"version": inner._version}) for name, inner in module.named_modules(remove_duplicate=False)
    )


def with_values(state: Any, values: Mapping[str, Any]) -> dict[str, Any]:
    """A copy of a state_dict with other values."""
    made: dict[str, Any] = copy.copy(state)
    made.update(values)
    return made


def named_as_here(state: Mapping[str, Any], here: Mapping[str, Any]) -> dict[str, Any]:
    """A state of a model in other wrappers, which add to its names, under the names of the state that the model has here."""
    names, own = canonical_names(state), {canonical: name for name, canonical in canonical_names(here).items()}
    found = OrderedDict((name if name in here else own.get(names[name], name), value) for name, value in state.items())
    versions = getattr(state, "_metadata", None)
    if versions is not None:
        versions = {
            _unwrapped(name): version for name, version in versions.items()
        }  # the module's version comes behind its wrapper's
        names_here = (name for name in getattr(here, "_metadata", {}) if _unwrapped(name) in versions)
        found._metadata = {name: versions[_unwrapped(name)] for name in names_here}  # type: ignore[attr-defined]
    return found


def add_wrapper_parts(state: dict[str, Any], module: torch.nn.Module, prefix: str = "") -> None:
    """A wrapper may leave its part out of the names that it saves, as Megatron's Float16Module does.

    When a module around it loads the state, PyTorch does not ask that wrapper, and expects its part.
    """
    for path, layer in module.named_modules(prefix=prefix):
        is_wrapper = list(layer._modules) == ["module"] and not (layer._parameters or layer._buffers)
        if is_wrapper and (prefix or layer is not module):
            start = f"{path}." if path else ""
            keys = [key for key in state if key.startswith(start)]
            if not any(key.startswith(f"{start}module.") for key in keys):
                state.update({f"{start}module.{key[len(start) :]}": state.pop(key) for key in keys})


def _unwrapped(name: str) -> str:
    return ".".join(part for part in name.split(".") if part not in WRAPPER_PARTS)


def tensors_in(state: Mapping[str, Any]) -> dict[str, Any]:
    """A state's entries by canonical names, without the layers' extra state."""
    return {name: value for name, value in by_canonical_names(state).items() if not is_extra(name)}


def is_by_path(state: Mapping[str, Any], module: torch.nn.Module) -> bool:
    """Whether each tensor of a state has the name and the shape of one in the module, so that no hook need load it."""
    shapes = {canonical_name(place.name): place.raw().shape for place in Places(module).all}
    return all(shapes.get(name, "absent") == getattr(value, "shape", None) for name, value in tensors_in(state).items())


def trained_names(module: torch.nn.Module, names: Iterable[str]) -> list[str]:
    """Those of these canonical names that are neither of integers, which are not averaged, nor of frozen parameters."""
    found = Places(module).places
    is_training = any(place.raw().requires_grad for place in found)  # a copy for evaluation has no frozen ones
    frozen = (place for place in found if is_training and not place.is_buffer and not place.raw().requires_grad)
    integers = (place for place in found if not place.table[place.key].is_floating_point())
    others = {canonical_name(place.name) for place in (*frozen, *integers)}
    return [name for name in names if name not in others]


def is_plain(value: Any) -> bool:
    """Whether it is a tensor that has dense values in memory, and is of no subclass."""
    is_ordinary = type(value) in (torch.Tensor, torch.nn.Parameter) and value.layout is torch.strided
    return is_ordinary and not (value.is_quantized or value.is_nested or value.is_meta)


def widened(tensor: torch.Tensor) -> torch.Tensor:
    """On the CPU, and in float32 at least. It is not copied for nothing."""
    return to_cpu(tensor, torch.float32 if tensor.is_floating_point() and tensor.element_size() < 4 else None)


def loaded_by(
    copied: Any, module: torch.nn.Module, state: Mapping[str, Any], needed: Collection[str], is_part: bool = False
) -> dict[str, Any]:
    """Has a copy of the module load a state, and returns its tensors by canonical names.

    What load_state_dict() reports cannot be relied on, so the `needed` tensors are filled with NaN first. Those that
    are still NaN afterwards have not come from the state, and are not returned.

    is_part: the state may have tensors of other stages of a pipeline.
    """
    here = copied.state_dict()
    given = named_as_here(state, here)
    if is_by_path(state, copied) and not is_by_path(here, copied):  # a rank of FSDP has saved it, or it was exported
        return tensors_in(state)
    as_given = _saved_unchanged(here, copied, given)
    absent = [name for name in here if name not in given]
    del here  # hooks may have gathered whole tensors
    add_wrapper_parts(given, copied)
    for name, tensor in _tensors_of(copied).items():
        if name in needed:
            tensor.fill_(math.nan)
    options = {"strict": False} if _takes_strict(copied.load_state_dict) else {}
    try:
        answer = copied.load_state_dict(given, **options)
    except RuntimeError as error:
        raise StateError(str(error)) from None
    except KeyError as error:
        raise StateError(f"the state lacks {error}, which the model needs to load it") from error
    loaded = _tensors_of(copied)
    unexpected = [name for name in getattr(answer, "unexpected_keys", ()) if canonical_name(name) not in loaded]
    left_out = {canonical_name(place.name) for place in Places(module).left_out}  # a hook may have added those
    unexpected = [key for key in unexpected if key not in as_given and canonical_name(key) not in left_out]
    if unexpected and not is_part:
        raise surplus_error(unexpected[0], absent)
    own, unconverted = _tensors_of(module), dict(as_given.values())
    for name in _unwritten(loaded, needed, tensors_in(state)):
        value = loaded.pop(name)
        if name in unconverted:  # the model renames it when it saves, and cannot load that itself
            loaded[name] = unconverted[name]
        elif type(value) is type(own[name]) is torch.Tensor and not (gaps := value.isnan()).all():
            text = f"the model loads only a part of '{name}' from the state, so the rest has the model's values"
            warn(text, ResumeWarning)
            loaded[name] = torch.where(gaps, to_cpu(own[name], value.dtype), value)
    return loaded


def _saved_unchanged(
    saved: Mapping[str, Any], module: torch.nn.Module, given: Mapping[str, Any]
) -> dict[str, tuple[str, Any]]:
    """The given entries under whose keys the module saves one of its tensors as it is, each with that tensor's name."""
    names = {memory_key(local_part(tensor)): name for name, tensor in _tensors_of(module).items()}
    alike = ((key, one) for key, one in saved.items() if is_dense(one) and is_dense(given.get(key)))
    found = {key: names.get(memory_key(local_part(one))) for key, one in alike if one.shape == given[key].shape}
    return {key: (name, given[key]) for key, name in found.items() if name is not None}


def _tensors_of(module: torch.nn.Module) -> dict[str, torch.Tensor]:
    return {canonical_name(place.name): place.raw().detach() for place in Places(module).places}


def _takes_strict(load: Any) -> bool:
    parameters = inspect.signature(load).parameters
    return "strict" in parameters or any(one.kind is one.VAR_KEYWORD for one in parameters.values())


def _unwritten(loaded: Mapping[str, Any], needed: Collection[str], given: Mapping[str, Any]) -> list[str]:
    """The tensors that have NaN of their own. NaN in the state is for the caller to judge."""
    spoiled = [name for name in loaded if name in needed and _has_nan(loaded[name])]
    if spoiled and any(map(_has_nan, given.values())):
        return [name for name in spoiled if name not in given and local_part(loaded[name]).isnan().all()]
    return spoiled


def _has_nan(value: Any) -> bool:
    is_wide = is_dense(value) and value.element_size() > 1
    return bool(is_wide and local_part(value).isnan().any())


def copy_to_load(module: torch.nn.Module, state: Mapping[str, Any], known: Mapping[int, Any]) -> torch.nn.Module:
    """A copy in host memory, precise enough for the state. known: as of copy_module.

    A layer with unreadable tensors becomes a plain module without them, because its own code would look for them.
    """
    dtype = precision_for(state)
    memo = {**known, **{id(place.raw()): _on_host(place.raw(), dtype) for place in Places(module).places}}
    for layer in reversed(list(layers_in(module))):
        if any(map(is_unreadable, (*layer._parameters.values(), *layer._buffers.values()))):
            plain = torch.nn.Module()
            for table in ("_parameters", "_buffers", "_modules"):
                vars(plain)[table].update(one for one in vars(layer)[table].items() if not is_unreadable(one[1]))
            memo[id(layer)] = copy_module(plain, memo)
    return copy_module(module, memo)


def precision_for(state: Mapping[str, Any]) -> torch.dtype:
    """A state may be more precise than the model."""
    is_double = any(getattr(value, "dtype", None) is torch.float64 for value in state.values())
    return torch.float64 if is_double else torch.float32


def with_precision_of(given: Mapping[str, Any], loaded: Mapping[str, Any]) -> dict[str, Any]:
    """Values that a module has loaded, each replaced by the given one if the module has only rounded that."""

    def best(name: str, value: torch.Tensor) -> Any:
        wider: Any = given.get(name)
        if not is_dense(wider) or wider.shape != value.shape or wider.element_size() <= value.element_size():
            return value
        return (
            wider if wider.dtype.is_floating_point and are_equal(to_cpu(wider, value.dtype), to_cpu(value)) else value
        )

    return {name: best(name, value) for name, value in loaded.items()}


def _on_host(tensor: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    is_narrower = tensor.is_floating_point() and tensor.element_size() * 8 < torch.finfo(dtype).bits
    value = to_cpu(tensor, dtype if is_narrower else tensor.dtype, copy=True)
    return torch.nn.Parameter(value, requires_grad=False) if isinstance(tensor, torch.nn.Parameter) else value
