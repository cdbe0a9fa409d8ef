"""Reports updates that were not averaged: a warning when the daemon starts refusing them, and the total at the end."""

from __future__ import annotations

import ctypes
import logging
import operator
from collections.abc import Callable, Mapping
from ctypes import byref, c_uint64, c_void_p
from typing import Any, NamedTuple

from .._warn import DaemonWarning, warn

# Warn again only after this many updates without a refusal. Otherwise a diverged run would warn at every step.
_QUIET_UPDATES = 100
_REFUSED = "an update was refused by the daemon"

_log = logging.getLogger("emad")


class Counts(NamedTuple):
    """The numbers of updates that were not averaged, or only in part."""

    refused: int = 0
    lost: int = 0
    partial: int = 0
    """The number of updates that were averaged without some tensors, because of nonfinite=skip-tensor."""

    @property
    def guarded(self) -> int:
        """The number of updates that a guard has refused in whole or in part."""
        return self.refused + self.partial


def counts_of(library: ctypes.CDLL, trainer: c_void_p, timeout_ms: int = 0) -> Counts:
    """Returns one trainer's counts of missed updates, waiting up to `timeout_ms` for its latest pushes."""
    refused, lost, partial = c_uint64(), c_uint64(), c_uint64()
    library.emad_trainer_missed(trainer, timeout_ms, byref(refused), byref(lost))
    library.emad_trainer_partial(trainer, byref(partial))
    return Counts(refused.value, lost.value, partial.value)


class Missed:
    """Counts the updates of one EMA that were not averaged.

    A "trainer" is an emad.Trainer, the object that pushes weights to the daemon. An EMA may use several, one after
    another, and each has its own counts.
    """

    def __init__(self, name: str) -> None:
        self.name = name
        self._total = Counts()  # The sum over all closed trainers.
        # The number of updates that were skipped because the daemon lagged, summed over all closed emad.Trainers.
        self._skipped = 0
        self._refused = 0  # The current trainer's refusal count at the last check.
        self._quiet = _QUIET_UPDATES  # The number of updates since the last refusal.

    def warn_refused(self, refused: int, cause: Callable[[], str]) -> None:
        """Warns if the daemon has begun to refuse updates. Call it after each update.

        `refused` is the number of the current emad.Trainer's updates that were refused in whole or in part so far.
        """
        if refused <= self._refused:
            self._quiet += 1
            return
        is_news = self.is_news(refused)
        self.mark_reported(refused)
        if is_news:
            self.warn(f"{cause() or _REFUSED}; training continues, and logs at its end how many updates were affected")

    def is_news(self, refused: int) -> bool:
        return refused > self._refused and self._quiet >= _QUIET_UPDATES

    def warn(self, cause: str) -> None:
        warn(f"'{self.name}': {cause or _REFUSED}", DaemonWarning)

    def mark_reported(self, refused: int) -> None:
        """Records that the first `refused` refusals need no further warning."""
        self._refused, self._quiet = refused, 0

    def add(self, counts: Counts, skipped: int = 0) -> None:
        """Adds `counts` and `skipped` to the totals that log_total() reports, e.g. when an emad.Trainer closes."""
        self._total = Counts(*map(operator.add, self._total, counts))
        self._skipped += skipped
        self._refused = 0

    def log_total(self) -> None:
        """Logs how many updates were not averaged.

        warnings.warn() is avoided, because a filter that turns warnings into errors would interrupt close().
        """
        total, skipped = self._total, self._skipped
        self._total, self._skipped = Counts(), 0
        if skipped:
            _log.warning(
                "'%s': %d of its updates were skipped because the daemon lagged behind training. Update less often "
                "(every=), give the daemon more CPU, or have readers close their views sooner",
                self.name,
                skipped,
            )
        if total.partial:
            _log.warning(
                "'%s': %d of its updates skipped tensors that were not finite (NaN or infinity). Check whether "
                "training has diverged",
                self.name,
                total.partial,
            )
        if total.refused or total.lost:
            text = (
                "'%s': %d of its updates were not averaged (%d refused, %d lost); the earlier warnings or the "
                "daemon's log say why"
            )
            _log.warning(text, self.name, total.refused + total.lost, total.refused, total.lost)


def warn_missed(shown: Mapping[str, Any]) -> None:
    """Warns a reader of the EMA if the last training steps are missing from it. `shown` is from Client.show()."""
    step, reached = shown["step"] or 0, shown.get("missed_step") or 0
    if reached > step:
        warn(
            f"the last updates of '{shown['model']}' were not averaged: the EMA is at step {step}, and training "
            f"reached step {reached} ({shown['refused']} refused, {shown['lost']} lost). See the training job's "
            "warnings for the cause",
            DaemonWarning,
        )
    if shown.get("nonfinite"):
        warn(
            f"the last update of '{shown['model']}' had NaN or infinity in parameters. Unless nonfinite=apply was set, "
            "their EMA is that of an earlier step. The warnings in the training log name them",
            DaemonWarning,
        )
