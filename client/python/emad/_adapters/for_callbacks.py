"""The EMA that the callbacks keep."""

from __future__ import annotations

import dataclasses
from collections.abc import Collection, Mapping
from typing import Any

import torch

from .._ema import state as states
from .._ema.arguments import name_of, number
from .._ema.module_source import ModuleSource
from .._ema.options import Options
from .._ema.score_feed import ScoreFeed
from .._ema.setup import Setup
from .._models.modes import Modes
from .._models.modules import (
    Place,
    Places,
    by_canonical_names,
    canonical_names,
    is_extra,
    unwrap,
)
from .._models.saving import as_fsdp_saves, has_own_way_in_fsdp
from .._ranks.boxes import is_dtensor, local_of
from .._ranks.held import held_of
from .._ranks.shard_values import unsharded, whole_of
from .._warn import ModelWarning, warn
from .model_ema import ModelEMA


class CallbackEMA(ModelEMA):
    """Has the latest integer buffers, as Lightning's WeightAveraging does, and can follow a model that changes."""

    _trainable_only = False

    def __init__(self, model: torch.nn.Module, **options: Any) -> None:
        super().__init__(model, **options)
        self._unlisted = ()  # the callbacks load a checkpoint by the keys that it has
        self._options, self._registered = options, _Tensors(model, self._trainable_only)

    @property
    def score_feed(self) -> ScoreFeed:
        """What new_scores() has returned, for a checkpoint."""
        return self._engine.score_feed

    @property
    def averaged_names(self) -> Collection[str]:
        return self._registered.shapes.keys()

    @property
    def auto_every(self) -> int | None:
        """What every="auto" has chosen, for a successor. None: it has not chosen, or the user has given a value."""
        return self._engine.every.chosen if self._options.get("every", "auto") == "auto" else None

    @auto_every.setter
    def auto_every(self, chosen: int | None) -> None:
        self._engine.every.load(chosen)

    def modes_of(self, model: torch.nn.Module) -> Modes:
        """The modes in which the model's layers take the EMA's values."""
        return self._engine.modes_of(model)

    def extras(self, is_saved: bool, with_values: bool = False) -> dict[str, Any]:
        """What a checkpoint needs beside the main profile's values: counts, the run's identity, and the further profiles.

        All ranks of a sharded model call it. is_saved: this rank writes the checkpoint; the others get nothing.
        with_values: adds the main profile in its own precision, as "values".
        """
        if not (is_saved or self.is_sharded):
            return {}
        state = self._engine.state(with_values)
        extras = states.extras_of(state)
        extras["profiles"] = {name: unsharded(values, is_saved) for name, values in extras["profiles"].items()}
        if with_values:
            extras["values"] = unsharded(state.values, is_saved)
        return extras if is_saved else {}

    def in_place_of(self, raw: Mapping[str, Any], model: torch.nn.Module, is_gathered: bool) -> dict[str, torch.Tensor]:
        """The EMA of a sharded model in the names and dtypes of a state that a framework has made of the raw weights. All ranks call it."""
        keys, found = {name: key for key, name in canonical_names(raw).items()}, {}
        held = held_of(Places(model)) if raw and has_own_way_in_fsdp(model) else {}
        for name, value in by_canonical_names(self.state_dict()["ema"]).items():
            if (
                not is_extra(name) and type(local_of(value) if is_dtensor(value) else value) is torch.Tensor
            ):  # others are not averaged
                value = whole_of(value) if is_gathered and is_dtensor(value) else value
                if name in held:
                    found[held[name].name] = value if value.is_complex() else value.to(held[name].dtype)
                elif name in keys and not held:
                    found[keys[name]] = value.to(raw[keys[name]].dtype)
        if held:
            saved = by_canonical_names(as_fsdp_saves(model, found))
            return {
                key: saved[name].to(raw[key].dtype)
                for name, key in keys.items()
                if isinstance(saved.get(name), torch.Tensor)
            }
        return found

    def resume(self, values: Mapping[str, Any], updates: int | None, extras: Mapping[str, Any] | None) -> None:
        """Resumes the run that saved a checkpoint. Those of earlier releases and of other libraries have no extras."""
        state = states.with_extras((extras or {}).get("values", values), updates, None, extras)
        # Without values the EMA is to start from the model's.
        state = dataclasses.replace(state, is_as_saved="values" not in (extras or {}), is_strict=bool(state.values))
        self._engine.reconfigure(state=state)

    def following(self, model: torch.nn.Module, optimizer: Any) -> CallbackEMA:
        """Returns this EMA, or its successor if the model has other tensors by now, as after pruning.

        All ranks call it before each update, so that they notice a change at the same step: making the successor is a collective.
        """
        changed = self._registered.changed_in(model)
        if not changed:
            return self
        warn(
            f"the model of '{self.name}' has changed in {len(changed)} tensors, such as '{changed[0]}'. Tensors that are new or have "
            "another shape start from their current values; the others keep their EMA.",
            ModelWarning,
        )
        # The successor takes the name once it is registered. If its constructor raises, this EMA stays as it is.
        successor = type(self)(
            model,
            **{**self._options, "name": self.name, "optimizer": optimizer, "resume": "adapt", "updates": self.updates},
        )
        successor.auto_every = self.auto_every
        successor.score_feed.skip(self.score_feed.seen)
        self._warm_up.cancel()
        self.close()
        return successor

    def _source_of(self, model: torch.nn.Module, options: Options) -> ModuleSource:
        return ModuleSource(
            model,
            "ModelEMA",
            options,
            is_copied=_is_integer_buffer,
            trainable_only=self._trainable_only,
            skips_teacher=True,
        )

    def _setup_of(self, setup: Setup) -> Setup:
        return dataclasses.replace(setup, is_callback=True)


def callback_options(given: Mapping[str, Any], further: Mapping[str, Any]) -> dict[str, Any]:
    """The arguments of a callback's EMA. In a configuration file None stands for the default."""
    options = {key: value for key, value in given.items() if value is not None}
    options.update((key, number(options[key], key)) for key in ("decay", "tau") if key in options)
    return {**further, **options, "name": name_of(given["name"])}


class _Tensors:
    """The names and shapes of the tensors that are averaged."""

    def __init__(self, model: torch.nn.Module, trainable_only: bool) -> None:
        self._trainable_only = trainable_only
        self.shapes = self._walk(model)

    def changed_in(self, model: torch.nn.Module) -> list[str]:
        """The tensors that are new, gone or of another shape. The model is walked only if a quick look finds a difference."""
        if self._places.module is unwrap(model) and self._places.are_current() and self._looks() == self._seen:
            return []
        return sorted({name for name, _ in self._walk(model).items() ^ self.shapes.items()})

    def _walk(self, model: torch.nn.Module) -> dict[str, tuple[int, ...]]:
        self._places, averaged = Places(unwrap(model)), Places(unwrap(model))
        if self._trainable_only:
            averaged.places = [place for place in averaged.places if not place.is_buffer and place.raw().requires_grad]
        shapes = {name: held.shape for name, held in held_of(averaged).items()}
        self._seen = self._looks()
        return shapes

    def _looks(self) -> list[Any]:
        return [
            None if tensor is None else (tensor.shape, tensor.requires_grad)
            for tensor in map(Place.found, self._places.places)
        ]


def _is_integer_buffer(place: Place) -> bool:
    return place.is_buffer and not place.table[place.key].is_floating_point()
