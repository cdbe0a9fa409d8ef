"""Converts the daemon's export of an EMA into a file with the keys and extra entries of the model's state_dict."""

from __future__ import annotations

import contextlib
import os
from collections import OrderedDict
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any

import torch

from .._base.safetensors import header_bytes
from .._device.pieces import to_cpu
from .._models.modules import AsReal, Places, by_canonical_names, canonical_name, is_unreadable
from .._models.saving import as_model_saves, has_own_way, is_dense
from .._tensors import describe
from .._warn import ModelWarning, warn
from .torch_files import METADATA, is_torch_name, map_safetensors, replace_durably, replacing, staged_for, torch_save

_NAMES_SHOWN = 3


def _needs_completing(found: Places) -> bool:
    """Returns whether the daemon's export may have different keys than the model's state_dict."""
    return (
        bool(found.left_out)
        or has_own_way(found.module)
        or any(canonical_name(one.name) != one.state_name for one in found.places)
    )


@contextlib.contextmanager
def completed_file(path: str | os.PathLike[str], found: Places, tied_once: bool) -> Iterator[Any]:
    """Yields a path for the daemon's safetensors export, and then saves that at `path` in the model's own format.

    Warns with ModelWarning about entries that safetensors cannot store. If `tied_once` is set, a tied tensor is stored
    only under its first name.
    """
    if not _needs_completing(found):
        yield path
        return
    target = Path(path)
    is_torch = is_torch_name(target)
    with staged_for(target) as exported:
        yield exported
        tensors, metadata = map_safetensors(exported)
        state = as_model_saves(found.module, _values_of(found, tensors))
        is_same = state.keys() == tensors.keys() and all(
            is_dense(one) and one.data_ptr() == tensors[key].data_ptr() for key, one in state.items()
        )
        if is_torch:
            setattr(state, METADATA, metadata)
            torch_save(state, target)
        elif is_same:
            replace_durably(exported, target)
        else:
            with replacing(target) as file:
                _write(file, _without_ties(state) if tied_once else state, metadata, target)


def _values_of(found: Places, tensors: Mapping[str, torch.Tensor]) -> OrderedDict[str, Any]:
    values: OrderedDict[str, Any] = OrderedDict()
    tensors = by_canonical_names(tensors)
    for place in Places(found.module).all:
        value = tensors.get(canonical_name(place.name))
        if value is not None:
            is_complex = isinstance(place.table, AsReal) and value.element_size() >= 4
            values[place.state_name] = torch.view_as_complex(value) if is_complex else value
    values.update((place.state_name, _on_host(place.raw())) for place in found.left_out)
    return values


def _on_host(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.detach() if is_unreadable(tensor) else to_cpu(tensor)


def _without_ties(state: Mapping[str, Any]) -> dict[str, Any]:
    first: dict[Any, str] = {}

    def is_alias(name: str, one: Any) -> bool:
        has_memory = is_dense(one) and one.numel() > 0
        return has_memory and first.setdefault((one.data_ptr(), one.shape, one.stride()), name) != name

    return {name: one for name, one in state.items() if not is_alias(name, one)}


def _write(file: Any, state: Mapping[str, Any], metadata: Mapping[str, str], target: Path) -> None:
    dense = {name: torch.view_as_real(one) if one.is_complex() else one for name, one in state.items() if is_dense(one)}
    lacking = [name for name in state if name not in dense]
    if lacking:
        names = ", ".join(f"'{name}'" for name in lacking[:_NAMES_SHOWN]) + (", ..." if lacking[_NAMES_SHOWN:] else "")
        warn(
            f"{target} lacks {len(lacking)} entries of the model's state_dict, because safetensors holds only dense tensors: {names}. "
            f"Save it as {target.stem}.pt to keep them.",
            ModelWarning,
        )
    # Write the widest dtypes first, so that every tensor is aligned.
    ordered = sorted(dense.items(), key=lambda item: -item[1].element_size())
    file.write(
        header_bytes(
            ((name, *describe(name, one), one.numel() * one.element_size()) for name, one in ordered), metadata
        )[0]
    )
    for _, tensor in ordered:
        if tensor.numel():
            file.write(tensor.cpu().contiguous().reshape(-1).view(torch.uint8).numpy().data)
