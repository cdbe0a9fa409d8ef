"""Closes an object's resources when the object is garbage-collected, or at the latest when the program exits."""

from __future__ import annotations

import sys
import threading
import weakref
from collections.abc import Callable
from typing import Any, Protocol


class Closes(Protocol):
    def close(self) -> None: ...


_called: set[int] = set()  # The ids of libemad's threads that are currently inside a Python callback.
# Keeps the weak references of close_unless_program_ends() alive. Otherwise their callbacks would never run.
_owners: dict[object, weakref.ref[object]] = {}


def called_by_library(function: Callable[..., int]) -> Callable[..., int]:
    """Wraps a callback that runs on one of libemad's threads.

    If garbage collection triggers a close during the callback, the close runs in a new thread. Otherwise libemad's
    thread would deadlock waiting for itself.
    """

    def call(*arguments: Any) -> int:
        thread = threading.get_ident()
        _called.add(thread)
        try:
            return function(*arguments)
        finally:
            _called.discard(thread)

    return call


def close_with(owner: object, close: Callable[..., None], *arguments: Any) -> weakref.finalize[..., Any]:
    """Like weakref.finalize, but suppresses a KeyboardInterrupt in `close` if the program is exiting.

    If the interrupt propagated, Python would skip the remaining finalizers, including those that stop background
    threads. A thread that is still inside PyTorch when the interpreter shuts down aborts the process with SIGABRT.
    """
    return weakref.finalize(owner, _close, close, arguments)


def close_unless_program_ends(owner: object, close: Callable[..., object], *arguments: Any) -> Callable[[], None]:
    """Calls `close` once, when `owner` is collected or the returned function is called, but not at shutdown.

    Other threads may still use the resource during shutdown. weakref.finalize is not used, because Python skips all
    remaining finalizers if a thread adds or removes one during shutdown.
    """
    # Bind these locally, because module globals are cleared at interpreter shutdown.
    key, owners, is_finalizing = (
        object(),
        _owners,
        sys.is_finalizing,
    )

    def end(_reference: object = None) -> None:
        if not is_finalizing() and owners.pop(key, None) is not None:
            close(*arguments)

    owners[key] = weakref.ref(owner, end)
    return end


def _close(close: Callable[..., None], arguments: tuple[Any, ...]) -> None:
    if threading.get_ident() in _called:
        threading.Thread(target=_close, args=(close, arguments), name="emad-close").start()
        return
    try:
        close(*arguments)
    except KeyboardInterrupt:
        if not program_ends():
            raise


def program_ends() -> bool:
    """Returns whether the main thread has finished, which means that the program is exiting."""
    return not threading.main_thread().is_alive()


def is_failing() -> bool:
    """Returns whether an exception is being handled in this thread or has ended the program. Ignores sys.exit(0)."""
    error = sys.exc_info()[1]
    if isinstance(error, SystemExit):
        return error.code not in (None, 0)
    if error is not None:
        return not isinstance(error, (GeneratorExit, StopIteration))
    return program_ends() and hasattr(sys, "last_value") and not hasattr(sys, "ps1")
