"""Estimates how much copying the weights slows training down, for the slowness warning and for every="auto".

A "snapshot" is one copy of the weights. The code reads no clock: all times are arguments, in seconds.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

_SHARE_MAX = 0.05  # Snapshots may take at most this fraction of the training time.
_SHARE_AIM = 0.04  # A suggested `every` aims for this lower fraction, so that noise does not trigger the warning again.
_SECONDS_MIN = 0.0005  # Snapshots faster than this, as in toy models, never count as slow.
_MARGIN = 1.25  # The time between snapshots should exceed the time to copy and average one by this factor.

# A measurement window ends when it has both this duration and this many snapshots. The warning needs several slow
# windows in a row, so that one checkpoint or pause does not trigger it.
_WINDOW_SECONDS, _WINDOW_SNAPSHOTS, _SLOW_WINDOWS = 1.0, 10, 3

_LOST_SECONDS_MIN = 30.0  # Warn only after this much time is lost in total, so that short scripts stay quiet.

TRIAL_UPDATES = 24
"""The number of updates that are measured before every="auto" is chosen."""
_WARMUP_UPDATES = 4  # The first updates are not measured, because they allocate and pin memory.
_OUTLIERS = 2  # This many of the longest times are ignored, as they may include compilation or a checkpoint.
EVERY_MAX = 16
_ERROR_MAX = 0.01
# Prefer divisors of 100, so that snapshots fall on the round step numbers at which people save and evaluate.
_ROUND = (2, 4, 5, 10)


class Cost(NamedTuple):
    """The seconds that training has lost to copying the weights."""

    queue: float = 0.0
    """Time spent waiting for earlier snapshots to be copied or averaged. It is zero if they are far enough apart."""
    copy: float = 0.0
    """Time spent waiting for a copy to end, or for room in its CUDA stream's queue. Every snapshot has this cost."""
    work: float = 0.0
    """Time spent computing in update() itself. Every snapshot has this cost."""

    def plus(self, other: Cost) -> Cost:
        return Cost(self.queue + other.queue, self.copy + other.copy, self.work + other.work)

    def over(self, count: int) -> Cost:
        return Cost(self.queue / count, self.copy / count, self.work / count)


class Slowness(NamedTuple):
    """A measurement which shows that copying the weights slows training down too much."""

    step_seconds: float
    """The duration of a training step without the EMA's overhead."""
    cost: Cost
    """The cost of one snapshot."""
    share: float
    """The fraction of the training time that snapshots take."""
    every: int
    """The interval between snapshots that would make the overhead acceptable."""


def judge(step_seconds: float, cost: Cost, every: int) -> Slowness | None:
    """Returns a Slowness if a snapshot of this cost at every `every`-th step is too expensive, and otherwise None."""
    lost = sum(cost)
    # Avoid dividing by zero in a loop that does nothing but update().
    step_seconds = max(step_seconds, lost / 1000, 1e-9)
    share = lost / (every * step_seconds + lost)
    if share <= _SHARE_MAX or lost < _SECONDS_MIN:
        return None
    for_queue = _MARGIN * (every + cost.queue / step_seconds) if cost.queue else 0.0
    for_rest = (cost.copy + cost.work) / (_SHARE_AIM * step_seconds)
    return Slowness(step_seconds, cost, share, max(every + 1, math.ceil(for_queue), math.ceil(for_rest)))


class Pace:
    """Detects when copying the weights slows training down for a sustained time."""

    def __init__(self) -> None:
        self._slow_windows = -1  # The number of slow windows in a row. Starts at -1 to ignore the first window.
        self._lost = 0.0  # The seconds that were lost in all slow windows.
        self._open(None)

    def _open(self, now: float | None) -> None:
        self._began, self._snapshots = now, 0
        self._costs: list[Cost] = []  # The cost of each update in the current window.

    def add(self, now: float, cost: Cost, is_snapshot: bool, every: int) -> Slowness | None:
        """Records an update that ended at `now`. Returns a Slowness once training has been slow for long enough."""
        if self._began is None:
            self._open(now)
            return None
        self._costs.append(cost)
        self._snapshots += is_snapshot
        if now - self._began < _WINDOW_SECONDS or self._snapshots < _WINDOW_SNAPSHOTS:
            return None
        total = Cost(*map(sum, zip(*self._costs)))
        found = judge((now - self._began - sum(total)) / len(self._costs), total.over(self._snapshots), every)
        self._lost += sum(total) if found else 0.0
        self._open(now)
        self._slow_windows = self._slow_windows + 1 if found else 0
        return found if self._slow_windows >= _SLOW_WINDOWS and self._lost >= _LOST_SECONDS_MIN else None


class Trial:
    """Measures the first updates of a run with every="auto", during which the weights are copied at every update."""

    def __init__(self) -> None:
        self._updates: list[tuple[float, Cost]] = []

    def add(self, now: float, cost: Cost) -> bool:
        """Records an update that ended at `now`. Returns whether enough updates have been measured."""
        self._updates.append((now, cost))
        return len(self._updates) >= TRIAL_UPDATES

    def finding(self) -> Slowness | None:
        """Returns the measured slowdown, or None if the copies and the daemon keep up with training.

        Only the time spent waiting counts as a slowdown. The CPU time of update() itself (Cost.work) counts as part of
        the training step, so that it alone never makes every="auto" skip updates.
        """
        counted = list(zip(self._updates[_WARMUP_UPDATES - 1 :], self._updates[_WARMUP_UPDATES:]))
        step = _typical([now - before - cost.queue - cost.copy for (before, _), (now, cost) in counted])
        costs = [cost for _, (_, cost) in counted]
        return judge(step, Cost(_typical([cost.queue for cost in costs]), _typical([cost.copy for cost in costs])), 1)


def _typical(seconds: Sequence[float]) -> float:
    """Returns the mean without outliers. A median would miss a daemon that delays every third step."""
    kept = sorted(seconds)[:-_OUTLIERS]
    return sum(kept) / len(kept) if kept else 0.0


def error_of(every: int, decay: float) -> float:
    """Estimates the EMA's error from copying only every `every` steps, as a fraction of |EMA - weights|."""
    return (every - 1) * (1 - decay) / 2


def every_limit(decay: float) -> int:
    """Returns the largest interval that every="auto" may choose. `decay` is the lowest decay of all profiles."""
    return max(every for every in range(1, EVERY_MAX + 1) if error_of(every, decay) < _ERROR_MAX - 1e-12)


def choose_every(needed: int, decay: float) -> int:
    """Returns the interval for every="auto": at least `needed` and preferably round, but within every_limit()."""
    limit = every_limit(decay)
    if needed <= 1:
        return 1
    return next((every for every in _ROUND if needed <= every <= limit), min(needed, limit))
