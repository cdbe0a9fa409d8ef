"""Measures how long the GPU is idle because update() is still launching its copies."""

from __future__ import annotations

import time
from typing import Any

from .._push.pace import Cost

# When a CUDA stream's launch queue is full, the next launch spins until there is room, so waiting for the GPU looks
# like CPU work. An update with at least this many launches may have filled the queue. Its time is therefore reported as
# waiting (Cost.copy) instead of as computing (Cost.work).
_MAY_BLOCK_COUNT = 128


class Launches:
    """Counts and times the kernel launches and copies of one update."""

    def __init__(self, training: Any) -> None:
        """`training` is the CUDA stream on which the model is trained.

        Launching costs nothing while that stream is still busy with earlier kernels, so only the time after they have
        finished is counted.
        """
        self._began, self._reached = time.monotonic(), training.record_event()
        self._count = 0
        self._is_idle = self._was_busy = False

    def add(self, count: int) -> None:
        """Records `count` launches that have just returned."""
        self._count += count
        if not self._is_idle:
            if self._was_busy:
                self._began = time.monotonic()
            self._is_idle = self._reached.query()
            self._was_busy = not self._is_idle

    def cost(self) -> Cost:
        seconds = time.monotonic() - self._began if self._reached.query() else 0.0
        return Cost(copy=seconds) if self._count >= _MAY_BLOCK_COUNT else Cost(work=seconds)
