"""Checks during the first updates whether it is safe to copy the weights in the background.

Some layers normalize their weights in forward(), and some scripts clip them. So the first updates copy the weights
synchronously, and this module checks whether anything changes them before the next optimizer step or fence(), while a
background copy could still be reading them.
"""

from __future__ import annotations

import logging
import threading
from collections.abc import Collection, Mapping
from itertools import compress

import torch

from .._device.accelerator import has_streams, is_recording
from .._models.samples import checksums
from .._push import fences

CHECKED_STEPS = 3
SWAPPED_STEPS = 10
"""The check ends after CHECKED_STEPS steps, or after the EMA was swapped into the model this many times.

A step with a swap does not count as checked, so without this limit the check would never end in a script that swaps at
every step.
"""

_log = logging.getLogger("emad")


class _Weights:
    """The version counters and checksums of the weights on one device, recorded at an update."""

    def __init__(self, device: torch.device, weights: Mapping[str, torch.Tensor]) -> None:
        self.device = device
        self._tensors = {name: tensor.detach() for name, tensor in weights.items()}
        self._marks = list(map(_mark_of, self._tensors.values()))
        self.addresses = {address for address, _ in self._marks}
        self._checksums = checksums(list(self._tensors.values()))

    def written(self) -> str | None:
        """Returns the name of a weight that was written to, or None. A write counts even if it changed no value."""
        for (name, tensor), mark in zip(self._tensors.items(), self._marks):
            if _mark_of(tensor) != mark:
                return name
        are_changed = (checksums(list(self._tensors.values())) != self._checksums).tolist()
        return next(compress(self._tensors, are_changed), None)


class WriteCheck:
    """Detects writes to one EMA's weights. Call begin() after each update, and end() before the weights may change."""

    def __init__(self) -> None:
        self._name = ""
        self._steps_left, self._swaps_left = CHECKED_STEPS, SWAPPED_STEPS
        self._thread = 0  # The thread that has called begin().
        self._is_written = False
        self._weights: list[_Weights] = []
        fences.add(self)

    @property
    def has_passed(self) -> bool:
        return self._has_ended and not self._is_written

    @property
    def is_due(self) -> bool:
        """Whether the caller should call begin() for this update."""
        return not (self._has_ended or self._weights)

    @property
    def _has_ended(self) -> bool:
        return self._is_written or 0 in (self._steps_left, self._swaps_left)

    @property
    def addresses(self) -> Collection[int]:
        """The addresses of the weights that are being watched."""
        return {address for weights in self._weights for address in weights.addresses}

    def begin(self, name: str, weights: Mapping[str, torch.Tensor]) -> None:
        """Records checksums of the weights that a background copy would read later. `name` is the EMA's name."""
        self._name, self._thread = name, threading.get_ident()
        by_device: dict[torch.device, dict[str, torch.Tensor]] = {}
        for key, tensor in weights.items():
            by_device.setdefault(tensor.device, {})[key] = tensor
        self._weights = [_Weights(*group) for group in by_device.items()]

    def end(self) -> None:
        """Checks whether the weights were written to since begin(), and counts this step as checked."""
        self._steps_left -= self._compare()

    def fence(self) -> None:
        """Checks the weights for writes just before emad itself overwrites them, as when it swaps the EMA in.

        The step does not count toward CHECKED_STEPS, because its forward pass, which might write to the weights, may
        not have run yet. Calls from a thread other than the one that called begin() are ignored: such a swap usually
        concerns another model, and it restores the weights exactly.
        """
        if threading.get_ident() == self._thread:
            self._swaps_left -= self._compare()

    def cancel(self) -> None:
        """Abandons the check of this update and releases the weights. The next begin() starts a new check."""
        self._weights = []

    def _compare(self) -> bool:
        """Checks the weights for writes, and returns whether there were any to check. This synchronizes with a GPU."""
        weights, self._weights = self._weights, []
        is_capturing = any(has_streams(one.device) and is_recording(one.device) for one in weights)
        if is_capturing or not weights:  # Synchronizing is not allowed during CUDA graph capture.
            return False
        if (written := next(filter(None, map(_Weights.written, weights)), None)) is not None:
            self._is_written = True
            text = (
                "'%s': update() now blocks until the weights are copied, because tensor '%s' changes between "
                "optimizer steps, which makes a background copy unsafe"
            )
            _log.warning(text, self._name, written)
        return True


def _mark_of(tensor: torch.Tensor) -> tuple[int, int]:
    """Returns the tensor's address and its version counter, which in-place operations increment."""
    return tensor.data_ptr(), 0 if tensor.is_inference() else tensor._version
