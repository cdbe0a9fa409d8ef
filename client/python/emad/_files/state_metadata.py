"""Stores emad's extra data in a state_dict's `_metadata`, so the state_dict has the same keys as in other libraries.

The data includes a fingerprint of the tensors, so that it is ignored if they are later overwritten or replaced.
"""

from __future__ import annotations

import zlib
from collections import OrderedDict
from collections.abc import Iterable, Mapping
from ctypes import c_float
from typing import Any

import torch

from .._models.modules import is_unreadable
from .._tensors import local_part

UNLISTED = "emad.unlisted"
"""The key in `_metadata` that holds the EMA tensors which have no key of their own in the state_dict."""

_KEY = "emad"
_SAMPLES = 4  # The fingerprint samples about this many elements of each tensor.


def attach(state_dict: Any, extras: Mapping[str, Any], tensors: Iterable[Any], module: str = "") -> None:
    """Stores `extras` in the `_metadata` of an OrderedDict, with a fingerprint of `tensors`."""
    metadata = vars(state_dict).setdefault("_metadata", OrderedDict())
    metadata[module] = {**metadata.get(module, {}), _KEY: {**extras, "fingerprint": _fingerprint(tensors)}}


def attached(metadata: Mapping[str, Any], tensors: Iterable[Any]) -> Mapping[str, Any] | None:
    """Returns the extras in a module's metadata, or None if they are missing or `tensors` have changed since."""
    extras = metadata.get(_KEY)
    return extras if extras is not None and extras["fingerprint"] == _fingerprint(tensors) else None


def metadata_of(state_dict: Any, module: str = "") -> Mapping[str, Any]:
    """Returns a module's entry in the `_metadata` of a state_dict. The default is the root module."""
    found: Mapping[str, Any] = (getattr(state_dict, "_metadata", None) or {}).get(module, {})
    return found


def unlisted_in(values: Mapping[str, Any]) -> Mapping[str, Any]:
    """Returns the EMA tensors that the state_dict `values` carries in its `_metadata` instead of under its own keys.

    The result is {"values": tensors of the main profile, "profiles": {name of another profile: its tensors}}.
    """
    return attached(metadata_of(values, UNLISTED), values.values()) or {"values": {}, "profiles": {}}


def _fingerprint(tensors: Iterable[Any]) -> int:
    total = 0
    for tensor in tensors:
        if not (isinstance(tensor, torch.Tensor) and tensor.is_floating_point() and tensor.layout is torch.strided):
            continue
        if type(tensor) is not torch.Tensor:
            if is_unreadable(tensor):
                continue
            tensor = local_part(tensor)
        if not tensor.is_meta:
            total += zlib.crc32(repr(_sample(tensor)).encode())
    return total


def _sample(tensor: torch.Tensor) -> Any:
    count = tensor.numel()
    stride = count // _SAMPLES or 1
    # PyTorch's operations take longer to start than these few values take to read.
    if type(tensor) is torch.Tensor and tensor.dtype is torch.float32 and tensor.is_cpu and tensor.is_contiguous():
        has_memory = (address := tensor.data_ptr()) > 4 * tensor.storage_offset()  # FSDP frees storages, for example.
        if has_memory:
            return (c_float * count).from_address(address)[::stride]
    return tensor.flatten()[::stride].tolist()
