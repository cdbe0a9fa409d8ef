"""Background: pushes by the library's thread while the training goes on, and how long the training waits for them."""

from __future__ import annotations

import ctypes
import time
from collections.abc import Callable, Collection, Sequence
from ctypes import c_void_p
from typing import Any

from .. import _library
from .._base import abi as _abi
from .._errors import Error, RefusedError
from .._library import SLICE_SECONDS, milliseconds
from . import fences
from .reading import Reading

_MANY_TENSORS = 256
_SMALL_BYTES = 2048  # of a tensor, on average

_SLICE_MS = milliseconds(SLICE_SECONDS)

_FAILURES_MAX = 4  # two are expected, of the push before and of this one; the limit keeps a faulty library from repeating one for ever


class Loan:
    """A stage that holds other data than a snapshot: the raw weights, during a validation."""

    def __init__(self) -> None:
        self.vacate: Callable[[], None] | None = None
        """Moves that data elsewhere and returns the stage. None: no stage is lent."""

    def recall(self) -> None:
        """Gets the stage back, because a push needs it."""
        if self.vacate is not None:
            self.vacate()


def begin_push(begin: Callable[[], int]) -> Error | None:
    """Begins a push. Returns the failure of an earlier one: the library tells that first, and begins nothing until it is called again."""
    code = begin()
    if code == 0:
        return None
    if code == _abi.EMAD_EBUSY:
        _library.check(code)
    try:
        _library.check(code)
    except Error as error:
        _library.check(begin())
        return error
    return None


class Background:
    """The pushes of a trainer, one after the other. Used under the trainer's lock."""

    def __init__(self, library: ctypes.CDLL, handle: c_void_p, lock: Any, reading: Reading, skips: bool):
        """skips: the training does not wait for a daemon that lags."""
        self.in_flight = False
        """A copy may still be reading the tensors, or its failure has not been collected."""
        self.loan = Loan()
        self._library, self._handle, self._lock = library, handle, lock
        self._reading = reading
        self._skips = skips
        count, total = len(reading.sources), sum(source.bytes for source in reading.sources)
        self.are_small = count >= _MANY_TENSORS and total <= count * _SMALL_BYTES
        self._is_behind = False  # the push before is still under way, and the policy is to skip
        self._failure: Error | None = None  # of a push, and nobody has been told of it
        fences.add(self)

    def push(self, step: int, tensors: Sequence[Any], may_wait: bool) -> None:
        """Pushes the tensors, which the reading has taken. may_wait: they do not change before wait_copied() has returned.

        Many small tensors are copied at once all the same: that takes less time than looking for changes in each of them.
        """
        if may_wait and not self.are_small and not self._is_behind:
            self.push_later(step, tensors)
        else:
            self._push_now(step)

    def push_later(self, step: int, tensors: Sequence[Any]) -> None:
        """The library's thread copies the tensors."""
        self._reading.writes.begin(tensors)
        self._begin(lambda: int(self._library.emad_push_begin(self._handle, step, self._reading.pointers)))

    def _push_now(self, step: int) -> None:
        """Copies the tensors in this thread. The library's thread waits for a stage, so that Ctrl-C is noticed."""
        self.loan.recall()
        self._failure = begin_push(lambda: int(self._library.emad_reserve_begin(self._handle))) or self._failure
        self.settle()
        if self._is_behind:
            self._library.emad_push_omit(self._handle, step)
        else:
            self._begin(lambda: int(self._library.emad_push_copy(self._handle, step, self._reading.pointers, -1)))

    def _begin(self, begin: Callable[[], int]) -> None:
        self.loan.recall()
        before, self.in_flight = self.in_flight, True  # before the library's call, as Ctrl-C may come right after it
        try:
            self._failure = begin_push(begin) or self._failure
        except Exception:
            self.in_flight = before
            raise

    def settle(self) -> None:
        """Waits until the push begun last has ended. BusyError: the daemon has stalled, and is not back yet."""
        while True:
            code = self._library.emad_settle(self._handle, 0 if self._is_behind else _SLICE_MS)
            self._reading.writes.raise_interrupt()
            self._is_behind = self._skips and code == _abi.EMAD_ETIMEOUT
            if self._is_behind:
                return
            if code != _abi.EMAD_ETIMEOUT:
                _library.check(code)
                return

    @property
    def addresses(self) -> Collection[int]:
        """Of the tensors that must not change before fence()."""
        return self._reading.places if self.in_flight else ()

    def fence(self) -> None:
        """From now on the tensors may change."""
        if self.in_flight:
            with self._lock:
                self.wait_copied(None)

    def wait_copied(self, timeout: float | None) -> None:
        """Waits for the copy that is under way, and keeps its failure. TimeoutError while it goes on."""
        if not self.in_flight:
            return
        deadline = None if timeout is None else time.monotonic() + milliseconds(timeout) / 1000
        while self.in_flight:
            remaining = SLICE_SECONDS if deadline is None else min(SLICE_SECONDS, deadline - time.monotonic())
            code = self._fence(milliseconds(max(0.0, remaining)))
            if deadline is not None and time.monotonic() >= deadline:
                _library.check(code)

    def _fence(self, timeout_ms: int) -> int:
        """Waits for the copy that is under way, and keeps its failure. EMAD_ETIMEOUT while it goes on, else 0."""
        for _failure in range(_FAILURES_MAX):
            code = int(self._library.emad_fence(self._handle, timeout_ms))
            if code in (0, _abi.EMAD_ETIMEOUT):
                self._reading.writes.raise_interrupt()
            if code == _abi.EMAD_ETIMEOUT:
                return code
            if code == 0:
                break
            try:
                _library.check(code)
            except RefusedError as error:
                self._failure = self._reading.writes.take_failure() or error
            except Error as error:
                self._failure = error  # perhaps of an earlier push, while this one is still copied: wait again
        self.in_flight = False
        return 0

    def take_failure(self) -> Error | None:
        """The failure of the latest pushes, once."""
        failure, self._failure = self._failure, None
        return failure
