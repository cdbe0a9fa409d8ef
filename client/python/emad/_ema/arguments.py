"""Catches arguments of the wrong type, such as a name passed as the decay, and suggests what was probably meant."""

from __future__ import annotations

import os
from numbers import Real
from typing import Any

import torch


def refusal(value: Any, what: str, accepted: str) -> TypeError:
    """Returns a TypeError for the argument named `what`. `accepted` describes its valid values."""
    return TypeError(f"{what} is {_text_of(value)}; expected {accepted}{_meant(value)}")


def number(value: Any, what: str) -> float:
    """Converts a Python number, a NumPy scalar or a one-element tensor to float. Raises TypeError for anything else."""
    is_scalar = isinstance(value, Real) or (isinstance(value, torch.Tensor) and value.numel() == 1)
    if is_scalar or type(value).__module__ == "numpy":
        return float(value)
    raise refusal(value, what, "a number")


def name_of(value: Any) -> str | None:
    if value is None or isinstance(value, str):
        return value
    if isinstance(value, os.PathLike):
        return str(os.fspath(value))
    raise refusal(value, "name", "a string such as 'run42/net'")


def device_of(value: Any) -> Any:
    try:
        return None if value is None else torch.device(value)
    except (TypeError, RuntimeError):
        raise refusal(value, "device", "a device such as 'cpu'") from None


def _text_of(value: Any) -> str:
    return repr(value) if isinstance(value, (str, Real, os.PathLike)) else f"a {type(value).__qualname__}"


def _is_number(text: str) -> bool:
    """Whether a string holds a number, as those from command lines and YAML files often do."""
    try:
        float(text)
    except ValueError:
        return False
    return True


def _meant(value: Any) -> str:
    if isinstance(value, str) and _is_number(value):
        return f": write {value} without quotes, or convert it with float()"
    if isinstance(value, (str, os.PathLike)):
        return f": to name the EMA, pass name={str(value)!r}"
    if isinstance(value, Real):
        return f": pass a decay as decay={value}, or to AveragedModel as avg_fn=emad.torch.ema({value})"
    if isinstance(value, torch.nn.Module):
        return ": pass the model as the first argument of an EMA class; callbacks take no model"
    return ": pass the optimizer as optimizer=" if hasattr(value, "step") else ""
