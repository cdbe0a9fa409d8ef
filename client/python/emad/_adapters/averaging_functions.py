"""Translates between the averaging functions of torch.optim.swa_utils and the daemon's schedules."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable
from typing import Any

from torch.optim import swa_utils

from .. import _library

# These schedules use the same arithmetic as torch's functions, so the results are bit-identical on the CPU.
_TORCH_FACTORIES = {
    "get_ema_avg_fn": "averaged-model:form=mul-add,decay={decay!r}",
    "get_ema_multi_avg_fn": "averaged-model:decay={decay!r}",
    "get_swa_avg_fn": "swa",
    "get_swa_multi_avg_fn": "swa:form=fused",
}


def ema(decay: float = 0.999) -> str:
    """Returns the schedule of an exponential moving average, like torch's ``get_ema_avg_fn(decay)``.

    Args:
        decay: The fraction of the previous average that each update keeps.

    Raises:
        ValueError: The decay is not between 0 and 1.
    """
    if not 0 <= decay <= 1:
        raise ValueError(f"decay is {decay}; it must be in 0..1")
    return f"averaged-model:decay={float(decay)!r}"


def swa() -> str:
    """Returns the schedule of an equally weighted average (stochastic weight averaging)."""
    return "swa"


def schedule_of(function: str | Callable[..., Any] | None) -> str | None:
    """Returns the schedule for an avg_fn that is a string or one of torch's functions, and None for a custom one."""
    if function is None:
        return swa()
    if isinstance(function, str):
        return function
    if not callable(function):
        raise TypeError(f"the averaging function is {function!r}; expected a function or a schedule string")
    factory = getattr(function, "__qualname__", "").partition(".")[0]
    if getattr(function, "__module__", None) != "torch.optim.swa_utils" or factory not in _TORCH_FACTORIES:
        return None
    # Unwrap decorators such as torch.no_grad to reach the closure that holds the decay.
    closure = inspect.getclosurevars(inspect.unwrap(function)).nonlocals
    return _TORCH_FACTORIES[factory].format(decay=float(closure.get("decay", 0)))


def function_of(schedule: str) -> Any:
    """Converts a schedule to an avg_fn for torch's AveragedModel. Returns it unchanged if torch has no equivalent."""
    found = re.fullmatch(r"(swa)|averaged-model(?::decay=([^,]+))?", _library.schedule(schedule.partition(";")[0]))
    if found is None or ";" in schedule:
        return schedule
    return None if found[1] else _Picklable(swa_utils.get_ema_avg_fn, float(found[2] or 0.999))


ema_avg_fn = swa_utils.get_ema_avg_fn  # Pickles of earlier releases refer to this name.


class _Picklable:
    """Wraps one of torch's averaging functions, which cannot be pickled, so that unpickling creates it again."""

    def __init__(self, make: Callable[[float], Callable[..., Any]], decay: float) -> None:
        self._recipe, self._function = (make, (decay,)), make(decay)

    def __call__(self, *arguments: Any) -> Any:
        return self._function(*arguments)

    def __reduce__(self) -> Any:
        return self._recipe
