"""Maps a state_dict to a model's current tensor names and shapes, by loading it into a copy of the model.

A model's loading code may accept old names of layers that were since renamed or parametrized, and may tolerate missing
keys. `_metadata` must be preserved: without it, PyTorch assumes that old versions of the layers saved the state.

A tensor's "canonical name" is its key without the parts that wrappers add, such as `module.` and `_orig_mod.`.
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
    """Raised when a state_dict does not match a module. It is a RuntimeError, as in PyTorch."""


def surplus_error(name: str, unfilled: Iterable[str]) -> ManifestError:
    """Returns the error for a state_dict key that the model lacks.

    `unfilled` names the model's tensors that the state_dict lacks. The message mentions the first of them.
    """
    lacking = next((f", and the state lacks the model's '{one}'" for one in unfilled), "")
    return ManifestError(
        f"the loaded state has a tensor '{name}' that is not in the model{lacking}. Check that the checkpoint comes "
        "from the same architecture"
    )


def foreign_state(owner: str, expected: str, keys: Iterable[str]) -> StateError:
    """Returns the error for a state_dict that was saved by a different EMA class."""
    shown = ", ".join(repr(key) for key, _ in zip(keys, range(4)))
    return StateError(
        f"{owner} expects a state_dict with {expected}, but this one has {shown}. Pass what the EMA's state_dict() "
        "returned. If another EMA class saved it, convert it with emad.migrate."
    )


def problems_of(errors: list[str], keys: Any, is_strict: bool) -> list[str]:
    """Returns the reasons why load_state_dict() will raise, given the `errors` and `keys` seen by load hooks."""
    missing = [f"it lacks '{key}'" for key in keys.missing_keys]
    unexpected = [f"the model lacks '{key}'" for key in keys.unexpected_keys]
    return errors + missing + unexpected if is_strict else errors


def versions_of(module: torch.nn.Module) -> dict[str, Any]:
    """Returns the versions of a module and its submodules, in the format of a state_dict's `_metadata`."""
    return OrderedDict(
        (name, {"version": inner._version}) for name, inner in module.named_modules(remove_duplicate=False)
    )


def with_values(state: Any, values: Mapping[str, Any]) -> dict[str, Any]:
    made: dict[str, Any] = copy.copy(state)
    made.update(values)
    return made


def named_as_here(state: Mapping[str, Any], here: Mapping[str, Any]) -> dict[str, Any]:
    """Renames the keys of `state` to match the state_dict `here`, where they differ only by wrappers such as DDP."""
    names, own = canonical_names(state), {canonical: name for name, canonical in canonical_names(here).items()}
    found = OrderedDict((name if name in here else own.get(names[name], name), value) for name, value in state.items())
    versions = getattr(state, "_metadata", None)
    if versions is not None:
        # A wrapper and its inner module map to the same key here. The inner module is listed last, so its version wins.
        versions = {_unwrapped(name): version for name, version in versions.items()}
        names_here = (name for name in getattr(here, "_metadata", {}) if _unwrapped(name) in versions)
        found._metadata = {name: versions[_unwrapped(name)] for name in names_here}  # type: ignore[attr-defined]
    return found


def add_wrapper_parts(state: dict[str, Any], module: torch.nn.Module, prefix: str = "") -> None:
    """Inserts `module.` into the keys of wrappers that omit it when saving, as Megatron's Float16Module does.

    When a parent module loads the state_dict, PyTorch bypasses the wrapper's load_state_dict() and expects full keys.
    """
    for path, layer in module.named_modules(prefix=prefix):
        is_wrapper = list(layer._modules) == ["module"] and not (layer._parameters or layer._buffers)
        has_parent = bool(prefix) or layer is not module
        if is_wrapper and has_parent:
            start = f"{path}." if path else ""
            keys = [key for key in state if key.startswith(start)]
            if not any(key.startswith(f"{start}module.") for key in keys):
                state.update({f"{start}module.{key[len(start) :]}": state.pop(key) for key in keys})


def _unwrapped(name: str) -> str:
    return ".".join(part for part in name.split(".") if part not in WRAPPER_PARTS)


def tensors_in(state: Mapping[str, Any]) -> dict[str, Any]:
    """Returns a state_dict without `_extra_state` entries, and without wrapper parts like `module.` in its keys."""
    return {name: value for name, value in by_canonical_names(state).items() if not is_extra(name)}


def is_by_path(state: Mapping[str, Any], module: torch.nn.Module) -> bool:
    """Returns whether the module has a tensor of the same path and shape for every tensor of `state`."""
    shapes = {canonical_name(place.name): place.raw().shape for place in Places(module).all}
    return all(shapes.get(name, "absent") == getattr(value, "shape", None) for name, value in tensors_in(state).items())


def trained_names(module: torch.nn.Module, names: Iterable[str]) -> list[str]:
    """Returns `names` without the module's frozen parameters and non-floating-point tensors."""
    found = Places(module).places
    # If nothing requires grad, this is a copy for evaluation, and no parameter counts as frozen.
    is_training = any(place.raw().requires_grad for place in found)
    parameters = (place for place in found if not place.is_buffer)
    frozen = (place for place in parameters if is_training and not place.raw().requires_grad)
    integers = (place for place in found if not place.table[place.key].is_floating_point())
    others = {canonical_name(place.name) for place in (*frozen, *integers)}
    return [name for name in names if name not in others]


def is_plain(value: Any) -> bool:
    """Returns whether a value is an ordinary dense tensor or Parameter with real data, and not a subclass."""
    is_ordinary = type(value) in (torch.Tensor, torch.nn.Parameter) and value.layout is torch.strided
    return is_ordinary and not (value.is_quantized or value.is_nested or value.is_meta)


