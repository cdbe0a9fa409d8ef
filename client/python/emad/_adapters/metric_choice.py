"""Which metrics of a validation the callbacks store as scores, and which direction is better for each."""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from typing import TypeVar

from .. import _scores
from .._base.abi import EMAD_SCORE_BY_NAME
from .._warn import MetricWarning, warn

Value = TypeVar("Value")

_TIMING = re.compile(
    r"(^|_)(runtime|time|duration|elapsed|latency|throughput|speed|fps|seconds?|secs?|ms|per_s)(_epoch|_step)?$"
)
_COUNTER = re.compile(
    r"(^|_)(num|n|count|total|seen|tokens|samples|examples|batches|steps?|iters?|iterations?|lr|learning_rate|flops?|flos|mem|memory"
    r"|len|length|size|time)(_|$)|^((current|trainer)_)?epoch$"
)
_DIAGNOSTICS = frozenset(["eval_entropy"])  # TRL logs how sure the model is, for which neither direction is better


def is_counter(name: str) -> bool:
    """Whether a metric counts or times something, and so says nothing about the weights."""
    words = re.sub(r"[^a-z0-9]+", "_", re.sub(r"(?<=[a-z])(?=[A-Z])", "_", name).lower()).strip("_")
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

    def choose(
        self, metrics: Mapping[str, Value], monitored: Mapping[str, bool]
    ) -> tuple[dict[str, Value], dict[str, bool]]:
        """The metrics to store, and for those whose direction is known whether lower is better.

        monitored: the same for the metrics by which the framework chooses checkpoints or stops.
        """
        chosen, lower = {}, {}
        for name, value in metrics.items():
            spellings = (name, name.removeprefix(self._prefix))
            self._offered[name] = None
            self._unseen.difference_update(spellings)
            sources = (self._lower, monitored) if isinstance(self._lower, Mapping) else (monitored,)
            said = [source[key] for source in sources for key in spellings if key in source]
            if self._wanted is None:
                is_chosen = bool(said) or not (is_counter(name) or name in _DIAGNOSTICS)
            else:
                is_chosen = any(key in self._wanted for key in spellings)
            if is_chosen:
                chosen[name] = value
            if isinstance(self._lower, bool) or said:
                lower[name] = self._lower if isinstance(self._lower, bool) else bool(said[0])
        return chosen, lower

    def check(self) -> None:
        """Warns once of names in the options that no validation has logged, which are probably misspelt."""
        if self._offered and self._unseen:
            warn(
                f"no validation has logged {sorted(self._unseen)}; the metrics are {list(self._offered)}", MetricWarning
            )
            self._unseen.clear()
