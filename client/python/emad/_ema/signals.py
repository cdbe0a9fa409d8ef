"""Detects whether the caller runs in a signal handler, where jobs often save a checkpoint when they are preempted."""

from __future__ import annotations

import functools
import inspect
import signal
from types import CodeType
from typing import Any

_NUMBERS = (
    signal.SIGTERM,
    signal.SIGINT,
    signal.SIGHUP,
    signal.SIGUSR1,
    signal.SIGUSR2,
    signal.SIGALRM,
    signal.SIGXCPU,
    signal.SIGQUIT,
)


def in_signal_handler() -> bool:
    """Whether the call stack has a frame of an installed signal handler. Python has no direct way to ask this."""
    handlers = {_code_of(signal.getsignal(number)) for number in _NUMBERS}
    frame = inspect.currentframe()
    while frame is not None and frame.f_code not in handlers:
        frame = frame.f_back
    return frame is not None


def _code_of(handler: Any) -> CodeType | None:
    while isinstance(handler, functools.partial):
        handler = handler.func
    function = handler if inspect.isroutine(handler) or not callable(handler) else type(handler).__call__
    return getattr(function, "__code__", None)
