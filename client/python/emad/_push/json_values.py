"""Converts metadata and attributes to JSON that the daemon accepts, so that it never refuses an update for them."""

from __future__ import annotations

import enum
import json
import math
import os
from collections.abc import Mapping
from typing import Any

from .._errors import LimitError

BYTES_MAX = {"metadata": 4096, "attributes": 32768}
"""The daemon's limits for compact JSON."""


def plain_values(values: Mapping[str, Any], what: str) -> dict[str, Any]:
    """Returns a copy that has only JSON's types. `what` is "metadata" or "attributes".

    Raises:
        TypeError: A value has no JSON form. The message names its key.
    """
    if not isinstance(values, Mapping):
        raise TypeError(f"{what} is a {type(values).__name__}; expected a mapping")
    plain = {}
    for key, value in values.items():
        try:
            plain[_key(key)] = _plain(value, keeps_nonfinite=what == "attributes")
        except TypeError as error:
            raise TypeError(f"{what}[{key!r}] cannot be written as JSON: {error}") from None
        except RecursionError:
            raise ValueError(f"{what}[{key!r}] cannot be written as JSON: it contains itself") from None
    return plain


def plain_attribute(value: Any) -> Any:
    """Converts an attribute of a model. Returns None for one that is no setting, such as a large tensor."""
    try:
        is_large = hasattr(type(value), "shape") and math.prod(value.shape) > 1024
        return None if is_large else _plain(value, keeps_nonfinite=True)
    except (TypeError, RuntimeError):
        return None


def json_text(values: Mapping[str, Any], what: str) -> bytes:
    """Encodes plain_values(). Raises LimitError, which names the largest key, if the daemon would refuse the size."""
    plain = plain_values(values, what)
    if (byte_count := stored_bytes(plain)) > BYTES_MAX[what]:
        key = largest_key(plain)
        raise LimitError(
            f"the {what} take {byte_count} bytes as JSON, and the limit is {BYTES_MAX[what]}. The largest is {key!r}, "
            f"with {stored_bytes(plain[key])} bytes: store it in a file, and pass that file's path"
        )
    return json.dumps(plain, ensure_ascii=False, separators=(",", ":")).encode()


def largest_key(plain: Mapping[str, Any]) -> str:
    """Returns the key that takes the most room. The user cannot change emad's own keys, so those come last."""
    return max(plain, key=lambda key: (not key.startswith("emad."), stored_bytes({key: plain[key]})))


def stored_bytes(plain: Any) -> int:
    """Returns at least the size of a value as the daemon stores it, which writes floats with 17 digits."""
    if isinstance(plain, dict):
        return max(2, 1 + sum(stored_bytes(key) + stored_bytes(value) + 2 for key, value in plain.items()))
    if isinstance(plain, list):
        return max(2, 1 + sum(stored_bytes(value) + 1 for value in plain))
    if isinstance(plain, float):
        return max(len(f"{plain:.17g}"), len(repr(plain)), len(f"{plain:.1f}") if abs(plain) < 1e17 else 0)
    return len(json.dumps(plain, ensure_ascii=False).encode())


def _key(key: Any) -> str:
    plain = _plain(key, keeps_nonfinite=True)
    return plain if isinstance(plain, str) else json.dumps(plain)


def _plain(value: Any, keeps_nonfinite: bool) -> Any:
    if value is None or isinstance(value, bool):
        return value
    if isinstance(value, enum.Enum):
        return _plain(value.value, keeps_nonfinite)
    if isinstance(value, int):  # The daemon's JSON library has only signed 64-bit integers.
        return int(value) if -(2**63) <= value < 2**63 else str(int(value))
    if isinstance(value, float):
        return float(value) if math.isfinite(value) else str(float(value)) if keeps_nonfinite else None
    if isinstance(value, (str, os.PathLike)):  # That library refuses NUL, and UTF-8 has no lone surrogates.
        return os.fsdecode(value).encode(errors="backslashreplace").decode().replace("\0", "\\x00")
    if isinstance(value, Mapping):
        return {_key(key): _plain(one, keeps_nonfinite) for key, one in value.items()}
    if isinstance(value, (list, tuple)):
        return [_plain(one, keeps_nonfinite) for one in value]
    return _plain(_converted(value), keeps_nonfinite)


def _converted(value: Any) -> Any:
    """Converts the dtypes, devices, numbers and arrays of NumPy and PyTorch, without importing either."""
    kinds = {(kind.__module__, kind.__name__) for kind in type(value).__mro__}
    if kinds & {("torch", "dtype"), ("torch", "device"), ("numpy", "dtype")}:
        return str(value)
    if isinstance(value, type) and value.__module__ == "numpy":
        return value.__name__
    if ("numpy", "floating") in kinds:  # tolist() would return a longdouble as it is.
        return float(value)
    if kinds & {("torch", "Tensor"), ("numpy", "ndarray"), ("numpy", "generic")}:
        if math.prod(value.shape) > BYTES_MAX["attributes"]:
            raise TypeError(f"it has an array of shape {tuple(value.shape)}. Store that in a file, and pass its path")
        return value.tolist()
    raise TypeError(f"it has a {type(value).__name__}. Convert that to a number, a str, a list or a dict")
