"""Detects stale parameters under Megatron's overlap_param_gather.

After an optimizer step, a rank has updated only its own slice of the parameters. The next forward pass gathers the
other slices, which are one step old until then. If the EMA is swapped into the model before that, the first validation
forward pass runs the all-gather instead. Swapping the training weights back restores the stale slices, and Megatron
does not gather them a second time, so training continues with them.
"""

from __future__ import annotations

import weakref
from collections.abc import Iterable
from typing import Any

import torch

from .._errors import ArgumentError
from .._warn import ModelWarning, Once, warn
from .members import parameters_in
from .modes import all_modules

_CAUSE = "With overlap_param_gather=True, Megatron gathers the new parameters only in the next forward pass"
_SYNC = "start_param_sync(force_sync=True) on each DistributedDataParallel module"


class ParamGather:
    """Detects EMA updates that read parameters before Megatron has gathered them."""

    def __init__(self, parameters: Iterable[torch.Tensor]) -> None:
        self._wrappers = [weakref.ref(wrapper) for wrapper in _overlapping(parameters)]
        self._warning = Once()

    def is_late(self, name: str) -> bool:
        """Returns whether an EMA update would now read other ranks' stale parameter slices. Warns the first time."""
        is_late = any(_is_pending(wrapper()) for wrapper in self._wrappers) if self._wrappers else False
        if is_late and self._warning.take():
            effect = "so the EMA averages weights that are partly one step old"
            warn(f"'{name}': {_CAUSE}, {effect}. For an exact EMA, call {_SYNC} before the update", ModelWarning)
        return is_late


def check_gathered(parameters: Iterable[torch.Tensor]) -> None:
    """Raises ArgumentError if an all-gather is pending, because swapping in the EMA would then alter training."""
    if any(map(_is_pending, _overlapping(parameters))):
        raise ArgumentError(
            f"swapping the EMA in now would corrupt the weights being trained, so it was refused. {_CAUSE}. First "
            f"call {_SYNC}, or disable_forward_pre_hook() as Megatron's own evaluation does"
        )


def _overlapping(parameters: Iterable[torch.Tensor]) -> list[Any]:
    """Returns the DDP wrappers of these parameters that use overlap_param_gather.

    Parameters do not refer to their wrapper, so all modules of the process are searched.
    """
    # Megatron's DDP wrapper adds `main_grad` to its parameters.
    own = {id(parameter) for parameter in parameters if hasattr(parameter, "main_grad")}
    if not own:
        return []
    found = (one for one in all_modules() if getattr(vars(one).get("ddp_config"), "overlap_param_gather", False))
    return [wrapper for wrapper in found if not own.isdisjoint(map(id, parameters_in(wrapper)))]


def _is_pending(wrapper: Any) -> bool:
    """Returns whether a Megatron DDP wrapper has yet to all-gather its parameters, or True if that is unknown."""
    if wrapper is None:
        return False
    try:
        groups = [*wrapper.bucket_groups, *wrapper.expert_parallel_bucket_groups]
        shared = [group for group in groups if group.intra_distributed_optimizer_instance_size > 1]
        return any(not group.param_gather_dispatched or group.param_gather_handle is not None for group in shared)
    except AttributeError:
        return True
