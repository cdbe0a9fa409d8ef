"""Warns if ModelEMA's default `tau` makes the warm-up so long that the EMA has hardly averaged anything."""

from __future__ import annotations

import logging
import math
import sys
import weakref

from .._base.closing import program_ends
from .._warn import UsageWarning, warn

_log = logging.getLogger("emad")


class Default(float):
    """A float that marks an argument's default, to distinguish it from the same value passed explicitly."""

    def __repr__(self) -> str:
        return f"{self:g}"


DECAY, TAU = Default(0.9999), Default(2000)


class WarmUpCheck:
    """Warns at most once if the warm-up is too long: at save() or score(), or else at close() or program exit."""

    def __init__(self, ema: object, name: str, decay: float, tau: float, *, has_decay: bool) -> None:
        """`has_decay` is whether the script passed `decay`, and so expects an average over 1 / (1 - decay) updates."""
        self._name, self._decay, self._tau, self._has_decay = name, decay, tau, has_decay
        self.updates = 0
        """The update count after the latest update(). It stays 0 in a script that only reads the EMA."""
        self._finalizer = weakref.finalize(ema, self._check)

    def on_result(self) -> None:
        """Called after save() or score(). Warns if the EMA spans far fewer updates than an explicit `decay` implies.

        The warning is not deferred to program exit, because a notebook may never exit.
        """
        warns_now = self._has_decay and self._finalizer.alive and self._is_too_short()
        if warns_now:
            self.cancel()
            self._report()

    def finish(self) -> None:
        """Runs the check now, because the EMA is being closed."""
        self._finalizer()

    def cancel(self) -> None:
        self._finalizer.detach()

    def _check(self) -> None:
        # Do not warn after a crash. The run was cut short, so `tau` may well suit its intended length.
        has_crashed = sys.exc_info()[0] is not None or (
            program_ends() and hasattr(sys, "last_value") and not hasattr(sys, "ps1")
        )
        if has_crashed:
            return
        if self._is_too_short():
            self._report()

    def _lengths(self) -> tuple[float, float]:
        """Returns the averaging length, 1 / (1 - decay), for the final decay and for the current warm-up decay."""
        return 1 / (1 - self._decay), 1 / (1 - self._decay * (1 - math.exp(-self.updates / self._tau)))

    def _is_too_short(self) -> bool:
        length, reached = self._lengths()
        return reached < min(length, self.updates) / 10

    def _report(self) -> None:
        length, reached = self._lengths()
        if not self._has_decay:
            _log.warning(
                "'%s': After %d updates the EMA averages over only about %.0f of them, because the default warm-up is "
                "made for runs of 20,000 updates or more. Pass tau=%d for a run of this length",
                self._name, self.updates, reached, _fitting_tau(length, self.updates),
            )  # fmt: skip
        else:
            warn(
                f"after {self.updates:,} updates the EMA of '{self._name}' averages over about {reached:,.0f} of "
                f"them, not the {length:,.0f} that your decay implies, because the default warm-up is not over yet. "
                f"Pass tau={_fitting_tau(length, self.updates)} to shorten the warm-up. If the run will be much "
                f"longer, pass tau={self._tau!r} to silence this warning",
                UsageWarning,
            )


def _fitting_tau(length: float, updates: int) -> int:
    """Returns a `tau` for which the warm-up is nearly over after `updates` updates.

    By then the EMA averages over about 90% of `length` updates, where `length` is 1 / (1 - decay). In a short run it
    averages over fewer, and never more than half the run, because a longer average would still contain the untrained
    weights.
    """
    return round(float(f"{updates / math.log(min(10 * length, updates / 2)):.2g}"))
