"""Lets a call that libemad sees as several short ones wait for its daemon. The rule for that is libemad's."""

from __future__ import annotations

import ctypes
import errno
import threading
from collections.abc import Callable
from typing import TypeVar

from .._errors import AwayError, ShutdownError, TimeoutError
from .abi import EMAD_EBUSY, COutage
from .waiting import reported

T = TypeVar("T")

AWAY = AwayError, ShutdownError
"""The errors of a request that falls into a restart."""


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


def may_wait() -> bool:
    """Whether the caller is outside of without_waiting()."""
    return _thread.may_wait


def despite_outage(
    library: ctypes.CDLL, client: Callable[[], ctypes.c_void_p], call: Callable[[], T], awaits_averaging: bool = False
) -> T:
    """Repeats `call` while the daemon is away. With `awaits_averaging`, its TimeoutError counts as a stall too."""
    outage = COutage()
    try:
        while True:
            try:
                return call()
            except (*AWAY, TimeoutError) as error:
                is_late = isinstance(error, TimeoutError)
                if not _thread.may_wait or (is_late and not awaits_averaging):
                    raise
                with reported(library):
                    if not library.emad_outage_wait(client(), outage, EMAD_EBUSY if is_late else error.code):
                        raise
    finally:
        if outage.since_ms:
            library.emad_outage_wait(None, outage, 0)


def give_up(library: ctypes.CDLL, client: ctypes.c_void_p | None) -> None:
    """Ends the waits of the client's pushes, after the exception of a signal handler."""
    library.emad_outage_wait(client, COutage(), -errno.ECANCELED)
