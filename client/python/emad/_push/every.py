"""Chooses how often the weights are copied with every="auto", and warns once if the copies slow training down."""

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

# To find a schedule's final decay, evaluate it at this update number, by which any warm-up is assumed to be over.
_LATE_UPDATE = 100_000
# An EMA that was read after at least 12 of the last 16 updates is assumed to be a teacher, as in self-distillation.
_RECENT_UPDATES, _TEACHER_READS = 16, 12

_log = logging.getLogger("emad")


class Every:
    """The interval between copies of the weights (the option `every`), and the measurements that choose it."""

    def __init__(self, given: int | None):
        """`given` is the user's interval, or None for "auto"."""
        self.chosen = given
        """The interval, or None until "auto" has chosen one. It is saved with the EMA's state."""
        self._is_given = given is not None
        self._trial = Trial()
        self._pace, self._pace_warning = Pace(), Once()
        self._reads = deque([False], _RECENT_UPDATES)  # For each recent update, whether the EMA was read after it.
        self._limited_for: object = None  # The inputs of the last limit() call, to skip it while they are unchanged.

    @property
    def value(self) -> int:
        return self.chosen or 1

    @property
    def is_auto(self) -> bool:
        return not self._is_given

    @property
    def is_teacher(self) -> bool:
        """Whether the EMA is read after nearly every update, as a teacher model is. It then needs every update."""
        return sum(self._reads) >= _TEACHER_READS

    def on_update(self) -> None:
        self._reads.append(False)

    def on_read(self) -> None:
        self._reads[-1] = True

    def lower(self, most: int) -> None:
        """Lowers the interval that "auto" has chosen to at most `most`. An interval that the user has given is kept."""
        if self.is_auto and self.value > most:
            self.chosen = most

    def limit(self, schedule: str, decay: Callable[[], float]) -> None:
        """Lowers the interval that "auto" has chosen, if it is so long that the EMA would be inaccurate.

        The lower the decay, the shorter the interval must be, so an interval restored from a checkpoint may be too long
        for the current schedule. `decay` is a function that returns the lowest decay of all profiles.
        """
        conditions = self.value, schedule, torch.are_deterministic_algorithms_enabled()
        if conditions != self._limited_for:
            self._limited_for = conditions
            self.lower(every_limit(decay()))

    def load(self, chosen: int | None) -> None:
        """Takes the interval from a loaded state, for an exact resume. An interval that the user has given is kept."""
        if not self._is_given:
            self.chosen, self._trial = chosen, Trial()

    def choose(self, name: str, cost: Cost, decay: Callable[[], float], agree: Callable[[int], int]) -> None:
        """Records the cost of one of the first updates, and chooses the interval after the last of them.

        Call it in each update while `chosen` is None, on all ranks. `decay` returns the lowest decay of all profiles.
        `agree` takes this rank's proposal, and returns the interval for all ranks.
        """
        if not self._trial.add(time.monotonic(), cost):
            return
        found = None if self.is_teacher else self._trial.finding()
        try:
            self.chosen = agree(1 if found is None else choose_every(found.every, decay()))
        # If the ranks cannot agree, fall back to every=1. This rank then copies at every step, which includes the steps
        # at which the other ranks copy, whatever interval they use.
        except (
            Error,
            RuntimeError,
        ) as error:
            self.chosen = 1
            _log.warning(
                "'%s': using every=1 (an EMA update at each step), because the ranks could not agree on an interval: "
                "%s",
                name,
                error,
            )
        if self.chosen > 1:
            why = "copying the weights at every update slows another rank down" if found is None else _measured(found)
            _log.warning(
                "'%s': using every=%d from now on, so the EMA is updated less often, because %s. Pass every=1 to "
                "average every step.",
                name,
                self.chosen,
                why,
            )

    def watch(self, name: str, cost: Cost, is_snapshot: bool) -> None:
        """Records the cost of an update after the interval is chosen, and warns once if training is slowed down."""
        if self._pace_warning.is_reported:
            return
        if (found := self._pace.add(time.monotonic(), cost, is_snapshot, self.value)) is not None:
            self._pace_warning.warn(
                f"'{name}' slows the training down: {_measured(found)}. Pass every={found.every} to update the EMA "
                f"less often (currently every={self.value}).",
                PerformanceWarning,
            )


class Stopwatch:
    """A context manager that measures how much training time update() and fence() take on the CPU."""

    def __init__(self) -> None:
        self._seconds = self._work_seconds = 0.0
        self._began = (0.0, 0.0)

    def __enter__(self) -> None:
        self._began = time.monotonic(), time.thread_time()

    def __exit__(self, *_: object) -> None:
        self._work_seconds += time.thread_time() - self._began[1]
        self._seconds += time.monotonic() - self._began[0]

    def take_cost(self) -> Cost:
        """Returns the time that was measured since the last call."""
        cost = Cost(max(0.0, self._seconds - self._work_seconds), 0.0, self._work_seconds)
        self._seconds = self._work_seconds = 0.0
        return cost


def auto_decay(profiles: Iterable[str]) -> float:
    """Returns the lowest decay of these profiles ("name=schedule;rule"). It limits the interval for every="auto".

    Returns 0 if the weights must be copied at every update.
    """
    if torch.are_deterministic_algorithms_enabled():
        return 0.0
    library, decays = _library.load(), []
    for profile in profiles:
        schedule = _library.text(profile.partition("=")[2].partition(";")[0], "schedule")
        rhythm, rest, decay = ctypes.c_uint64(), ctypes.c_uint64(), ctypes.c_double()
        # Two kinds of schedule need every=1: precision=model, which promises bit-identical results to an in-process
        # EMA, and one that averages only at particular steps (rhythm > 1).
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
    return f"EMA updates take {found.share:.0%} of the time ({listed}; a step takes {found.step_seconds * 1e3:.1f} ms)"
