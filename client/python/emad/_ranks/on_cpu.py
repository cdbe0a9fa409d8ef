"""Runs code that was written for GPU DTensors on shards in CPU memory.

The DTensors keep their mesh and its process groups. If those do not accept CPU tensors, as with NCCL, the operands of a
collective are moved to the GPU only while it runs.
"""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import torch
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_flatten, tree_map

from .._device import pieces
from .boxes import is_dtensor


class OnCpu(TorchDispatchMode):
    """A dispatch mode that creates tensors on the CPU wherever this thread would create them on the GPU."""

    def __init__(self, device: str, takes_cpu: bool) -> None:
        """`device` is the mesh's device type. `takes_cpu` says whether its process groups accept CPU tensors."""
        super().__init__()  # type: ignore[no-untyped-call]
        self._device, self._takes_cpu = device, takes_cpu

    def __torch_dispatch__(self, operator: Any, types: Any, arguments: Any = (), options: Any = None) -> Any:
        if any(map(is_dtensor, types)):
            # Let DTensor dispatch first. Its local operators and collectives then come back to this mode.
            return NotImplemented
        options = dict(options or {})
        if _is_collective(operator, arguments) and not self._takes_cpu:
            if operator.name() == "_c10d_functional::all_gather_into_tensor":
                return self._gather(operator, *arguments)
            return self._communicate(operator, arguments, options)
        if getattr(options.get("device"), "type", None) == self._device:
            options["device"] = torch.device("cpu")
        tensors = _leaves(arguments, torch.Tensor)
        is_in_place = operator.overloadpacket.__name__.endswith("_")
        runs_on_cpu = any(one.is_cpu for one in tensors) and (not is_in_place or tensors[0].is_cpu)
        if runs_on_cpu:
            # A state_dict hook may combine a CPU shard with a tensor that its layer keeps on the GPU, such as an index
            # tensor. Move such operands to the CPU to avoid a device mismatch.
            arguments = _map(lambda one: one.cpu() if one.device.type == self._device else one, arguments)
        return operator(*arguments, **options)

    def _gather(self, operator: Any, shard: torch.Tensor, rank_count: int, group: Any) -> torch.Tensor:
        """Runs an all-gather in pieces, to limit its use of GPU memory."""
        own, whole = shard.reshape(-1), shard.new_empty(rank_count, shard.numel())
        for index in pieces.split(own.shape, own.element_size() * (rank_count + 1)):
            piece = self._communicate(operator, (own[index], rank_count, group), {})
            whole.T[index] = piece.view(rank_count, -1).T
        return whole.view(rank_count * len(shard), *shard.shape[1:]) if shard.dim() else whole.view(-1)

    def _communicate(self, operator: Any, arguments: Any, options: dict[str, Any]) -> Any:
        """Runs a collective on GPU copies of its arguments, waits for it, and returns the result on the CPU."""
        moved = _map(lambda one: one.to(self._device), arguments)
        result = operator(*moved, **options)
        pairs = list(zip(_leaves(moved, torch.Tensor), _leaves(arguments, torch.Tensor)))
        if operator.namespace == "c10d":  # c10d operators write into their arguments and return a work handle.
            for work in _leaves(result, torch.ScriptObject):
                torch.distributed.Work.unbox(work).wait()
        else:
            _map(torch.ops._c10d_functional.wait_tensor, result)
            pairs = [pair for pair in pairs if any(pair[0] is one for one in _leaves(result, torch.Tensor))]
        written = {id(copy): given.copy_(copy) for copy, given in pairs}
        return _map(lambda one: written[id(one)] if id(one) in written else one.cpu(), result)


def _is_collective(operator: Any, arguments: Any) -> bool:
    """Returns whether an operator is a collective.

    Collectives share their namespace with wait_tensor(). They differ in that they also take non-tensor arguments, such
    as the process group.
    """
    is_distributed = "c10d" in operator.namespace or operator.namespace == "_dtensor"
    return is_distributed and len(_leaves(arguments, object)) > len(_leaves(arguments, torch.Tensor))


def _leaves(nested: Any, kind: type) -> list[Any]:
    return [one for one in tree_flatten(nested)[0] if isinstance(one, kind)]


def _map(function: Callable[[torch.Tensor], Any], nested: Any) -> Any:
    return tree_map(lambda one: function(one) if isinstance(one, torch.Tensor) else one, nested)
