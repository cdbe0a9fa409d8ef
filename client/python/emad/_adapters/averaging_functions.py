"""Translates between the averaging functions of torch.optim.swa_utils and the daemon's schedules."""

from __future__ import annotations

import inspect
import re
from collections.abc import Callable
from typing import Any

from torch.optim import swa_utils

from .. import _library

IS_OLD_TORCH = not hasattr(swa_utils, "get_ema_avg_fn")  # PyTorch 1.13

# Schedules that do what the functions of torch's factories do, with the same arithmetic: equal to the last bit on the CPU.
_TORCH_FACTORIES = {
    "get_ema_avg_fn": "averaged-model:form=mul-add,decay={decay!r}",
    "get_ema_multi_avg_fn": "averaged-model:decay={decay!r}",
    "get_swa_avg_fn": "swa",
    "get_swa_multi_avg_fn": "swa:form=fused",
}


def ema(decay: float = 0.999) -> str:
    """Returns the schedule of an exponential moving average, as torch's ``get_ema_avg_fn(decay)`` makes it.

    Args:
        decay: The part of the average that an update keeps.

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
    """The schedule for an avg_fn: a specification, or that of what torch's factories have made; None for other functions."""
    if function is None:
        return swa()
    if isinstance(function, str):
        return function
    if not callable(function):
        raise TypeError(
            f"the averaging function is {function!r}; a function, or a schedule's specification is accepted"
        )
    factory = getattr(function, "__qualname__", "").partition(".")[0]
    if getattr(function, "__module__", None) != "torch.optim.swa_utils" or factory not in _TORCH_FACTORIES:
        return None
    # The closure is that of the function inside the decorators, such as torch.no_grad.
    closure = inspect.getclosurevars(inspect.unwrap(function)).nonlocals
    return _TORCH_FACTORIES[factory].format(decay=float(closure.get("decay", 0)))


def function_of(schedule: str) -> Any:
    """What torch's class averages with by such a schedule; where torch has no function for it, the schedule itself."""
    found = re.fullmatch(r"(swa)|averaged-model(?::decay=([^,]+))?", _library.schedule(schedule.partition(";")[0]))
    if found is None or ";" in schedule:
        return schedule
    return (
        None
        if found[1]
        else _Picklable(ema_avg_fn if IS_OLD_TORCH else swa_utils.get_ema_avg_fn, float(found[2] or 0.999))
    )


def ema_avg_fn(decay: float) -> Callable[..., Any]:
    """What PyTorch 1.13 lacks. Pickles name it."""
    return lambda average, weight, _count: decay * average + (1 - decay) * weight


class _Picklable:
    """An averaging function that can be pickled, which torch's own cannot. Loading the pickle makes the function again."""

    def __init__(self, make: Callable[[float], Callable[..., Any]], decay: float) -> None:
        self._recipe, self._function = (make, (decay,)), make(decay)

    def __call__(self, *arguments: Any) -> Any:
        return self._function(*arguments)

    def __reduce__(self) -> Any:
        return self._recipe
