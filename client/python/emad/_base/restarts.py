"""Lets a read wait for a daemon that is restarting."""

from __future__ import annotations

import threading
import time
from collections.abc import Callable
from typing import TypeVar

from .._errors import AwayError, ShutdownError

T = TypeVar("T")

AWAY = AwayError, ShutdownError
"""The errors of a request that falls into a restart."""

_RETRY_SECONDS = 0.05


class _Thread(threading.local):
    may_wait = True


_thread = _Thread()


def without_waiting(work: Callable[[], T]) -> T:
    """Runs `work`, whose requests fail at once if the daemon is away."""
    before = _thread.may_wait
    try:
        _thread.may_wait = False
        return work()
    finally:
        _thread.may_wait = before


class RestartWait:
    """Repeats a client's reads while its daemon is away. All reads during one outage share one deadline."""

    def __init__(self, seconds: float, progress: Callable[[], int]) -> None:
        """`progress` returns a number that changes while the daemon writes its last checkpoints."""
        self._seconds, self._progress, self._last_progress = seconds, progress, 0
        self._deadline: float | None = None

    def call(self, read: Callable[[], T], timeout: float | None) -> T:
        """Returns the result of `read`. A call that has a `timeout` of its own is not repeated."""
        while True:
            try:
                result = without_waiting(read)  # Only the outermost call keeps the deadline.
            except AWAY:
                if timeout is not None or not _thread.may_wait:
                    raise
                if (progress := self._progress()) != self._last_progress:
                    self._last_progress, self._deadline = progress, None
                deadline = self._deadline = self._deadline or time.monotonic() + self._seconds
                if time.monotonic() >= deadline:
                    raise
                time.sleep(_RETRY_SECONDS)
            else:
                if _thread.may_wait:
                    self.end_outage()
                return result

    def end_outage(self) -> None:
        """Records that the daemon has answered, so that reads wait again during its next restart."""
        self._deadline = None
