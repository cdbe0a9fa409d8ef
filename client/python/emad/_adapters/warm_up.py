"""Says that an EMA has hardly averaged, because the script has left `tau` at its default."""

from __future__ import annotations

import logging
import math
import sys
import weakref

from .._base.closing import program_ends
from .._warn import UsageWarning, warn

_log = logging.getLogger("emad")


class Default(float):
    """The default of an argument, which can be told from the same number in a script."""

    def __repr__(self) -> str:
        return f"{self:g}"


DECAY, TAU = Default(0.9999), Default(2000)


class WarmUpCheck:
    """Speaks once: when the EMA is saved or scored, or else when it is closed or collected, or the program ends."""

    def __init__(self, ema: object, name: str, decay: float, tau: float, *, has_decay: bool) -> None:
        """has_decay: the script has chosen the decay, so it expects that length."""
        self._name, self._decay, self._tau, self._has_decay = name, decay, tau, has_decay
        self.updates = 0
        """The count after the latest update. It stays 0 in a script that only reads the EMA."""
        self._finalizer = weakref.finalize(ema, self._check)

    def on_result(self) -> None:
        """The script has saved or scored the EMA. A notebook never comes to an end, so it must learn of it now."""
        if self._has_decay and self._finalizer.alive and self._is_too_short():
            self.cancel()
            self._report()

    def finish(self) -> None:
        """The run has ended."""
        self._finalizer()

    def cancel(self) -> None:
        """The run continues elsewhere."""
        self._finalizer.detach()

    def _check(self) -> None:
        # A run that an exception has cut short says nothing about the length that was planned.
        if sys.exc_info()[0] is not None or (program_ends() and hasattr(sys, "last_value") and not hasattr(sys, "ps1")):
            return
        if self._is_too_short():
            self._report()

    def _lengths(self) -> tuple[float, float]:
        """Over how many updates the EMA is to average, and over how many it does by now."""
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
                f"after {self.updates:,} updates the EMA of '{self._name}' averages over about {reached:,.0f} of them, not the "
                f"{length:,.0f} that decay={self._decay!r} stands for, because the default warm-up is too long for this run. "
                f"Pass tau={_fitting_tau(length, self.updates)} for a run of this length, or "
                f"schedule='constant:decay={self._decay!r}' for no warm-up. If the run is much longer, "
                f"tau={self._tau!r} keeps the warm-up without this warning",
                UsageWarning,
            )


def _fitting_tau(length: float, updates: int) -> int:
    """The tau with which the EMA ends at nine tenths of its length. It stays below half the run, or it would keep the untrained weights."""
    return round(float(f"{updates / math.log(min(10 * length, updates / 2)):.2g}"))
