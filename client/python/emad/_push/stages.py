"""Wraps the C library's calls for writing directly into a "stage", a staging buffer in shared memory.

They are used to copy weights from a GPU, and to back up the raw weights while the EMA is swapped in.
"""

from __future__ import annotations

import ctypes
from ctypes import byref, c_uint32, c_void_p
from dataclasses import dataclass
from typing import Any

from .. import _library
from .._base.abi import CStages
from .._errors import ClosedError, Error
from .._library import milliseconds
from .background import Loan, begin_push


@dataclass(frozen=True)
class Stages:
    """The staging buffers of one trainer. `handle` is shared with the trainer, whose close() clears it."""

    model: str
    library: ctypes.CDLL
    handle: c_void_p
    lock: Any
    """The trainer's lock, which is reentrant."""
    loan: Loan
    has_one: bool
    """Whether the daemon allocates a second staging buffer only on request."""
    byte_count: int
    """The size of one copy of the weights, in bytes."""

    @property
    def is_open(self) -> bool:
        return bool(self.handle)

    def map(self) -> CStages:
        """Maps the staging buffers into this process. The caller must unmap them, and may do so after close()."""
        mapped = CStages()
        _library.check(self.library.emad_stages_map(self._open_handle(), byref(mapped)))
        return mapped

    def take(self, mapped: CStages, timeout: float, stage: c_uint32) -> None:
        """Sets `stage` to the index of a free staging buffer.

        Raises BusyError if none is free yet, and RevokedError if the daemon has new buffers that must be mapped first.
        """
        _library.check(
            self.library.emad_stage_take(self._open_handle(), byref(mapped), milliseconds(timeout), byref(stage))
        )

    def give_back(self, mapped: CStages, stage: int) -> None:
        """Releases a staging buffer without pushing it."""
        _library.check(self.library.emad_stage_return(self._open_handle(), byref(mapped), stage))

    def push(self, step: int, mapped: CStages, stage: int, fill: Any, context: int) -> Error | None:
        """Pushes a buffer in the background, once fill(context) has returned. Returns the error of an earlier push."""
        handle = self._open_handle()
        return begin_push(
            lambda: int(self.library.emad_stage_push_begin(handle, step, byref(mapped), stage, fill, context))
        )

    def reserve(self) -> Error | None:
        """Makes the library's thread wait for a free staging buffer. Returns the error of an earlier push."""
        handle = self._open_handle()
        return begin_push(lambda: int(self.library.emad_reserve_begin(handle)))

    def omit(self, step: int) -> None:
        """Counts a step whose weights could not be pushed, as lost or skipped."""
        self.library.emad_push_omit(self._open_handle(), step)

    def check(self) -> None:
        """Raises the error of a finished push, if there is one. It does not wait."""
        with self.lock:
            _library.check(self.library.emad_fence(self.handle, 0))

    def settle(self, timeout: float) -> int:
        """Waits until all pushes have ended. Returns the library's code."""
        with self.lock:
            return int(self.library.emad_settle(self.handle, milliseconds(timeout)))

    def _open_handle(self) -> c_void_p:
        if not self.handle:
            raise ClosedError(f"the trainer of '{self.model}' is closed")
        return self.handle
