"""What emad's classes put into a state's `_metadata`, PyTorch's own place for what the layout has no key for.

It is bound to the state's tensors by a fingerprint, because those may be overwritten in place or exchanged later.
"""

from __future__ import annotations

import zlib
from collections import OrderedDict
from collections.abc import Iterable, Mapping
from typing import Any

import torch

from .._models.modules import is_unreadable
from .._tensors import local_part

UNLISTED = "emad.unlisted"
"""In place of a module's path: the tensors of all profiles for which the state has no keys."""

_KEY = "emad"
_SAMPLES = 4  # elements of each tensor in a fingerprint


def attach(state_dict: Any, extras: Mapping[str, Any], tensors: Iterable[Any], module: str = "") -> None:
    """Puts extras into the `_metadata` of an OrderedDict, bound to the values of these tensors."""
    metadata = vars(state_dict).setdefault("_metadata", OrderedDict())
    metadata[module] = {**metadata.get(module, {}), _KEY: {**extras, "fingerprint": _fingerprint(tensors)}}


def attached(metadata: Mapping[str, Any], tensors: Iterable[Any]) -> Mapping[str, Any] | None:
    """The extras in a module's metadata, unless they were bound to other values than these tensors have."""
    extras = metadata.get(_KEY)
    return extras if extras is not None and extras["fingerprint"] == _fingerprint(tensors) else None


def metadata_of(state_dict: Any, module: str = "") -> Mapping[str, Any]:
    """The metadata of a module in a state_dict, by default of the outermost one."""
    found: Mapping[str, Any] = (getattr(state_dict, "_metadata", None) or {}).get(module, {})
    return found


def unlisted_in(values: Mapping[str, Any]) -> Mapping[str, Any]:
    """The unlisted tensors that a state still has: "values" of the main profile, and "profiles" by their names."""
    return attached(metadata_of(values, UNLISTED), values.values()) or {"values": {}, "profiles": {}}


def _fingerprint(tensors: Iterable[Any]) -> int:
    total = 0
    for tensor in (one for one in tensors if not is_unreadable(one)):
        if isinstance(tensor, torch.Tensor) and tensor.is_floating_point() and tensor.layout is torch.strided:
            local = local_part(tensor).flatten()
            if not local.is_meta:
                total += zlib.crc32(repr(local[:: max(1, local.numel() // _SAMPLES)].tolist()).encode())
    return total
