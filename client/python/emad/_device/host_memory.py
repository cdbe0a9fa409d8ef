"""Pins the staging buffers (stages) in shared memory, so that GPUs can copy snapshots directly into them.

If the driver cannot pin them, the GPU copies to pinned memory from PyTorch, and the CPU copies that to the stage.
"""

from __future__ import annotations

import contextlib
import ctypes
import logging
import mmap
import os
import weakref
from collections.abc import Callable
from ctypes import byref, c_ubyte, c_uint32

import torch

from .._base.abi import CStages
from .._errors import BusyError, Error, RevokedError
from .._push.stages import Stages
from .accelerator import free_cached_pinned, page_lock, page_unlock, pinned_bytes

_NO_STAGE = 2**32 - 1

_log = logging.getLogger("emad")


def no_stage() -> c_uint32:
    """Returns an out-parameter for the index of a staging buffer, initialized to "none".

    libemad writes the index into it in the same C call that acquires the buffer. A return value could be lost to a
    KeyboardInterrupt before Python stores it, and the buffer would never be released.
    """
    return c_uint32(_NO_STAGE)


class _Mapping:
    """A separate mapping of a trainer's staging buffers, which lives as long as any HostCopy refers to it."""

    def __init__(self, stages: Stages, device: torch.device):
        self.stages = stages.map()
        self._device = device
        self._locked: dict[int, int] = {}  # Maps the index of each pinned staging buffer to its address.
        unmap = weakref.finalize(self, _unmap, stages.library, self.stages, self._locked, device, os.getpid())
        unmap.atexit = False  # At exit a GPU may still be copying, and the OS unmaps the memory anyway.

    def address(self, stage: int) -> int:
        return int(ctypes.addressof(self.stages.memory.contents) + stage * self.stages.stride)

    def memory(self, stage: int) -> torch.Tensor:
        with torch.inference_mode(False):
            return torch.frombuffer(
                (c_ubyte * self.stages.stage_bytes).from_address(self.address(stage)), dtype=torch.uint8
            )

    def lock(self, stage: int) -> bool:
        """Pins a staging buffer unless it is already pinned. Returns False if the driver refuses."""
        address = self.address(stage)
        if stage not in self._locked and page_lock(self._device, address, self.stages.stride):
            self._locked[stage] = address
        return stage in self._locked

    def unlock(self) -> None:
        _unlock(self._locked, self._device)


def _unlock(locked: dict[int, int], device: torch.device) -> None:
    while locked:
        page_unlock(device, locked.popitem()[1])


def _unmap(library: ctypes.CDLL, stages: CStages, locked: dict[int, int], device: torch.device, process: int) -> None:
    if os.getpid() == process:  # A forked child must not unpin its parent's memory.
        _unlock(locked, device)
    library.emad_stages_unmap(byref(stages))


class HostCopy:
    """An acquired staging buffer that a GPU is going to fill."""

    def __init__(self, mapping: _Mapping, stage: int, pinned: torch.Tensor | None):
        self.stage = stage
        self.memory = mapping.memory(stage) if pinned is None else pinned
        """The destination of the GPU's copy: the staging buffer itself, or an intermediate pinned buffer."""
        self._mapping = mapping
        self.is_pinned = pinned is not None

    @property
    def stages(self) -> CStages:
        return self._mapping.stages

    def finish(self) -> None:
        """Copies the intermediate pinned buffer, if any, to the staging buffer. Call it after the GPU's copy ends."""
        if self.is_pinned:
            self._mapping.memory(self.stage).copy_(self.memory)


