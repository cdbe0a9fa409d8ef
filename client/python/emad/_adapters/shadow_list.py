"""Implements the attribute `shadow_params` of torch_ema and diffusers."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import torch

from .._ema.engine import Engine


class _Tensors(list[torch.Tensor]):
    """A list whose item assignment copies into the existing tensor."""

    def __setitem__(self, index: Any, given: Any) -> None:
        with torch.no_grad():
            for tensor, value in zip(self[index], given) if isinstance(index, slice) else [(self[index], given)]:
                tensor.copy_(value)

    def __reduce_ex__(self, _protocol: Any) -> Any:
        return list, (list(self),)


def shadow_list(engine: Engine, names: Callable[[], Sequence[str]]) -> list[torch.Tensor]:
    """Scripts often read `ema.shadow_params[i]` in a loop, which must not rebuild the list for every parameter."""
    averaged = engine.averaged

    def make() -> _Tensors:
        # Not detach(), because an assignment to the .data of an alias would be lost.
        tensors = {place.state_name: place.raw() for place in averaged.places()}
        return _Tensors(tensors[name] for name in names())

    with engine.lock:
        averaged.current(is_quick=engine.is_first_run or not engine.is_pending)
        return averaged.cached("list", make)
