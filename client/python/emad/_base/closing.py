"""Closes what an object owns when that object is collected, at the end of the program at the latest."""

from __future__ import annotations

import sys
import threading
import weakref
from collections.abc import Callable
from typing import Any, Protocol


class Closes(Protocol):
    """Anything that its owner closes."""

    def close(self) -> None: ...


_called: set[int] = set()  # threads of the library that are in a Python function now
_owners: dict[
    object, weakref.ref[object]
] = {}  # of close_unless_program_ends: a reference calls nothing unless somebody holds it


def called_by_library(function: Callable[..., int]) -> Callable[..., int]:
    """Wraps a function that a thread of the library calls.

    If that thread collects an owner as garbage, another thread closes what it owns: the library's thread would wait for itself.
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
    """A weakref.finalize that ignores Ctrl-C at the end of the program.

    Otherwise Python would skip all further finalizers, and a thread that is in the midst of PyTorch when the interpreter ends
    takes the process down with SIGABRT.
    """
    return weakref.finalize(owner, _close, close, arguments)


def close_unless_program_ends(owner: object, close: Callable[..., object], *arguments: Any) -> Callable[[], None]:
    """Closes once: when the result is called, or the owner is collected. At the end of the program other threads may still use it.

    This is no weakref.finalize, because those threads may open and close such things meanwhile. Python would then skip all finalizers.
    """
    key, owners, is_finalizing = (
        object(),
        _owners,
        sys.is_finalizing,
    )  # the module loses its names when the interpreter ends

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
    """Whether the main thread has ended, so that only finalizers are left to run."""
    return not threading.main_thread().is_alive()


def is_failing() -> bool:
    """Whether an exception is passing through this thread, or has ended the program. sys.exit(0) is no failure."""
    error = sys.exc_info()[1]
    if isinstance(error, SystemExit):
        return error.code not in (None, 0)
    if error is not None:
        return not isinstance(error, (GeneratorExit, StopIteration))
    return program_ends() and hasattr(sys, "last_value") and not hasattr(sys, "ps1")
