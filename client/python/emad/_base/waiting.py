"""Waits for long operations of the daemon, logs their progress, and lets Ctrl-C end the wait."""

from __future__ import annotations

import contextlib
import ctypes
import inspect
import logging
import threading
import time
from collections.abc import Callable, Generator, Iterator
from typing import Any

from . import abi as _abi

LOG_SECONDS = 5.0
"""The time before the first progress message, and between messages."""

listeners: list[Callable[[], None]] = []
"""Functions that are called whenever a progress message is logged."""

_log = logging.getLogger("emad")
_REPORT = ctypes.CFUNCTYPE(ctypes.c_int, ctypes.POINTER(_abi.CWork))


class ProgressLog:
    """Logs the progress of one wait, at most once every LOG_SECONDS."""

    def __init__(self) -> None:
        self._due = time.monotonic() + LOG_SECONDS

    def note(self, work: _abi.CWork) -> None:
        if time.monotonic() < self._due:
            return
        self._due = time.monotonic() + LOG_SECONDS
        total = f" of {work.total_bytes >> 20:,}" if work.total_bytes else ""
        # Log at WARNING level, because Python hides lower levels by default and a silent wait looks like a hang.
        amount = f", {work.done_bytes >> 20:,}{total} MiB" if work.done_bytes or total else ""
        _log.warning("%s%s", work.text.decode(errors="replace"), amount)
        for listener in listeners:
            listener()


class _Installed(threading.local):
    """Keeps a thread's progress callback alive as long as libemad holds a pointer to it, even after Ctrl-C."""

    reports: Generator[int, Any, None] | None = None
    callback: Any = None

    def install(self, library: ctypes.CDLL, reports: Generator[int, Any, None] | None, callback: Any) -> None:
        library.emad_on_work(None)
        self.reports, self.callback = reports, callback
        # Pass self.callback, which is kept alive, and not `callback`. A signal handler may have called install()
        # since the previous line and replaced it, and libemad would then be left with a dangling pointer.
        library.emad_on_work(self.callback)


_thread = _Installed()


@contextlib.contextmanager
def reported(library: ctypes.CDLL) -> Iterator[None]:
    """Logs progress and allows Ctrl-C during a libemad call that cannot be split into short calls.

    Do not use it for calls on an open trainer: signal handlers run during the call, and could re-enter that trainer.
    """
    raised: list[BaseException] = []
    reports = _reports(raised)
    next(reports)
    callback, outer = _REPORT(reports.send), (_thread.reports, _thread.callback)
    # `outer` is the callback that is already installed in this thread, if any. If it is running, a signal handler has
    # interrupted it to make this call, so it must be restored afterwards. If not, it is left over from a call that
    # Ctrl-C interrupted, and is dropped.
    is_nested = outer[0] is not None and inspect.getgeneratorstate(outer[0]) == inspect.GEN_RUNNING
    try:
        _thread.install(library, reports, callback)
        yield
    finally:
        # Ctrl-C can leave this generator suspended. The garbage collector then runs this block later, possibly in
        # another thread. So uninstall the callback only if it is still the one that this call installed.
        if _thread.reports is reports:
            _thread.install(library, *(outer if is_nested else (None, None)))
        if raised:
            raise raised[0] from None


def _reports(raised: list[BaseException]) -> Generator[int, Any, None]:
    """The progress callback for libemad. It yields 0 to continue and 1 to cancel the call.

    Python raises a pending KeyboardInterrupt as soon as the callback is entered. A plain function would not have
    reached its `try` block yet, whereas a generator resumes inside it.
    """
    log = ProgressLog()
    try:
        while True:
            work = yield 0
            if work:
                log.note(work.contents)
    except GeneratorExit:
        return
    except BaseException as error:  # noqa: BLE001  # ctypes would discard the exception, so save it for the caller.
        raised.append(error)
    while True:
        yield 1


class Deadline:
    """The deadline of a wait that spans several libemad calls. With `is_renewed`, the daemon's progress extends it."""

    def __init__(self, library: ctypes.CDLL, client: Callable[[], ctypes.c_void_p], seconds: float, is_renewed: bool):
        self.seconds = seconds
        self._library = library
        self._client = client
        self._is_renewed = is_renewed
        self._since = time.monotonic()
        self._log = ProgressLog()

    def left(self) -> float:
        """Returns the seconds until the deadline, and logs any progress that the daemon has reported.

        Call it each time one of the wait's short libemad calls times out.
        """
        work, outage = _abi.CWork(), _abi.COutage()
        if self._is_renewed:  # This waits out a stall of the daemon, which then counts as progress.
            with reported(self._library):
                if self._library.emad_outage_wait(self._client(), outage, _abi.EMAD_ETIMEOUT):
                    self._library.emad_outage_wait(None, outage, 0)
        self._library.emad_client_work(self._client(), ctypes.byref(work))
        reported_at = work.reported_us / 1e6
        if work.text and reported_at > max(self._since, time.monotonic() - LOG_SECONDS):
            self._log.note(work)
        if self._is_renewed:
            self._since = max(self._since, reported_at)
        return max(0.0, self._since + self.seconds - time.monotonic())