def widened(tensor: torch.Tensor) -> torch.Tensor:
    """Returns the tensor on the CPU, with floats upcast to at least float32. It is copied only if necessary."""
    return to_cpu(tensor, torch.float32 if tensor.is_floating_point() and tensor.element_size() < 4 else None)


def loaded_by(
    copied: Any, module: torch.nn.Module, state: Mapping[str, Any], needed: Collection[str], is_part: bool = False
) -> dict[str, Any]:
    """Loads `state` into `copied`, a copy of `module`, and returns the copy's tensors by canonical name.

    The missing keys that load_state_dict() reports are unreliable, so the `needed` tensors are filled with NaN first.
    Those that are still NaN afterwards were not loaded, and are not returned.

    If `is_part` is set, unexpected keys are allowed, because they may belong to other pipeline stages.
    """
    here = copied.state_dict()
    given = named_as_here(state, here)
    # Some models rename or reshape tensors in state_dict(), and expect that format when they load. Do not load `state`
    # into such a model if it already has the names and shapes of the model's parameters and buffers, as an exported EMA
    # and an FSDP rank's state do.
    if is_by_path(state, copied) and not is_by_path(here, copied):
        return tensors_in(state)
    as_given = _saved_unchanged(here, copied, given)
    absent = [name for name in here if name not in given]
    del here  # Free memory: state_dict hooks may have gathered full tensors.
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
        raise StateError(
            f"the loaded state lacks {error}, a key that the model's load_state_dict() needs: load a complete "
            "state_dict of this model"
        ) from error
    loaded = _tensors_of(copied)
    unexpected = [name for name in getattr(answer, "unexpected_keys", ()) if canonical_name(name) not in loaded]
    # `loaded` lacks the tensors that emad does not average. A hook may have added keys for them, which are no error.
    left_out = {canonical_name(place.name) for place in Places(module).left_out}
    unexpected = [key for key in unexpected if key not in as_given and canonical_name(key) not in left_out]
    if unexpected and not is_part:
        raise surplus_error(unexpected[0], absent)
    own, unconverted = _tensors_of(module), dict(as_given.values())
    for name in _unwritten(loaded, needed, tensors_in(state)):
        value = loaded.pop(name)
        # The model saves this tensor unchanged under another key, but did not load it from that key. So take the value
        # directly from `state`.
        if name in unconverted:
            loaded[name] = unconverted[name]
        elif type(value) is type(own[name]) is torch.Tensor and not (gaps := value.isnan()).all():
            text = (
                f"the model's load_state_dict() loads only a part of '{name}', so the EMA of that tensor's other "
                "elements starts from the model's current values"
            )
            warn(text, ResumeWarning)
            loaded[name] = torch.where(gaps, to_cpu(own[name], value.dtype), value)
    return loaded


def _saved_unchanged(
    saved: Mapping[str, Any], module: torch.nn.Module, given: Mapping[str, Any]
) -> dict[str, tuple[str, Any]]:
    """Finds the keys of `given` under which the module saves one of its tensors without converting it.

    `saved` is the module's state_dict. Returns {key: (the tensor's canonical name, the value in `given`)}.
    """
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
    """Returns the names in `needed` whose tensors were not fully loaded.

    loaded_by() fills these tensors with NaN before it loads `given`, so any remaining NaN marks a gap. If `given`
    itself contains NaN, a tensor is returned only if it is all NaN and `given` lacks its name.
    """
    spoiled = [name for name in loaded if name in needed and _has_nan(loaded[name])]
    if spoiled and any(map(_has_nan, given.values())):
        return [name for name in spoiled if name not in given and local_part(loaded[name]).isnan().all()]
    return spoiled


def _has_nan(value: Any) -> bool:
    is_wide = is_dense(value) and value.element_size() > 1
    return bool(is_wide and local_part(value).isnan().any())


def copy_to_load(module: torch.nn.Module, state: Mapping[str, Any], known: Mapping[int, Any]) -> torch.nn.Module:
    """Returns a CPU copy of a module, in a dtype wide enough for `state`.

    `known` is like deepcopy's memo: it maps the id of an object in the module to its replacement in the copy.

    A layer with tensors that emad cannot read, such as quantized ones, is replaced by a plain Module without those
    tensors, because the layer's own loading code would expect them.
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
    is_double = any(getattr(value, "dtype", None) is torch.float64 for value in state.values())
    return torch.float64 if is_double else torch.float32


def with_precision_of(given: Mapping[str, Any], loaded: Mapping[str, Any]) -> dict[str, Any]:
    """Returns `loaded`, but with the more precise value from `given` wherever loading only rounded that value."""

    def best(name: str, value: torch.Tensor) -> Any:
        wider: Any = given.get(name)
        is_wider = is_dense(wider) and wider.shape == value.shape and wider.element_size() > value.element_size()
        if not is_wider:
            return value
        return (
            wider if wider.dtype.is_floating_point and are_equal(to_cpu(wider, value.dtype), to_cpu(value)) else value
        )

    return {name: best(name, value) for name, value in loaded.items()}


def _on_host(tensor: torch.Tensor, dtype: torch.dtype) -> torch.Tensor:
    is_narrower = tensor.is_floating_point() and tensor.element_size() * 8 < torch.finfo(dtype).bits
    value = to_cpu(tensor, dtype if is_narrower else tensor.dtype, copy=True)
    return torch.nn.Parameter(value, requires_grad=False) if isinstance(tensor, torch.nn.Parameter) else value
