"""Serializes the calls into an engine, and lets a signal handler detect that it has interrupted one."""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable
from typing import Any, TypeVar

import torch

from .._models.compiled import uncompiled

Method = TypeVar("Method", bound=Callable[..., Any])


class Turns:
    """Tracks which thread is running an engine's methods."""

    def __init__(self, lock: Any) -> None:
        self.lock = lock
        self.callers: list[int] = []
        """The id of the thread that holds the lock, repeated for each nested call in progress."""
        self.training_thread = threading.get_ident()

    @property
    def is_busy(self) -> bool:
        """Whether this thread is already inside an engine call, as when a signal handler has interrupted one."""
        return threading.get_ident() in self.callers

    @property
    def is_interrupting(self) -> bool:
        """Whether the current engine call has interrupted another one, which may hold the trainer's lock."""
        return len(self.callers) > 1

    @property
    def is_between_updates(self) -> bool:
        """Whether the caller is the training thread, and not a signal handler that has interrupted the engine."""
        return threading.get_ident() == self.training_thread and not self.is_busy


def in_turn(method: Method) -> Method:
    """Makes a method run under the engine's lock, with `is_busy` set. Its object must have `turns` and `shadow`."""

    @functools.wraps(method)
    def call(self: Any, *arguments: Any, **options: Any) -> Any:
        turns = self.turns
        with turns.lock:
            callers, has_grad, is_at_work = turns.callers, torch.is_grad_enabled(), self.shadow.mirror.is_at_work
            depth = len(callers)
            try:
                callers.append(threading.get_ident())
                result = method(self, *arguments, **options)
                del callers[depth:]
            except BaseException:
                # A finally block could itself be interrupted by Ctrl-C, so the cleanup is duplicated here. Also restore
                # the flags that a with block may have left set when Ctrl-C kept it from exiting.
                del callers[depth:]
                self.shadow.mirror.is_at_work = is_at_work
                torch.set_grad_enabled(has_grad)
                raise
        return result

    return call  # type: ignore[return-value]


def entry(method: Method) -> Method:
    """Like in_turn(), and also keeps torch.compile from tracing the method."""
    return uncompiled(in_turn(method))
