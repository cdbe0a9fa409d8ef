"""Finds out from a training's first updates whether its weights may be copied in the background.

Some layers normalize their weights in forward(), and some scripts clip them. So the first updates are copied at once,
and the weights are compared where a background copy would have had to end: at the next optimizer step or fence().
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping
from typing import NamedTuple

import torch

from .._device.accelerator import has_streams, is_recording
from .._push import fences

CHECKED_STEPS = 3

_INTEGERS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}

_log = logging.getLogger("emad")


class _Weight(NamedTuple):
    """A weight as it was at an update."""

    tensor: torch.Tensor
    address: int
    version: int
    checksum: torch.Tensor

    def was_written(self) -> bool:
        """A write that PyTorch has counted may have changed nothing yet, as clamp_() early in a training."""
        if self.tensor.data_ptr() != self.address or _version_of(self.tensor) != self.version:
            return True
        return not torch.equal(_checksum_of(self.tensor), self.checksum)


class WriteCheck:
    """The check of one EMA. Call begin() after each update, and fence() before the weights may change."""

    def __init__(self) -> None:
        self._name = ""
        self._steps_left = CHECKED_STEPS
        self._is_written = False
        self._weights: dict[str, _Weight] = {}
        fences.add(self)

    @property
    def has_passed(self) -> bool:
        return self._steps_left == 0 and not self._is_written

    @property
    def is_due(self) -> bool:
        """Whether this update needs begin()."""
        return self._steps_left > 0 and not self._is_written and not self._weights

    @property
    def addresses(self) -> Collection[int]:
        """Of the weights that are watched."""
        return {weight.address for weight in self._weights.values()}

    def begin(self, name: str, weights: Mapping[str, torch.Tensor]) -> None:
        """Remembers the weights that a background copy would read later. name: of the EMA."""
        self._name = name
        self._weights = {
            key: _Weight(tensor.detach(), tensor.data_ptr(), _version_of(tensor), _checksum_of(tensor))
            for key, tensor in weights.items()
        }

    def fence(self) -> None:
        """From now on the weights may change. On a GPU the host waits for the comparison."""
        weights = self._weights
        if not weights:
            return
        devices = {weight.tensor.device for weight in weights.values()}
        if any(has_streams(device) and is_recording(device) for device in devices):  # a graph cannot wait for the host
            self.cancel()
            return
        written = next((key for key, weight in weights.items() if weight.was_written()), None)
        self._is_written, self._steps_left, self._weights = written is not None, self._steps_left - 1, {}
        if written is not None:
            text = "'%s': every update copies the weights at once, because '%s' changes before the next optimizer step"
            _log.warning(text, self._name, written)

    def cancel(self) -> None:
        """Lets go of the weights. A later update is checked instead."""
        self._weights = {}


def _version_of(tensor: torch.Tensor) -> int:
    return 0 if tensor.is_inference() else int(tensor._version)


def _checksum_of(tensor: torch.Tensor) -> torch.Tensor:
    """The sum of the bits, in the widest integers that fit. It wraps around, because widening would take a copy."""
    tensor, size = tensor.detach(), tensor.element_size()
    is_aligned = (tensor.numel() * size) % 8 == 0 and (tensor.storage_offset() * size) % 8 == 0
    if is_aligned and tensor.numel() > 1 and tensor.is_contiguous():
        tensor, size = tensor.view(-1), 8
    return tensor.view(_INTEGERS[size]).sum(dtype=_INTEGERS[size])
