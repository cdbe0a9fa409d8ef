"""Finds out whether frozen weights have changed, so that an update need not copy and average them again.

PyTorch does not count a write through .data, so by default every update reads these weights: on a CPU libemad compares
them with their last copy, and a GPU sums them while the host waits. non_blocking=True promises that there is no such
write, and like WriteCheck this tests the promise only in the first updates.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Sequence
from typing import Any

import torch

from .._models.samples import checksums

_CHECKED_UPDATES = 3
_CHANGES_MAX = 16  # Weights that change in so many of the first updates are trained in some way.


class FrozenBase:
    def __init__(self) -> None:
        self._checks_left, self._changes_left = _CHECKED_UPDATES, _CHANGES_MAX
        self._last: tuple[dict[int, int], list[int]] = {}, []  # The versions and checksums at the last check.
        self._promised: Collection[int] = ()  # The indices of the weights that the last update took on trust.
        self._doubts = 0  # Counts the times when the weights may have changed although their versions have not.

    def check_trained(self, parameter_at: Callable[[int], Any]) -> None:
        """Must precede each optimizer step and each update.

        An optimizer may write through .data, so a weight that is frozen again may have its old version but new values.
        """
        parameters = (one for one in map(parameter_at, self._promised) if one is not None)
        self._doubts += any(one.requires_grad or one.grad is not None for one in parameters)

    def cpu_versions(self, versions: dict[int, int], is_promised: bool) -> dict[int, int]:
        """Takes Frozen.versions(). libemad compares each weight whose number is new."""
        if versions and (self._checks_left or not is_promised):
            self._checks_left, self._doubts = max(self._checks_left - 1, 0), self._doubts + 1
        return self._on_trust(versions)

    def device_versions(self, versions: dict[int, int], tensors: Sequence[Any], is_promised: bool) -> dict[int, int]:
        """Takes Frozen.versions(). The result is empty until the weights have been seen to stay as they are."""
        if not self._changes_left:
            return {}
        if not versions or (is_promised and not self._checks_left):
            return self._on_trust(versions)
        try:
            sums = checksums([tensors[index] for index in versions]).tolist()
        except torch.cuda.OutOfMemoryError:  # Other devices raise the same class. A copy needs no memory.
            return {}
        if not self._checks_left:
            return {index: hash((version, total)) | 1 for (index, version), total in zip(versions.items(), sums)}
        (before, sums_before), self._last = self._last, (versions, sums)
        if before != versions:
            self._changes_left -= 1
        elif sums_before != sums:
            self._changes_left = 0
        else:
            self._checks_left -= 1
        return {}

    def _on_trust(self, versions: dict[int, int]) -> dict[int, int]:
        self._promised = versions.keys()
        return {index: hash((version, self._doubts)) | 1 for index, version in versions.items()}
