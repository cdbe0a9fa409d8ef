"""Threads take turns in an engine, and a signal handler can tell that it has interrupted one of its calls."""

from __future__ import annotations

import functools
import threading
from collections.abc import Callable
from typing import Any, TypeVar

import torch

from .._models.compiled import uncompiled

Method = TypeVar("Method", bound=Callable[..., Any])


class Turns:
    """Who is in the engine."""

    def __init__(self, lock: Any) -> None:
        self.lock = lock
        self.callers: list[int] = []
        """The thread that holds the lock, once for each call that is under way."""
        self.training_thread = threading.get_ident()

    @property
    def is_busy(self) -> bool:
        """Whether the caller has interrupted the engine, as a signal handler does."""
        return threading.get_ident() in self.callers

    @property
    def is_interrupting(self) -> bool:
        """Within a call: whether that has interrupted another. The trainer may then be locked."""
        return len(self.callers) > 1

    @property
    def is_between_updates(self) -> bool:
        """Whether the caller is the training itself: no other thread, and no signal handler inside of a call."""
        return threading.get_ident() == self.training_thread and not self.is_busy


def in_turn(method: Method) -> Method:
    """Locks the engine and marks it as busy. The method's object has `turns` and `shadow`."""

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
            except BaseException:  # Ctrl-C may also come in a finally block, or keep a with block from ending
                del callers[depth:]
                self.shadow.mirror.is_at_work = is_at_work
                torch.set_grad_enabled(has_grad)
                raise
        return result

    return call  # type: ignore[return-value]


def entry(method: Method) -> Method:
    """As in_turn(), and keeps torch.compile from tracing the method."""
    return uncompiled(in_turn(method))
