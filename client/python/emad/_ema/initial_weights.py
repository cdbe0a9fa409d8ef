"""Logs a line at the end of a run whose decay was so high that the EMA is still largely its initial weights.

_adapters/warm_up.py checks for the opposite mistake, an EMA that is too short. That concerns only ModelEMA, whereas
this check applies to all classes and callbacks.
"""

from __future__ import annotations

import ctypes
import logging
import os
import weakref
from collections.abc import Iterator

from .. import _library
from .._base.closing import is_failing
from .record import Record

_SHARE_MAX = 0.1
_UPDATES_MIN = 20  # A shorter run is a smoke test, which no decay would fit.
_UPDATES_MAX = 1_000_000  # The check takes a few microseconds per update.
_ZERO_STARTS = ("optax", "paddle")  # These schedules start from zero instead of the model's weights.

_log = logging.getLogger("emad")


class InitialWeightsCheck:
    """Logs at most once: when the EMA is closed or garbage-collected, or when the program exits."""

    def __init__(self, ema: object) -> None:
        self._record: Record | None = None  # It stays None in a script that only reads the EMA.
        self._finalizer = weakref.finalize(ema, self._check, os.getpid())

    def on_update(self, record: Record, weight: float, *, has_loaded: bool) -> None:
        """Notes an update. Turns the check off if the schedule and the update count no longer determine the share."""
        before = self._record or record
        # Values that were loaded without a count, as timm's resume code loads them, are already an EMA.
        has_lost_count = has_loaded and record.count.updates - record.count.uncounted == 1
        if weight != 1 or has_lost_count or record.specification != before.specification:
            self.cancel()
        self._record = record

    def finish(self) -> None:
        self._finalizer()

    def cancel(self) -> None:
        self._finalizer.detach()

    def _check(self, process: int) -> None:
        # A run that has crashed was cut short, so its decay may well suit its intended length.
        if self._record is None or is_failing() or os.getpid() != process:
            return
        updates = self._record.count.updates - self._record.count.uncounted
        if not _UPDATES_MIN <= updates <= _UPDATES_MAX:
            return
        share, blends = 1.0, 0
        for update, decay in _decays(self._record.specification, updates):
            # Many schedules start by copying the weights. Early in the run, those are still nearly the initial ones.
            is_early_copy = decay == 0 and update <= updates // 10
            share, blends = (1.0, 0) if is_early_copy else (share * decay, blends + (decay < 1))
            if share <= _SHARE_MAX:
                return
        # If the schedule has not started to average yet, another decay would not help.
        if blends:
            _log.warning(
                "'%s': After %d updates, %.0f%% of the EMA is still its initial weights, because the decay is too "
                "high for a run of this length. A decay of about %g would fit this run",
                self._record.name, updates, 100 * share, _fitting_decay(blends),
            )  # fmt: skip


def _fitting_decay(blends: int) -> float:
    """Returns a round decay that averages over about a tenth of a run in which the EMA changes `blends` times."""
    return max(0.5, 1 - float(f"{10 / blends:.1g}"))


def _decays(specification: str, updates: int) -> Iterator[tuple[int, float]]:
    """Yields the number and the decay of each update that a schedule counts. A decay of 0 copies the weights."""
    schedule = _library.schedule(specification.partition(";")[0])
    kind, _, pairs = schedule.partition(":")
    if kind in _ZERO_STARTS:
        return
    # emad_profile_decay() knows only the schedule's formula, and not these two keys, which all schedules take.
    keys = dict(pair.split("=") for pair in pairs.split(",") if pair)
    begin, cadence = int(keys.get("begin", 0)), int(keys.get("cadence", 1))
    yield begin, 0.0
    decay, profile = ctypes.c_double(), f"ema={schedule}".encode()
    for call, update in enumerate(range(begin + cadence, updates + 1, cadence), 1):
        _library.check(_library.load().emad_profile_decay(profile, call, ctypes.byref(decay)))
        yield update, decay.value
