"""What the classes share that keep their EMA in a ModelEMA: emad's own methods, and states in another layout."""

from __future__ import annotations

import os
from collections import OrderedDict
from collections.abc import Mapping
from typing import Any

from .._client import Exported
from .._models.selection import Selection
from .model_ema import ModelEMA

EXTRAS = "emad"
"""The key in a state's ``_metadata`` for what the original's layout has no place for."""


class Wrapping:
    """Forwards the methods that the originals do not have to a ModelEMA."""

    @property
    def name(self) -> str:
        """The name under which other processes read the EMA."""
        return self._opened().name

    @property
    def report(self) -> str:
        """What is averaged and what is copied."""
        return self._opened().report

    def flush(self, timeout: float | None = None) -> None:
        """Waits until all updates are in the EMA. See ModelEMA.flush."""
        self._opened().flush(timeout)

    def save(self, path: str | os.PathLike[str], profile: str | None = None, dtype: Any = None, *, tied_once: bool = False) -> Exported:
        """Writes the EMA to a file. See ModelEMA.save."""
        return self._opened().save(path, profile, dtype, tied_once=tied_once)

    def score(self, scores: Any = None, **options: Any) -> None:
        """Records the metrics of a validation of the EMA. See ModelEMA.score."""
        self._opened().score(scores, **options)

    def new_scores(self) -> list[dict[str, float]]:
        """Returns the scores that other processes have given since the last call. See ModelEMA.new_scores."""
        return [] if self._inner is None else self._inner.new_scores()

    def fence(self) -> None:
        """Waits until the last update has copied the weights. Call it before anything but the optimizer changes them."""
        if self._inner is not None:
            self._inner.fence()

    def close(self) -> None:
        """Ends the registration. The daemon keeps the EMA."""
        if self._inner is not None:
            self._inner.close()

    def __enter__(self) -> Any:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    _inner: ModelEMA | None = None

    def _opened(self) -> ModelEMA:
        raise NotImplementedError


def options_with(options: Mapping[str, Any], schedule: str, copied: Selection) -> dict[str, Any]:
    """The user's options with a schedule that copies some tensors, and averages all other floating-point ones as the originals do."""
    own = ";".join([options.get("schedule") or schedule, *copied.rules, "average=*"])
    return {**options, "schedule": own, **({"marked": copied.marked} if copied.marked else {})}


def extras_of(state: Mapping[str, Any]) -> dict[str, Any]:
    """All of a ModelEMA's state but the values."""
    return {"entries": {key: value for key, value in state.items() if key != "ema"}, "metadata": getattr(state["ema"], "_metadata", None)}


def inner_state(values: Mapping[str, Any], updates: int, extras: Mapping[str, Any] | None) -> dict[str, Any]:
    """The state for a ModelEMA. Extras of another count are ignored, because the script has changed the count since."""
    ema: Any = OrderedDict(values)
    entries = extras["entries"] if extras else {}
    counts = entries.get("updates")
    if extras is None or (counts[0] if isinstance(counts, (tuple, list)) else counts) != updates:
        return {"ema": ema, "updates": updates}
    if extras["metadata"] is not None:
        ema._metadata = extras["metadata"]
    return {**entries, "ema": ema}
