"""The EMA that the callbacks keep."""

from __future__ import annotations

import dataclasses
from collections.abc import Mapping
from typing import Any

import torch

from .._models.modules import Place
from .._models.validation import shapes_of
from .._score_feed import ScoreFeed
from .._warn import ModelWarning, warn
from .engine import Setup
from .model_ema import ModelEMA
from .module_source import ModuleSource
from .options import Options


class CallbackEMA(ModelEMA):
    """Has the latest integer buffers, as Lightning's WeightAveraging does, and can follow a model that changes."""

    _trainable_only = False

    def __init__(self, model: torch.nn.Module, **options: Any) -> None:
        super().__init__(model, **options)
        self._options, self._registered = options, {} if self.is_sharded else shapes_of(model)

    @property
    def score_feed(self) -> ScoreFeed:
        """What new_scores() has returned, for a checkpoint."""
        return self._engine.score_feed

    @property
    def auto_every(self) -> int | None:
        """What every="auto" has chosen, for a checkpoint. None: it has not chosen, or the user has given a value."""
        return self._engine.pusher.every.chosen if self._options.get("every", "auto") == "auto" else None

    @auto_every.setter
    def auto_every(self, chosen: int | None) -> None:
        self._engine.pusher.every.load(chosen)

    def following(self, model: torch.nn.Module, optimizer: Any) -> CallbackEMA:
        """Returns this EMA, or its successor if the model has other tensors by now, as after pruning."""
        shapes: Mapping[str, torch.Size] = {} if self.is_sharded else shapes_of(model)
        changed = sorted({name for name, _ in shapes.items() ^ self._registered.items()})
        if not changed:
            return self
        warn(
            f"the model of '{self.name}' has changed in {len(changed)} tensors, such as '{changed[0]}'. Tensors that are new or have "
            "another shape start from their current values; the others keep their EMA.",
            ModelWarning,
        )
        self.close()
        successor = type(self)(model, **{**self._options, "name": self.name, "optimizer": optimizer, "resume": "adapt", "updates": self.updates})
        successor.auto_every = self.auto_every
        successor.score_feed.skip(self.score_feed.seen)
        return successor

    def _source_of(self, model: torch.nn.Module, options: Options) -> ModuleSource:
        return ModuleSource(model, "ModelEMA", options, is_copied=_is_integer_buffer, trainable_only=self._trainable_only, skips_teacher=True)

    def _setup_of(self, setup: Setup) -> Setup:
        return dataclasses.replace(setup, is_callback=True)


def _is_integer_buffer(place: Place) -> bool:
    return place.is_buffer and not place.table[place.key].is_floating_point()
