"""Notices that a model writes its parameters while they hold the EMA, as RWKV does in its forward pass.

The raw weights come back as they were, but the model remembers that it has changed them.
"""

from __future__ import annotations

from typing import Any

import torch

from .._models.members import parameters_in
from .._models.modes import writing_layers
from .._models.modules import Places, unwrap
from .._models.replaced import Watch
from .._models.saving import is_dense
from .._models.swap import Swap
from .._ranks.held import held_of
from .._tensors import local_part
from .._warn import ModelWarning, warn


class SwapWatch:
    """Watches the parameters of one swap. Layers that merge weights in eval() are switched back, and do not count."""

    def __init__(self, target: Any, swap: Swap, is_flat: bool) -> None:
        """is_flat: the model is sharded by FSDP or ZeRO-3, whose parameters are not what a rank keeps."""
        merging = {id(one) for layer in writing_layers(target) for one in parameters_in(layer)}
        given = parameters_in(target) if isinstance(target, torch.nn.Module) else target
        if is_flat:
            held = () if merging else held_of(Places(unwrap(target))).values()
            given = [one.own().detach() for one in held if one.boxes and not one.is_buffer]
        self._is_flat = is_flat
        own = (local_part(one) for one in given if id(one) not in merging)
        floats = (one for one in own if is_dense(one) and one.is_floating_point())
        self._parameters = parameters = [one for one in floats if swap.raw_of(one) is not None]
        self._kinds, self._watch = self._kinds_now(), Watch(lambda: parameters)
        self._watch.reset()

    def is_written(self) -> bool:
        """Converting or moving the model is no write. Nor is the write-back of summon_full_params()."""
        if self._kinds_now() != self._kinds:
            return False
        is_written, share_of_others = self._watch.written(may_wait=True)
        return share_of_others > 0 if self._is_flat else is_written

    def _kinds_now(self) -> list[tuple[Any, ...]]:
        return [(one.dtype, one.device, one.stride()) for one in self._parameters]


def warn_of_writes(name: str) -> None:
    warn(
        f"'{name}': the model's parameters were written while the EMA was swapped in. That was undone, so the raw "
        "weights may now be wrong, if the model remembers its change. Switch such writes off (RWKV: "
        "config.rescale_every = 0), or validate a new model that has got the EMA by copy_to()",
        ModelWarning,
    )
