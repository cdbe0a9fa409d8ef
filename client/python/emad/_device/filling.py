"""Filling: what the library's thread does for a push from an accelerator. It waits until the device has filled the stage."""

from __future__ import annotations

import time
from typing import NamedTuple

import torch

from .._base import abi as _abi
from .._base.closing import called_by_library
from .._errors import ChangedError
from .accelerator import select, spare_recordings
from .host_memory import HostCopy
from .model import Snapshot

_POLL_SECONDS = (0.0002, 0.002)  # PyTorch's own wait for an event keeps a processor busy


class Push(NamedTuple):
    """A push that is under way."""

    step: int
    copy: HostCopy
    snapshot: Snapshot


class Filling:
    """What the library's thread knows of a trainer's pushes. It does not refer to the trainer, which would never be collected then."""

    def __init__(self, device: torch.device):
        self.pushes: dict[int, Push] = {}
        """Pushes that the thread has not come to, by their numbers: 1, 2, ..."""
        self.ended = 0
        """The number of the latest push of which the daemon has been told, or that has failed."""
        self.fence_seconds = 0.0
        """How long the device has waited for copies before it changed the weights, in all."""
        self.next_seconds = 0.0
        """How long it has waited for copies before it took the next snapshot, in all."""
        self.failure: Exception | None = None
        """Why a snapshot was left out; of several the latest."""
        self.is_given_up = False
        self.callback = _abi.FILLED(called_by_library(self._fill))
        self._device: torch.device | None = device  # None: the thread has selected it already
        self.latest: Push | None = None
        """The push that the thread has come to last, kept because the library reads its memory."""

    def _fill(self, number: int) -> int:
        """Called once for each push, in their order. Returns 0 when its stage is filled."""
        try:
            self.ended = number - 1
            push = self.latest = self.pushes.pop(number)
            if self._device is not None:
                select(self._device)
                spare_recordings(self._device)
                self._device = None
            self._wait(push.snapshot)
            if self.is_given_up:
                return 1
            is_whole = push.snapshot.is_whole()
            push.snapshot.release()
            if not is_whole:
                raise ChangedError(
                    f"the weights of step {push.step} were changed before they had been copied, so they are left out: call "
                    "fence() before changing weights, or allow a larger device_buffer"
                )
            push.copy.finish()
            return 0
        except Exception as error:  # noqa: BLE001  # the training thread hears of it
            self.failure = error
            return 1

    def _wait(self, snapshot: Snapshot) -> None:
        """Waits for the end of the copy. Each look is also a sample of whether the training waits for it."""
        seconds, longest = _POLL_SECONDS
        before = time.monotonic()
        while not self.is_given_up:
            is_at_fence, is_at_next = (
                any(event.query() for event in events) for events in (snapshot.at_fence, snapshot.at_next)
            )
            if snapshot.has_ended():
                return
            now = time.monotonic()
            if is_at_fence:
                self.fence_seconds += now - before
            elif is_at_next:
                self.next_seconds += now - before
            before = now
            time.sleep(seconds)
            seconds = min(seconds * 1.5, longest)
