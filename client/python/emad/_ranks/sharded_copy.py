"""A substitute for a deep copy of a sharded model.

A sharded model cannot be copied, because its hooks are bound to the original modules. A ShardedCopy has its own local
shards, and computes by swapping them into the original model for the duration of a forward pass.
"""

from __future__ import annotations

import copy
import dataclasses
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch
from torch.utils._pytree import tree_leaves, tree_map

from .._models.members import layers_in, parameters_in
from .._models.modes import Modes, own_layers
from .._models.modules import Place, Places, register_all
from .._models.optimizers import weakly
from .._models.param_gather import check_gathered
from .._models.saving import with_extra_state
from .held import Held, held_of
from .shard_values import overwriting

Hooks = list[tuple[torch.nn.Module, dict[str, Any]]]

_NO_BACKWARD = (
    "the averaged module of a sharded model has no backward pass, but its input requires a gradient. Call it under "
    "torch.no_grad(). If you need that gradient, run the model itself and torch.autograd.grad() inside "
    "`with ema.average_parameters(model):`"
)


def hooks_of(model: torch.nn.Module) -> Hooks:
    """Returns each layer with copies of its forward hook dicts, keyed by attribute name."""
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
        """Allocates uninitialized shards, which the caller must fill.

        `hooks` are the forward hooks to use in forward(). `fence` is a bound method that waits until no update is
        reading the model's weights.
        """
        super().__init__()
        # The tuple keeps the model from being registered as a submodule.
        self._lender = model, weakly(fence)
        self._hooks = hooks
        made: dict[int, torch.Tensor] = {}  # Tied weights stay tied in the copy.
        tensors = {}
        for one in held.values():
            tensor = one.own() if one.kind is None else one.kind
            if id(tensor) not in made:
                made[id(tensor)] = _like(one, tensor, device)
            tensors[one.name] = made[id(tensor)]
        register_all(self, tensors)
        # Tensors that are not averaged are not copied: forward() and state_dict() use the model's own.
        self._left_out = list(left_out)
        self._register_state_dict_hook(ShardedCopy._add_unaveraged)  # type: ignore[no-untyped-call]
        self._register_load_state_dict_pre_hook(ShardedCopy._drop_unaveraged, with_module=True)  # type: ignore[no-untyped-call]

    def forward(self, *arguments: Any, **options: Any) -> Any:
        """Runs the original model with this copy's weights. This is a collective: all ranks must call it."""
        output = self._run(arguments, options)
        if not torch.is_grad_enabled():
            return output
        inputs = [one for one in _tensors_in((arguments, options)) if one.requires_grad]
        return _refusing_backward(output, inputs) if inputs else output

    def _run(self, arguments: tuple[Any, ...], options: dict[str, Any]) -> Any:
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
                    # Some layers, such as LoRA's, merge weights in eval(). Unmerge them before the swap ends.
                    if own_layers(model):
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


class _NoBackward(torch.autograd.Function):
    """Makes an output depend on the inputs, and raises if a backward pass reaches it.

    By then the model has its raw weights again, which FSDP would all-gather for the backward pass. The forward pass
    does not raise, because a script may detach the output.
    """

    generate_vmap_rule = True

    @staticmethod
    def forward(output: torch.Tensor, *_: torch.Tensor) -> torch.Tensor:
        return output.detach()

    @staticmethod
    def setup_context(*_: Any) -> None:
        pass

    @staticmethod
    def jvp(_context: Any, *tangents: Any) -> Any:
        return tangents[0]

    @staticmethod
    def backward(*_: Any) -> Any:
        raise RuntimeError(_NO_BACKWARD)


def _refusing_backward(output: Any, inputs: list[torch.Tensor]) -> Any:
    def link(tensor: torch.Tensor) -> Any:
        is_computed = (tensor.is_floating_point() or tensor.is_complex()) and not any(tensor is one for one in inputs)
        return _NoBackward.apply(tensor, *inputs) if is_computed else tensor

    hides_tensors = hasattr(output, "__dict__") and not _tensors_in(output)  # A Distribution does.
    if hides_tensors:
        raise RuntimeError(_NO_BACKWARD)
    return _mapped(link, output)


def _tensors_in(value: Any) -> list[torch.Tensor]:
    found: list[torch.Tensor] = []
    for leaf in tree_leaves(value):
        if isinstance(leaf, torch.Tensor):
            found.append(leaf)
        elif fields := _fields(leaf):
            found += _tensors_in(fields)
    return found


def _mapped(function: Callable[[torch.Tensor], Any], value: Any) -> Any:
    """Applies `function` to the tensors in containers and dataclasses, which is where FSDP looks for them."""

    def of_leaf(leaf: Any) -> Any:
        if isinstance(leaf, torch.Tensor):
            return function(leaf)
        if fields := _fields(leaf):
            leaf = copy.copy(leaf)
            for name, field in _mapped(function, fields).items():
                object.__setattr__(leaf, name, field)  # The dataclass may be frozen.
        return leaf

    return tree_map(of_leaf, value)


def _fields(value: Any) -> dict[str, Any]:
    fields = dataclasses.fields(value) if dataclasses.is_dataclass(type(value)) else ()
    return {field.name: getattr(value, field.name) for field in fields if hasattr(value, field.name)}


def _like(held: Held, tensor: torch.Tensor, device: torch.device | None) -> torch.Tensor:
    made = torch.empty_like(tensor.detach(), device=device)
    made = torch.view_as_complex(made) if held.is_complex else made
    return made if held.is_buffer else torch.nn.Parameter(made, requires_grad=False)
