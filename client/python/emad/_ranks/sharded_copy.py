"""ShardedCopy: stands for a copy of a model that several processes hold together.

What PyTorch shards cannot be copied: its hooks belong to one module. This one has tensors of its own, in each process the
parts that it has of the model's. To compute, it puts them in the place of the model's weights until that is done.
"""

from __future__ import annotations

import copy
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch

from .._models.members import layers_in, parameters_in
from .._models.modes import Modes, own_layers
from .._models.modules import Place, Places, register_all
from .._models.optimizers import weakly
from .._models.param_gather import check_gathered
from .._models.saving import with_extra_state
from .held import Held, held_of
from .shard_values import overwriting

Hooks = list[tuple[torch.nn.Module, dict[str, Any]]]


def hooks_of(model: torch.nn.Module) -> Hooks:
    """Each layer with a copy of its tables of forward hooks, by their attributes."""
    return [
        (
            layer,
            {
                key: table.copy()
                for key, table in vars(layer).items()
                if key.startswith(("_forward_hooks", "_forward_pre_hooks"))
            },
        )
        for layer in layers_in(model)
    ]


class ShardedCopy(torch.nn.Module):
    def __init__(
        self, model: torch.nn.Module, hooks: Hooks, held: Mapping[str, Held], left_out: Iterable[Place], fence: Callable[[], None],
        device: torch.device | None,
    ):  # fmt: skip
        """The caller fills in the values.

        hooks: those with which it computes. fence: a method that returns when nobody reads the model's weights any more.
        """
        super().__init__()
        # In a tuple: the model must not become a child.
        self._lender = model, weakly(fence)
        self._hooks = hooks
        made: dict[int, torch.Tensor] = {}  # tied weights are one tensor here as well
        tensors = {}
        for one in held.values():
            tensor = one.own() if one.kind is None else one.kind
            if id(tensor) not in made:
                made[id(tensor)] = _like(one, tensor, device)
            tensors[one.name] = made[id(tensor)]
        register_all(self, tensors)
        # What is not averaged stays the model's, with which this copy computes. It only appears in the state.
        self._left_out = list(left_out)
        self._register_state_dict_hook(ShardedCopy._add_unaveraged)  # type: ignore[no-untyped-call]
        self._register_load_state_dict_pre_hook(ShardedCopy._drop_unaveraged, with_module=True)  # type: ignore[no-untyped-call]

    def forward(self, *arguments: Any, **options: Any) -> Any:
        """Computes with the model's modules and this copy's weights. All processes must call it."""
        model, fence = self._lender
        check_gathered(parameters_in(model))
        fence()
        modes = [(module, module.training) for module in layers_in(model)]
        own = [(layer, {key: vars(layer)[key] for key in tables}) for layer, tables in self._hooks]
        try:
            for layer, tables in self._hooks:
                vars(layer).update(tables)
            with Modes(model).training(), torch.no_grad(), overwriting(model, on_device=True) as overwritten:
                overwritten.put_alike(held_of(Places(model)), held_of(Places(self)))
                try:
                    model.train(self.training)
                    return model(*arguments, **options)
                finally:
                    if own_layers(model):  # they must undo what they have derived from these weights
                        model.train(True)
        finally:
            for layer, tables in own:
                vars(layer).update(tables)
            for module, mode in modes:
                module.training = mode

    def _add_unaveraged(self, state: dict[str, Any], prefix: str, _metadata: Any) -> None:
        state.update((prefix + place.state_name, place.raw().detach()) for place in self._left_out)
        state.update(
            (prefix + key, copy.deepcopy(layer.get_extra_state()))
            for key, layer in with_extra_state(self._lender[0]).items()
        )

    def _drop_unaveraged(self, state: dict[str, Any], prefix: str, *_: Any) -> None:
        for key in (*(place.state_name for place in self._left_out), *with_extra_state(self._lender[0])):
            state.pop(prefix + key, None)


def _like(held: Held, tensor: torch.Tensor, device: torch.device | None) -> torch.Tensor:
    made = torch.empty_like(tensor.detach(), device=device)
    made = torch.view_as_complex(made) if held.is_complex else made
    return made if held.is_buffer else torch.nn.Parameter(made, requires_grad=False)
