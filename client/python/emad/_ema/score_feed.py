"""Fetches the scores that evaluators in other processes have stored, as rows for the training framework's logger."""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Iterable, Mapping
from typing import Any

from .. import _scores
from .._connection import Connection
from .._errors import Error
from .._errors import TimeoutError as DaemonTimeoutError

STEP = "ema/step"

TIMEOUT_SECONDS = 1.0
PAUSE_SECONDS = 60.0
"""How long polling pauses after a timeout, so that a daemon that hangs does not slow down every step."""

Row = dict[str, float]


def row_of(step: int, scores: Mapping[str, float], profile: str | None = None) -> Row:
    """Returns the scores under the keys that the logger uses. `profile` is None for the main profile."""
    prefix = "ema/" if profile is None else f"ema/{profile}/"
    return {
        STEP: step,
        **{f"{STEP}_" if prefix + name == STEP else prefix + name: value for name, value in scores.items()},
    }


class ScoreFeed:
    """Polls the daemon for a run's scores, and returns each of them only once."""

    def __init__(self) -> None:
        self._seen: dict[int, Row] = {}
        self._polled: Mapping[str, Any] = {}  # The daemon's last answer. Most logging steps get the same one again.
        self._paused_until = 0.0

    @property
    def seen(self) -> list[Row]:
        """The scores that poll() will not return again. Pass them to skip() after a resume."""
        return [dict(row) for row in self._seen.values()]

    def skip(self, rows: Iterable[Mapping[str, float]]) -> None:
        """Marks scores as already logged, so that poll() does not return them."""
        for row in rows:
            self._seen.setdefault(int(row[STEP]), {}).update(row)

    def skip_own(self, step: int, scores: Mapping[str, Any], profile: str | None) -> None:
        """Keeps poll() from returning scores that this process has submitted, since it has already logged them."""
        for name, value in scores.items():
            # float() fails for a non-numeric value. Such a score was not stored, and the user has been warned of it.
            with contextlib.suppress(TypeError, ValueError, RuntimeError):
                self.skip([row_of(step, {name: float(value)}, profile)])

    def poll(self, client: Connection, model: str, main_profile: str) -> list[Row]:
        """Returns the new and changed scores, one row per step, oldest first, or [] if the daemon is unavailable."""
        if time.monotonic() < self._paused_until:
            return []
        try:
            scores = _scores.read(client, model, TIMEOUT_SECONDS)
        except DaemonTimeoutError:
            self._paused_until = time.monotonic() + PAUSE_SECONDS
            return []
        except Error:
            return []  # update() already warns about an unavailable daemon.
        if scores == self._polled:
            return []
        self._polled = scores
        current: dict[int, Row] = {}
        for name, metric in scores.items():
            for score in metric["scores"]:
                value = math.nan if score["value"] is None else score["value"]
                profile = None if score["profile"] == main_profile else score["profile"]
                current.setdefault(score["step"], {}).update(row_of(score["step"], {name: value}, profile))
        seen, self._seen = self._seen, current
        rows = ({key: value for key, value in row.items() if key == STEP or _is_new(value, seen.get(step, {}).get(key))}
                for step, row in sorted(current.items()))  # fmt: skip
        return [row for row in rows if len(row) > 1]


def _is_new(value: float, seen: float | None) -> bool:
    """Whether a score is new or has changed. Infinity equals NaN here, because the daemon reports both as NaN."""
    return seen is None or (value != seen and (math.isfinite(value) or math.isfinite(seen)))
