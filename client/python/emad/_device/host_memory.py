"""Memory of the host that accelerators copy snapshots to: the trainer's stages themselves, page-locked.

Where the driver does not lock their pages, the device copies to page-locked memory of PyTorch's, and the host on to the stage.
"""

from __future__ import annotations

import contextlib
import ctypes
import logging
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
    """A place for the number of a stage. The library sets it, so that Ctrl-C cannot come between taking a stage and knowing it."""
    return c_uint32(_NO_STAGE)


class _Mapping:
    """The stages of a trainer, mapped for this module alone until the last HostCopy in them is gone."""

    def __init__(self, stages: Stages, device: torch.device):
        self.stages = stages.map()
        self._device = device
        self._locked: dict[int, int] = {}  # stages whose pages are locked, and their addresses
        unmap = weakref.finalize(self, _unmap, stages.library, self.stages, self._locked, device, os.getpid())
        unmap.atexit = False  # a device may be copying still, and the end of the process unmaps them as well

    def address(self, stage: int) -> int:
        return int(ctypes.addressof(self.stages.memory.contents) + stage * self.stages.stride)

    def memory(self, stage: int) -> torch.Tensor:
        with torch.inference_mode(False):
            return torch.frombuffer(
                (c_ubyte * self.stages.stage_bytes).from_address(self.address(stage)), dtype=torch.uint8
            )

    def lock(self, stage: int) -> bool:
        """Locks the stage's pages, unless they are locked already. False: the driver refuses."""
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
    if os.getpid() == process:  # a forked child leaves the locks to its parent
        _unlock(locked, device)
    library.emad_stages_unmap(byref(stages))


class HostCopy:
    """A stage that was taken, to be filled by a device."""

    def __init__(self, mapping: _Mapping, stage: int, pinned: torch.Tensor | None):
        self.stage = stage
        self.memory = mapping.memory(stage) if pinned is None else pinned
        """Where the device copies to."""
        self._mapping = mapping
        self._is_pinned = pinned is not None

    @property
    def stages(self) -> CStages:
        return self._mapping.stages

    def finish(self) -> None:
        """Brings the values into the stage, when the device has copied them."""
        if self._is_pinned:
            self._mapping.memory(self.stage).copy_(self.memory)


class HostMemory:
    """Takes stages of a trainer, for a device to fill. If that device is the CPU, they are not pinned."""

    def __init__(self, stages: Stages, device: torch.device):
        self._stages = stages
        self._device = device
        self._mapping: _Mapping | None = None
        self._pinned: dict[int, torch.Tensor] | None = (
            None  # PyTorch's memory for each stage, where the driver locks none of theirs
        )
        self._lent = no_stage()

    def take(self, timeout: float, stage: c_uint32) -> HostCopy | None:
        """Takes a stage; None: none is free yet. timeout: for the daemon, which is asked when nothing is under way to it; 0: it is not."""
        while True:
            if self._mapping is None:
                self._mapping = _Mapping(self._stages, self._device)
            try:
                self._stages.take(self._mapping.stages, timeout, stage)
                return HostCopy(self._mapping, stage.value, self._pinned_for(self._mapping, stage.value))
            except BusyError:
                return None
            except RevokedError:  # the daemon had lost these stages, and there are new ones
                self._mapping = None

    def give_back(self, copy: HostCopy) -> None:
        """Returns a stage that was taken in vain."""
        self._stages.give_back(copy.stages, copy.stage)

    def undo_take(self, stage: c_uint32) -> None:
        """Returns the stage that the latest take() has taken, if it has come so far. It may be called again."""
        if self._stages.is_open and self._mapping is not None and stage.value != _NO_STAGE:
            with contextlib.suppress(Error):  # the call before has returned it, and was interrupted
                self._stages.give_back(self._mapping.stages, stage.value)
        stage.value = _NO_STAGE

    def borrow(self, vacate: Callable[[], None]) -> HostCopy | None:
        """Takes a free stage for other data than a snapshot; None: there is none.

        vacate: called before the trainer pushes or closes. It must move the data elsewhere and call end_loan().
        """
        with self._stages.lock:
            loan = self._stages.loan
            if loan.vacate is not None or not self._stages.is_open or not self._stages.byte_count:
                return None
            loan.vacate = vacate
            copy = self.take(0, self._lent)
            if copy is None:
                loan.vacate = None
            return copy

    def end_loan(self, vacate: Callable[[], None]) -> None:
        """Returns the stage that was borrowed with this function, if there is one. It may be called again."""
        with self._stages.lock:
            if self._stages.loan.vacate != vacate:
                return
            self.undo_take(self._lent)
            self._stages.loan.vacate = None

    def close(self) -> None:
        """Frees the pinned memory. No copy may be under way."""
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
                "'%s': %s does not lock the pages of shared memory: pushes are copied twice, by way of pinned memory",
                self._stages.model,
                self._device.type,
            )
        if stage not in self._pinned:
            self._pinned[stage] = pinned_bytes(self._device, mapping.stages.stage_bytes)
        return self._pinned[stage]
