"""Raises if the first update would discard a loaded average, because the schedule lacks its count.

YOLO and timm give the count after the load, so this is decided only when the update comes.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Any

import torch

from .._device.pieces import to_cpu
from .._errors import ScheduleError
from .._models import resemblance
from .._models.modules import Place, canonical_name
from .._tensors import local_part
from .schedules import KeptShares, decay_at
from .session import Session

_KEPT_MIN = 0.01  # An update with a lower decay leaves nothing of the average.
_LATE_UPDATE = 1 << 32  # Every warm-up has ended by then.
_SAMPLE_VALUES = 1024

_WAYS_OUT = {
    "ModelEMA": "Set ema.updates to its number of updates after the load",
    "ModelEmaV3": "Pass the number of steps to update(model, step=)",
    "AveragedModel": "Set n_averaged to its number of updates after the load",
    "EMA": "After the load, fill ema.step with its number of updates, and ema.initted with True",
    "EMAModel": "Set ema.optimization_step to its number of updates after the load",
    "ExponentialMovingAverage": "Set ema.num_updates to its number of updates after the load",
}

Samples = dict[str, torch.Tensor]


class LoadedAverage:
    def __init__(self, session: Session) -> None:
        self._session = session
        self._loaded: Samples | None = None  # Values that have come without a count.
        self._is_state = self._has_count = False
        self._weights: list[Samples] = []  # The model's, at the start, at the load and before its first step.
        self._copied: list[Samples] = []  # The last ones that the script has copied into the averaged module.

    def on_values(self, profiles: Mapping[str, Mapping[str, Any]], is_state: bool) -> None:
        """Takes a state without a count, or else what the script has written to all of the averaged module."""
        values = profiles.get(self._session.options.profile)
        if values and not (self._has_count or self._session.record.is_own and self._session.record.count.updates):
            self._weights.append(weights := self._sample_weights())
            self._loaded = {name: _sample(values[name]) for name in weights if name in values}
            self._is_state = is_state

    def on_new_module(self, places: list[Place]) -> None:
        """A checkpoint from before the averaging began has these values again, as with SWA before its first epoch."""
        if self._session.is_open and not (self._has_count or self.is_open):
            self._weights.append(_samples_of(places, self._sample_weights()))

    def on_count(self) -> None:
        self._has_count, self._loaded = True, None

    def before_step(self, is_first: bool, written: list[Place]) -> None:
        """`written` are tensors of the averaged module whose new values on_values() gets only after the step."""
        if is_first and self.is_open:
            self._weights.append(self._sample_weights())
        elif written:
            weights = self._sample_weights()
            if _are_same(_samples_of(written, weights), weights):
                self._copied = [weights]

    @property
    def is_open(self) -> bool:
        """Whether values have been loaded, and no count has been given."""
        return self._loaded is not None

    def is_weights(self) -> bool:
        """Whether those values are no average, but only a copy of the model's weights."""
        if not self._loaded:  # A rank may have no shard to compare.
            return self.is_open
        return any(_are_same(self._loaded, one) for one in (*self._weights, *self._copied, self._sample_weights()))

    def check(self) -> None:
        """Call it before the first update, when it is decided which run the job continues."""
        session, loaded = self._session, self._loaded or {}
        count, weights = session.record.count, self._sample_weights()
        schedule = session.record.specification
        is_discarded = count.updates == count.uncounted and KeptShares().of(schedule, 0, 1) < _KEPT_MIN
        is_discarded = is_discarded and decay_at(schedule, _LATE_UPDATE) >= _KEPT_MIN  # No count helps a decay of 0.
        is_average = bool(loaded) and not self.is_weights()
        # A script may also fill the module with anything, because the first update overwrites it.
        is_alike = sum(resemblance.vote(one, weights.get(name, one[:0])) for name, one in loaded.items()) > 0
        is_lost = is_discarded and is_average and (self._is_state or is_alike)
        if is_lost if session.topology.plan is None else any(session.topology.gather("check the loaded EMA", is_lost)):
            way_out = _WAYS_OUT.get(session.source.owner, "Set the EMA's number of updates after the load")
            raise ScheduleError(
                f"'{session.name}': the loaded average has no update count, so the schedule would start again and "
                f"replace it with the model's weights. {way_out}. To start again, do not load the average"
            )
        self._loaded, self._weights = None, []

    def _sample_weights(self) -> Samples:
        weights = self._session.source.named()
        tensors = {name: one for name, one in weights.items() if isinstance(one, torch.Tensor) and not one.is_meta}
        return {name: _sample(tensors[name]) for name in resemblance.choose(tensors)}


def _samples_of(places: list[Place], names: Iterable[str]) -> Samples:
    tensors = {canonical_name(place.name): place.table[place.key] for place in places}
    return {name: _sample(tensors[name]) for name in names if name in tensors and not tensors[name].is_meta}


def _sample(tensor: Any) -> torch.Tensor:
    own = local_part(torch.as_tensor(tensor)).detach()
    rows = own[: _SAMPLE_VALUES // max(1, own[0].numel()) + 1] if own.dim() and len(own) else own
    return to_cpu(rows.reshape(-1)[:_SAMPLE_VALUES], copy=True)


def _are_same(loaded: Samples, weights: Samples) -> bool:
    pairs = [(weights[name], one, one.dtype) for name, one in loaded.items() if name in weights]
    return bool(pairs) and resemblance.likeness(pairs) != "other"
