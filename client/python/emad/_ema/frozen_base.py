"""Chooses the frozen weights that a GPU need not copy to the CPU again.

Only the host could notice a write through .data in time, by waiting for the GPU in every step. So this needs the
promise of non_blocking=True, and like WriteCheck it tests that promise in the first updates.
"""

from __future__ import annotations

from collections.abc import Sequence
from typing import Any

from .._models.samples import checksums
from .._push.frozen import Frozen

_CHECKED_UPDATES = 3


class FrozenBase:
    def __init__(self) -> None:
        self._checks_left = _CHECKED_UPDATES
        self._last: tuple[dict[int, int], list[int]] = {}, []  # The versions and checksums at the last check.
        self._is_written = False

    def versions(self, frozen: Frozen, tensors: Sequence[Any]) -> dict[int, int]:
        """As Frozen.versions(), but empty unless the weights have been seen to stay as they are between updates."""
        versions = {} if self._is_written else frozen.versions(tensors)
        if not (versions and self._checks_left):
            return versions
        (before, sums), self._last = self._last, (versions, checksums([tensors[i] for i in versions]).tolist())
        if before == versions:
            self._checks_left -= 1
            self._is_written = sums != self._last[1]
        return {}
