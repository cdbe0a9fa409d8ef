"""Keeps the raw weights for checkpoints that are saved after the EMA was copied into the model."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator

import torch

from .._device.pieces import to_cpu
from .._models.modules import Places, is_fixed, unwrap
from .._models.swap import Swap
from .._ranks.held import held_of, reshard
from .for_callbacks import CallbackEMA


class FinalWeights:
    """Keeps a model's raw (not averaged) weights in CPU memory after training, and can put them back temporarily.

    Outside paused(), the model holds the EMA weights. Changes that other hooks make to them, such as pruning, are
    preserved.
    """

    def __init__(self, ema: CallbackEMA, model: torch.nn.Module, keeps_raw: bool) -> None:
        """Backs up the model's raw weights, so create this object before the EMA is copied into the model.

        Pass `keeps_raw=False` to skip the backup if this rank will not save a checkpoint.
        """
        self._model, self._names, self._modes = model, set(ema.averaged_names), ema.modes_of(model)
        self._raw: dict[str, torch.Tensor] = {}
        self._is_paused = False
        if keeps_raw:
            ema.fence()
            with self._modes.training():
                self._raw = {name: to_cpu(own, copy=True) for name, own in self._tensors().items()}

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Puts the raw weights into the model for the with block.

        Changes made in the block apply to the raw weights.
        """
        if self._is_paused:
            yield
            return
        swap = Swap()
        try:
            self._is_paused = True
            with self._modes.training():
                tensors = self._tensors()
                kept = (name for name in tensors if name in self._raw and self._raw[name].shape == tensors[name].shape)
                pairs = [(tensors[name], self._raw[name]) for name in kept]
                swap.save(tensors.values())
                swap.put(pairs)
            yield
            with self._modes.training(), torch.inference_mode():
                for own, raw in pairs:
                    raw.copy_(own)
        finally:
            self._is_paused = False
            reshard(unwrap(self._model))
            with self._modes.training():
                swap.restore()

    def _tensors(self) -> dict[str, torch.Tensor]:
        """Returns this rank's shards of the averaged tensors."""
        held = held_of(Places(unwrap(self._model)))
        tensors = {name: one.own() for name, one in held.items() if name in self._names and one.boxes}
        return {name: own.detach() for name, own in tensors.items() if not is_fixed(own)}
