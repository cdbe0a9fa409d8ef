"""Notices that a model writes its parameters while they hold the EMA, as RWKV does in its forward pass.

The raw weights come back as they were, but the model remembers that it has changed them.
"""

from __future__ import annotations

from typing import Any

import torch

from .._models.members import parameters_in
from .._models.modes import writing_layers
from .._models.modules import Places, unwrap
from .._models.samples import Samples
from .._models.saving import is_dense
from .._models.swap import Swap
from .._ranks.held import held_of
from .._tensors import local_part
from .._warn import ModelWarning, warn


class SwapWatch:
    """Watches the parameters of one swap. Layers that merge weights in eval() are switched back, and do not count."""

    def __init__(self, target: Any, swap: Swap | None = None, is_flat: bool = False) -> None:
        """is_flat: the model is sharded by FSDP or ZeRO-3, whose parameters are not what a rank keeps."""
        merging = {id(one) for layer in writing_layers(target) for one in parameters_in(layer)}
        given = parameters_in(target) if isinstance(target, torch.nn.Module) else target
        given = [one for one in given if id(one) not in merging]
        partitioned = [one for one in given if hasattr(one, "ds_tensor")]
        if is_flat:
            held = () if merging else held_of(Places(unwrap(target))).values()
            given = [one.own().detach() for one in held if one.boxes and not one.is_buffer]
        floats = (one for one in map(local_part, given) if is_dense(one) and one.is_floating_point())
        self._sampled = [one for one in floats if swap is None or swap.raw_of(one) is not None]
        # PyTorch counts FSDP's and ZeRO-3's own writes into the shards, but none of ZeRO-3's into the parameters.
        self._counted = [one for one in (partitioned if is_flat else self._sampled) if not one.is_inference()]
        self._samples = Samples()
        self._samples.take(self._sampled)
        self._kinds, self._counts = self._kinds_now(), self._counts_now()

    def is_written(self) -> bool:
        """Converting or moving the model is no write, also if it is undone."""
        is_converted = self._kinds_now() != self._kinds
        return not is_converted and (self._counts_now() != self._counts or bool(self._samples.written(self._sampled)))

    def _kinds_now(self) -> list[tuple[Any, ...]]:
        return [(one.dtype, one.device, one.stride()) for one in self._sampled]

    def _counts_now(self) -> list[int]:
        return [one._version for one in self._counted]


def warn_of_writes(name: str) -> None:
    warn(
        f"'{name}': the model's parameters were written while the EMA was swapped in. That was undone, so the raw "
        "weights may now be wrong, if the model remembers its change. Switch such writes off (RWKV: "
        "config.rescale_every = 0), or validate a new model that has got the EMA by copy_to()",
        ModelWarning,
    )