class HostMemory:
    """Acquires a trainer's staging buffers for a device to fill, and pins them unless that device is the CPU."""

    def __init__(self, stages: Stages, device: torch.device):
        self._stages = stages
        self._device = device
        self._mapping: _Mapping | None = None
        # If the driver refuses to pin the staging buffers, the GPU copies to separate pinned tensors instead. This maps
        # each staging buffer's index to its tensor. It is None as long as the driver has not refused.
        self._pinned: dict[int, torch.Tensor] | None = None
        self._lent = no_stage()

    def take(self, timeout: float, stage: c_uint32) -> HostCopy | None:
        """Acquires a staging buffer and stores its index in `stage`. Returns None if none is free yet.

        If none is free and no push is in flight, this waits up to `timeout` seconds for the daemon to provide one.
        With timeout=0, it returns at once without contacting the daemon.
        """
        while True:
            if self._mapping is None:
                self._mapping = _Mapping(self._stages, self._device)
            try:
                self._stages.take(self._mapping.stages, timeout, stage)
                return HostCopy(self._mapping, stage.value, self._pinned_for(self._mapping, stage.value))
            except BusyError:
                return None
            except RevokedError:  # The daemon has replaced the staging buffers. Map the new ones and retry.
                self._mapping = None

    def give_back(self, copy: HostCopy) -> None:
        """Releases a staging buffer that was acquired but not pushed."""
        self._stages.give_back(copy.stages, copy.stage)

    def undo_take(self, stage: c_uint32) -> None:
        """Releases the staging buffer that an interrupted take() acquired, if any. It is safe to call twice."""
        is_taken = self._stages.is_open and stage.value != _NO_STAGE
        if is_taken and self._mapping is not None:
            with contextlib.suppress(Error):  # An earlier, interrupted call may have released it already.
                self._stages.give_back(self._mapping.stages, stage.value)
        stage.value = _NO_STAGE

    def borrow(self, vacate: Callable[[], None]) -> HostCopy | None:
        """Borrows a free staging buffer as scratch memory. Returns None if none is free.

        The trainer needs the buffer back before it pushes or closes, and calls `vacate` then. That callback must copy
        the borrower's data out of the buffer and call end_loan().
        """
        with self._stages.lock:
            loan = self._stages.loan
            can_lend = loan.vacate is None and self._stages.is_open and self._stages.byte_count
            if not can_lend:
                return None
            loan.vacate = vacate
            copy = self.take(0, self._lent)
            if copy is None:
                loan.vacate = None
            return copy

    def end_loan(self, vacate: Callable[[], None]) -> None:
        """Releases the staging buffer that was borrowed with this `vacate` callback, if any.

        It is safe to call twice.
        """
        with self._stages.lock:
            if self._stages.loan.vacate != vacate:
                return
            self.undo_take(self._lent)
            self._stages.loan.vacate = None

    def discard(self) -> None:
        """Gives the pages of the free staging buffers back to the system. None of them may be pinned.

        The buffers stay usable, because the system allocates their pages again when they are written.
        """
        taken = [no_stage()]
        with self._stages.lock, contextlib.suppress(Error):
            try:
                while self._stages.byte_count and (copy := self.take(0, taken[-1])) is not None:
                    address, size = ctypes.c_void_p(copy.memory.data_ptr()), ctypes.c_size_t(copy.stages.stride)
                    ctypes.CDLL(None).madvise(address, size, mmap.MADV_REMOVE)
                    taken.append(no_stage())
            finally:
                for stage in taken:
                    self.undo_take(stage)

    def close(self) -> None:
        """Frees the pinned memory. No copy may be in flight."""
        self._stages.loan.recall()
        mapping, self._mapping = self._mapping, None
        if mapping is not None:
            mapping.unlock()
        if self._pinned:
            self._pinned.clear()
            free_cached_pinned(self._device)

    def _pinned_for(self, mapping: _Mapping, stage: int) -> torch.Tensor | None:
        if self._pinned is None:
            if self._device.type == "cpu" or mapping.lock(stage):
                return None
            self._pinned = {}
            _log.warning(
                "'%s': %s cannot pin shared memory, so each update copies the weights twice. Updates are slower, but "
                "the EMA is the same; no action is needed",
                self._stages.model,
                self._device.type,
            )
        if stage not in self._pinned:
            self._pinned[stage] = pinned_bytes(self._device, mapping.stages.stage_bytes)
        return self._pinned[stage]
