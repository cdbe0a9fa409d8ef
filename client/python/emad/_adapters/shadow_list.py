"""Implements the attribute `shadow_params` of torch_ema and diffusers."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from .._ema.engine import Engine
from .._models.live import Tensors


class ShadowList:
    """Builds the `shadow_params` list, and caches it until the EMA changes.

    Scripts often read `ema.shadow_params[i]` in a loop, which would otherwise rebuild the list for every parameter.
    """

    def __init__(self) -> None:
        self._kept: tuple[tuple[int, int], list[torch.Tensor]] | None = None

    def of(self, engine: Engine, names: Sequence[str]) -> list[torch.Tensor]:
        is_same_version = self._kept is not None and self._kept[0] == (engine.updates, engine.generation)
        is_valid = is_same_version and engine.averaged.is_current
        if self._kept is None or not is_valid:
            engine.averaged.refreshed()
            tensors = engine.averaged.tensors()
            listed = Tensors([tensors[name] for name in names], engine.averaged.wake)
            self._kept = (engine.updates, engine.generation), listed
        return self._kept[1]
