"""Which metrics of a validation the callbacks store as scores, and which direction is better for each."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import TypeVar

from .. import _scores
from .._base.abi import EMAD_SCORE_BY_NAME
from .._warn import MetricWarning, Once, warn

Value = TypeVar("Value")

_TIMING = re.compile(
    r"(^|_)(runtime|time|duration|elapsed|latency|throughput|speed|fps|seconds?|secs?|ms|per_s|s_it|it_s)"
    r"(_epoch|_step)?$"
)
_COUNTER = re.compile(
    r"(^|_)(num|n|count|total|seen|tokens|samples|examples|batches|steps?|iters?|iterations?|lr|learning_rate|flops?|flos|mem|memory"
    r"|len|length|size|time)(_|$)|^((current|trainer)_)?epoch$"
)
_UNIT = re.compile(r"[(\[][^()\[\]]*[)\]]$")  # as in "train_speed(s/sample)"
_NAME_COUNT_MAX = 32  # of a run's scores; the daemon refuses further names
_DIAGNOSTICS = frozenset(["eval_entropy"])  # TRL logs how sure the model is, for which neither direction is better


def is_counter(name: str) -> bool:
    """Whether a metric counts or times something, and so says nothing about the weights."""
    words = re.sub(r"[^a-z0-9]+", "_", re.sub(r"(?<=[a-z])(?=[A-Z])", "_", name).lower()).strip("_")
    without_unit = _UNIT.sub("", name)
    if without_unit != name and is_counter(without_unit):
        return True
    # "total_loss" and "bits_per_token" have a word of a well-known metric.
    return bool(_TIMING.search(words) or (_COUNTER.search(words) and _scores.guess(name) == EMAD_SCORE_BY_NAME))


class MetricChoice:
    """The callbacks' options metrics= and lower=. prefix: what the framework puts before names, which users may leave out."""

    def __init__(self, metrics: str | Iterable[str] | None, lower: _scores.Lower, prefix: str = "") -> None:
        if not isinstance(lower, (bool, Mapping, type(None))):
            raise TypeError(f"lower is {lower!r}; it must be a bool, or a dict such as {{'val_crps': True}}")
        self._wanted = None if metrics is None else [metrics] if isinstance(metrics, str) else list(metrics)
        self._lower = lower
        self._prefix = prefix
        self._unseen = {*(self._wanted or ()), *(lower if isinstance(lower, Mapping) else ())}
        self._offered: dict[str, None] = {}
        self._stored: set[str] = set()
        self._limit_warning = Once()

    def choose(
        self, metrics: Mapping[str, Value], monitored: Mapping[str, bool]
    ) -> tuple[dict[str, Value], dict[str, bool]]:
        """The metrics to store, and for those whose direction is known whether lower is better.

        monitored: the same for the metrics by which the framework chooses checkpoints or stops.
        """
        chosen, lower = {}, {}
        # A run has room for only so many names, and those that come first get it.
        for name in sorted(metrics, key=lambda name: monitored.keys().isdisjoint(self._spellings(name))):
            spellings = self._spellings(name)
            self._offered[name] = None
            self._unseen.difference_update(spellings)
            sources = (self._lower, monitored) if isinstance(self._lower, Mapping) else (monitored,)
            said = [source[key] for source in sources for key in spellings if key in source]
            if self._wanted is None:
                is_chosen = bool(said) or not (is_counter(name) or name in _DIAGNOSTICS)
            else:
                is_chosen = any(key in self._wanted for key in spellings)
            if is_chosen and self._take_place(name, monitored):
                chosen[name] = metrics[name]
            if isinstance(self._lower, bool) or said:
                lower[name] = self._lower if isinstance(self._lower, bool) else bool(said[0])
        return chosen, lower

    def _spellings(self, name: str) -> tuple[str, str]:
        return name, name.removeprefix(self._prefix)

    def _take_place(self, name: str, monitored: Mapping[str, bool]) -> bool:
        """Whether a metric may be stored. The last places are kept for monitored ones that have not been logged yet."""
        if name in self._stored:
            return True
        awaited = monitored.keys() - {key for one in (name, *self._stored) for key in self._spellings(one)}
        is_monitored = not monitored.keys().isdisjoint(self._spellings(name))
        if is_monitored or not awaited or len(self._stored) + len(awaited) < _NAME_COUNT_MAX:
            self._stored.add(name)
            return True
        if self._limit_warning.take():
            text = f"'{name}' and later metrics are not stored, because a run keeps {_NAME_COUNT_MAX}"
            warn(f"{text}: choose them with metrics=", MetricWarning)
        return False

    def check(self) -> None:
        """Warns once of names in the options that no validation has logged, which are probably misspelt."""
        if self._offered and self._unseen:
            warn(
                f"no validation has logged {sorted(self._unseen)}; the metrics are {list(self._offered)}", MetricWarning
            )
            self._unseen.clear()
