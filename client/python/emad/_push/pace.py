"""What snapshots cost the training: the warning about slow steps, and the choice behind every="auto".

Pure: times come in as arguments, in seconds.
"""

from __future__ import annotations

import math
from collections.abc import Sequence
from typing import NamedTuple

_SHARE_MAX = 0.05  # of the time, that snapshots may cost
_SHARE_AIM = 0.04  # a little less, so that noise does not bring the warning back
_SECONDS_MIN = 0.0005  # a snapshot of a toy model costs less, and nobody minds that, however short the step is
_MARGIN = 1.25  # of the time between snapshots, over what the copy and the daemon need for one

# A window ends when it has both. The warning takes several slow ones in a row, so that one checkpoint or one pause does not bring it.
_WINDOW_SECONDS, _WINDOW_SNAPSHOTS, _SLOW_WINDOWS = 1.0, 10, 3

_LOST_SECONDS_MIN = 30.0  # less is not worth a warning, however large a part of a short script it is

TRIAL_UPDATES = 24
"""every="auto" is chosen with this update of a process."""
_WARMUP_UPDATES = 4  # the first ones allocate and pin memory
_OUTLIERS = 2  # of the others, so many of the longest do not count: compilation, a checkpoint
EVERY_MAX = 16
_ERROR_MAX = 0.01
_ROUND = (2, 4, 5, 10)  # divisors of 100, so that the steps at which people save and evaluate have snapshots


class Cost(NamedTuple):
    """Time that the training has lost to snapshots."""

    queue: float = 0.0
    """Waiting for earlier snapshots to be copied or averaged. It vanishes if they are far enough apart."""
    copy: float = 0.0
    """Waiting for a copy before the weights may change, or for room in its stream's queue. Each snapshot costs it, however rare they are."""
    work: float = 0.0
    """Computing in update() itself. Each snapshot costs that, too."""

    def plus(self, other: Cost) -> Cost:
        return Cost(self.queue + other.queue, self.copy + other.copy, self.work + other.work)

    def over(self, count: int) -> Cost:
        return Cost(self.queue / count, self.copy / count, self.work / count)


class Slowness(NamedTuple):
    """A measurement of snapshots that cost too much."""

    step_seconds: float
    """Of a step by itself."""
    cost: Cost
    """Of one snapshot."""
    share: float
    """Of the time, that snapshots cost."""
    every: int
    """The value that would end it."""


def judge(step_seconds: float, cost: Cost, every: int) -> Slowness | None:
    """None if a snapshot of this cost at every so many steps is cheap enough."""
    lost = sum(cost)
    step_seconds = max(step_seconds, lost / 1000, 1e-9)  # a loop of nothing but update() has no step to speak of
    share = lost / (every * step_seconds + lost)
    if share <= _SHARE_MAX or lost < _SECONDS_MIN:
        return None
    for_queue = _MARGIN * (every + cost.queue / step_seconds) if cost.queue else 0.0
    for_rest = (cost.copy + cost.work) / (_SHARE_AIM * step_seconds)
    return Slowness(step_seconds, cost, share, max(every + 1, math.ceil(for_queue), math.ceil(for_rest)))


class Pace:
    """Watches a training for steps that snapshots slow down."""

    def __init__(self) -> None:
        self._slow_windows = -1  # the first window does not count
        self._lost = 0.0  # in all slow windows
        self._open(None)

    def _open(self, now: float | None) -> None:
        self._began, self._snapshots = now, 0
        self._costs: list[Cost] = []  # of each update in the window

    def add(self, now: float, cost: Cost, is_snapshot: bool, every: int) -> Slowness | None:
        """Counts an update that has ended now. cost: since the update before. Returns a finding once it has lasted."""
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
    """The first updates of a run with every="auto", each of which takes a snapshot."""

    def __init__(self) -> None:
        self._updates: list[tuple[float, Cost]] = []

    def add(self, now: float, cost: Cost) -> bool:
        """Counts an update that has ended now. Returns whether the trial is over."""
        self._updates.append((now, cost))
        return len(self._updates) >= TRIAL_UPDATES

    def finding(self) -> Slowness | None:
        """None if the copy and the daemon keep up. What update() itself computes is no reason to leave out updates."""
        counted = list(zip(self._updates[_WARMUP_UPDATES - 1 :], self._updates[_WARMUP_UPDATES:]))
        step = _typical([now - before - cost.queue - cost.copy for (before, _), (now, cost) in counted])
        costs = [cost for _, (_, cost) in counted]
        return judge(step, Cost(_typical([cost.queue for cost in costs]), _typical([cost.copy for cost in costs])), 1)


def _typical(seconds: Sequence[float]) -> float:
    """The mean without outliers. A median would miss a daemon that holds up every third step."""
    kept = sorted(seconds)[:-_OUTLIERS]
    return sum(kept) / len(kept) if kept else 0.0


def error_of(every: int, decay: float) -> float:
    """By about which part of its distance from the raw weights the EMA moves, if only one update in `every` takes a snapshot."""
    return (every - 1) * (1 - decay) / 2


def every_limit(decay: float) -> int:
    """The largest value of every="auto". decay: the lowest of all profiles."""
    return max(every for every in range(1, EVERY_MAX + 1) if error_of(every, decay) < _ERROR_MAX - 1e-12)


def choose_every(needed: int, decay: float) -> int:
    """The value of every="auto". needed: what would end the waiting on all ranks. decay: as for every_limit()."""
    limit = every_limit(decay)
    if needed <= 1:
        return 1
    return next((every for every in _ROUND if needed <= every <= limit), min(needed, limit))
