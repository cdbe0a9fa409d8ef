"""`shadow_params` of torch_ema and diffusers."""

from __future__ import annotations

from collections.abc import Sequence

import torch

from .._ema.engine import Engine
from .._models.live import Tensors


class ShadowList:
    """The list is kept until the EMA changes, because scripts read `ema.shadow_params[i]` for each parameter."""

    def __init__(self) -> None:
        self._kept: tuple[tuple[int, int], list[torch.Tensor]] | None = None

    def of(self, engine: Engine, names: Sequence[str]) -> list[torch.Tensor]:
        if self._kept is None or self._kept[0] != (engine.updates, engine.generation) or not engine.averaged.is_current:
            engine.averaged.refreshed()
            tensors = engine.averaged.tensors()
            listed = Tensors([tensors[name] for name in names], engine.averaged.wake)
            self._kept = (engine.updates, engine.generation), listed
        return self._kept[1]
