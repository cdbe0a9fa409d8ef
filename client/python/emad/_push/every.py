"""How often an EMA takes a snapshot: chooses every="auto", and warns once if snapshots slow the training down."""

from __future__ import annotations

import ctypes
import logging
import time
from collections import deque
from collections.abc import Callable, Iterable

import torch

from .. import _library
from .._errors import Error
from .._warn import Once, PerformanceWarning
from .pace import Cost, Pace, Slowness, Trial, choose_every, every_limit

_LATE_UPDATE = 100_000  # the decay at this update stands for a schedule's, because warm-ups are over by then
_RECENT_UPDATES, _TEACHER_READS = 16, 12  # an EMA that was read after 12 of the last 16 updates is a teacher

_log = logging.getLogger("emad")


class Every:
    """The value of every=, and the measurements that decide it."""

    def __init__(self, given: int | None):
        """given: None for "auto"."""
        self.chosen = given
        """None while "auto" is still open. It belongs in the EMA's state."""
        self._is_given = given is not None
        self._trial = Trial()
        self._pace, self._pace_warning = Pace(), Once()
        self._reads = deque([False], _RECENT_UPDATES)  # whether the EMA was read after each of the last updates
        self._limited_for: object = None  # the conditions of the last limit()

    @property
    def value(self) -> int:
        return self.chosen or 1

    @property
    def is_auto(self) -> bool:
        return not self._is_given

    @property
    def is_teacher(self) -> bool:
        """Whether the EMA is read after nearly every update, so that it must not stand still for several."""
        return sum(self._reads) >= _TEACHER_READS

    def on_update(self) -> None:
        self._reads.append(False)

    def on_read(self) -> None:
        self._reads[-1] = True

    def lower(self, most: int) -> None:
        """Lowers what "auto" has chosen. A value that the user has given stays."""
        if self.is_auto and self.value > most:
            self.chosen = most

    def limit(self, schedule: str, decay: Callable[[], float]) -> None:
        """Keeps "auto" within this job's limits, which a load or another schedule may break. decay: as for choose()."""
        conditions = self.value, schedule, torch.are_deterministic_algorithms_enabled()
        if conditions != self._limited_for:
            self._limited_for = conditions
            self.lower(every_limit(decay()))

    def load(self, chosen: int | None) -> None:
        """Takes the choice of a loaded state, so that the run resumes exactly. A value that the user has given stays."""
        if not self._is_given:
            self.chosen, self._trial = chosen, Trial()

    def choose(self, name: str, cost: Cost, decay: Callable[[], float], agree: Callable[[int], int]) -> None:
        """Counts an update of the trial, and chooses with the last one. Call it in each update while `chosen` is None, on all ranks.

        decay: returns that of auto_decay(). agree: returns the value for all ranks, given this rank's proposal.
        """
        if not self._trial.add(time.monotonic(), cost):
            return
        found = None if self.is_teacher else self._trial.finding()
        try:
            self.chosen = agree(1 if found is None else choose_every(found.every, decay()))
        except (
            Error,
            RuntimeError,
        ) as error:  # training continues, and 1 includes the steps at which other ranks take snapshots
            self.chosen = 1
            _log.warning("'%s': using every=1, because the ranks could not agree on a value: %s", name, error)
        if self.chosen > 1:
            why = "pushes do not keep up on another rank" if found is None else _measured(found)
            _log.warning(
                "'%s': using every=%d from now on: %s. Pass every=1 to push at each update.", name, self.chosen, why
            )

    def watch(self, name: str, cost: Cost, is_snapshot: bool) -> None:
        """Counts an update once the value is chosen. cost: since the update before."""
        if self._pace_warning.is_reported:
            return
        if (found := self._pace.add(time.monotonic(), cost, is_snapshot, self.value)) is not None:
            self._pace_warning.warn(
                f"'{name}' slows the training down: {_measured(found)}. Pass every={found.every} to end that; it is {self.value} now.",
                PerformanceWarning,
            )


class Stopwatch:
    """What update() and the fence cost a training on the CPU, as a context manager around them."""

    def __init__(self) -> None:
        self._seconds = self._work_seconds = 0.0
        self._began = (0.0, 0.0)

    def __enter__(self) -> None:
        self._began = time.monotonic(), time.thread_time()

    def __exit__(self, *_: object) -> None:
        self._work_seconds += time.thread_time() - self._began[1]
        self._seconds += time.monotonic() - self._began[0]

    def take_cost(self) -> Cost:
        """Since the last call."""
        cost = Cost(max(0.0, self._seconds - self._work_seconds), 0.0, self._work_seconds)
        self._seconds = self._work_seconds = 0.0
        return cost


def auto_decay(profiles: Iterable[str]) -> float:
    """The decay that limits every="auto": the lowest of these profiles ("name=schedule;rule"). 0 if each update needs a snapshot."""
    if torch.are_deterministic_algorithms_enabled():
        return 0.0
    library, decays = _library.load(), []
    for profile in profiles:
        schedule = _library.text(profile.partition("=")[2].partition(";")[0], "schedule")
        rhythm, rest, decay = ctypes.c_uint64(), ctypes.c_uint64(), ctypes.c_double()
        # precision=model promises the bits of an EMA in the process, and a schedule that skips updates needs particular ones.
        if b"precision=model" in schedule.replace(b" ", b""):
            return 0.0
        if library.emad_schedule_rhythm(schedule, ctypes.byref(rhythm), ctypes.byref(rest)) != 0 or rhythm.value > 1:
            return 0.0
        _library.check(library.emad_profile_decay(_library.text(profile, "profile"), _LATE_UPDATE, ctypes.byref(decay)))
        decays.append(decay.value)
    return min(decays, default=0.0)


def _measured(found: Slowness) -> str:
    parts = (
        (found.cost.queue, "waiting for the daemon and earlier copies"),
        (found.cost.copy, "waiting for the copy before the optimizer step"),
        (found.cost.work, "in update()"),
    )
    listed = ", ".join(f"{seconds * 1e3:.1f} ms {what}" for seconds, what in parts if seconds >= 5e-5)
    return f"a step takes {found.step_seconds * 1e3:.1f} ms, and a push adds {listed} ({found.share:.0%} of the time)"
