"""ShardedCopy: stands for a copy of a model that several processes hold together.

What PyTorch shards cannot be copied: its hooks belong to one module. This one has tensors of its own, in each process the
parts that it has of the model's. To compute, it puts them in the place of the model's weights until that is done.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Mapping
from typing import Any

import torch

from .._models.modules import Places, register_all
from .held import Held, held_of
from .shard_values import overwriting


class ShardedCopy(torch.nn.Module):
    def __init__(self, model: torch.nn.Module, held: Mapping[str, Held], fence: Callable[[], None]):
        """The caller fills in the values. fence: a method that returns when nobody reads the model's weights any more."""
        super().__init__()
        # In a tuple: the model must not become a child.
        self._lender = model, weakref.WeakMethod(fence)
        made: dict[int, torch.Tensor] = {}  # tied weights are one tensor here as well
        tensors = {}
        for one in held.values():
            tensor = one.own() if one.kind is None else one.kind
            if id(tensor) not in made:
                made[id(tensor)] = _like(one, tensor)
            tensors[one.name] = made[id(tensor)]
        register_all(self, tensors)

    def forward(self, *arguments: Any, **options: Any) -> Any:
        """Computes with the model's modules and this copy's weights. All processes must call it."""
        model, fence = self._lender[0], self._lender[1]()
        if fence is not None:
            fence()
        modes = [(module, module.training) for module in model.modules()]
        try:
            with torch.no_grad(), overwriting(model, on_device=True) as overwritten:
                overwritten.put_alike(held_of(Places(model)), held_of(Places(self)))
                return model.train(self.training)(*arguments, **options)
        finally:
            for module, mode in modes:
                module.training = mode


def _like(held: Held, tensor: torch.Tensor) -> torch.Tensor:
    made = torch.empty_like(tensor.detach())
    made = torch.view_as_complex(made) if held.is_complex else made
    return made if held.is_buffer else torch.nn.Parameter(made, requires_grad=False)
