"""The callback in which libemad's background thread waits until a GPU has filled a staging buffer."""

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

# The first and the longest polling interval. Events are polled because PyTorch's Event.synchronize() busy-waits.
_POLL_SECONDS = (0.0002, 0.002)


class Push(NamedTuple):
    """A transfer of the weights to the daemon that is in flight: its step, staging buffer and GPU-to-CPU copy."""

    step: int
    copy: HostCopy
    snapshot: Snapshot


class Filling:
    """State that the training thread shares with libemad's background thread.

    It must not refer to emad's Trainer object, because that would keep the object from being garbage-collected.
    """

    def __init__(self, device: torch.device):
        self.pushes: dict[int, Push] = {}
        """Pushes that the background thread has not started yet, keyed by sequence number (1, 2, ...)."""
        self.ended = 0
        """The sequence number of the latest push that was sent to the daemon or has failed."""
        self.fence_seconds = 0.0
        """The total time that the GPU has waited for copies before it could modify the weights."""
        self.next_seconds = 0.0
        """The total time that the GPU has waited for copies before it could take the next snapshot."""
        self.failure: Exception | None = None
        """The most recent error that caused a snapshot to be dropped."""
        self.is_given_up = False
        self.callback = _abi.FILLED(called_by_library(self._fill))
        self._device: torch.device | None = device  # Set to None once the background thread has selected the device.
        self.latest: Push | None = None
        """The push that the background thread handled last. It is kept alive because libemad reads its memory."""

    def _fill(self, number: int) -> int:
        """Called by libemad once for each push, in order.

        Returns 0 once the staging buffer is filled, or 1 on failure.
        """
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
            push.snapshot.finish(push.copy.memory)
            push.snapshot.release()
            if not is_whole:
                raise ChangedError(
                    f"the weights of step {push.step} were changed before they had been copied, so this update is "
                    "lost. Before you change weights, call fence() to wait for the background copy"
                )
            push.copy.finish()
            return 0
        except Exception as error:  # noqa: BLE001  # The training thread reports the error later.
            self.failure = error
            return 1

    def _wait(self, snapshot: Snapshot) -> None:
        """Polls until the copy has finished, and adds up the time for which the training stream is blocked on it."""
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
