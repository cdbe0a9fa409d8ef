"""Wraps the C library's calls for writing directly into a "stage", a staging buffer in shared memory.

They are used to copy weights from a GPU, and to back up the raw weights while the EMA is swapped in.
"""

from __future__ import annotations

import ctypes
from collections.abc import Callable
from ctypes import byref, c_uint32, c_void_p
from dataclasses import dataclass
from typing import Any

from .. import _library
from .._base.abi import EMAD_ETIMEOUT, CStages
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
    """Whether the trainer starts with one staging buffer to save memory. The daemon adds a second one on request."""
    byte_count: int
    """The size of one copy of the weights, in bytes."""
    on_wait: Callable[[], None]
    """Passes on the warnings that arrive while settle() is polled."""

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

    def freeze(self, step: int, mapped: CStages, stage: int, versions: Any) -> tuple[bool, bytes]:
        """Marks the frozen and the dropped tensors in a staging buffer that was taken.

        Returns whether it has the frozen ones already, and a byte for each tensor that says whether it is dropped.
        """
        dropped = (ctypes.c_uint8 * len(versions))()
        code = int(self.library.emad_stage_freeze(self._open_handle(), step, byref(mapped), stage, versions, dropped))
        _library.check(min(code, 0))
        return code == 1, bytes(dropped).rstrip(b"\0")

    def give_back(self, mapped: CStages, stage: int) -> None:
        """Releases a staging buffer without pushing it."""
        _library.check(self.library.emad_stage_return(self._open_handle(), byref(mapped), stage))

    def push(self, step: int, mapped: CStages, stage: int, fill: Any, context: int) -> Error | None:
        """Sends the staging buffer `stage` to the daemon in the background, and returns at once.

        A thread of the C library first calls `fill(context)`, a C callback that must block until the buffer is filled.
        If an earlier background push has failed, its error is returned, and this push starts anyway.
        """
        handle = self._open_handle()
        return begin_push(
            lambda: int(self.library.emad_stage_push_begin(handle, step, byref(mapped), stage, fill, context))
        )

    def reserve(self) -> Error | None:
        """Asks the C library's background thread to obtain a free staging buffer, and returns at once.

        The caller can then poll with settle() and stay responsive to Ctrl-C. If an earlier background push has failed,
        its error is returned.
        """
        handle = self._open_handle()
        return begin_push(lambda: int(self.library.emad_reserve_begin(handle)))

    def omit(self, step: int) -> None:
        """Records that the weights of `step` could not be pushed.

        The step is counted as skipped if the trainer's policy is "skip", and otherwise as lost.
        """
        self.library.emad_push_omit(self._open_handle(), step)

    def check(self) -> None:
        """Raises the error of a finished push, if there is one. It does not wait."""
        with self.lock:
            _library.check(self.library.emad_fence(self.handle, 0))

    def settle(self, timeout: float) -> int:
        """Waits until all pushes have ended. Returns the library's code."""
        with self.lock:
            code = int(self.library.emad_settle(self.handle, milliseconds(timeout)))
            if code == EMAD_ETIMEOUT:
                self.on_wait()
            return code

    def _open_handle(self) -> c_void_p:
        if not self.handle:
            raise ClosedError(f"the trainer of '{self.model}' is closed: create a new one with Client.trainer()")
        return self.handle
