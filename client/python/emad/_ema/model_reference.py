"""A weak reference to the model, so that the EMA does not keep it alive.

Third-party EMA classes keep their own copy of the model, so scripts expect `del model` to free its memory. emad still
needs the model's structure for state dicts and the averaged module, so it replaces a freed model with a stand-in. The
stand-in has the model's buffers and unaveraged tensors, but no memory for the parameters that the daemon stores.
"""

from __future__ import annotations

import functools
import math
import weakref
from collections.abc import Callable, Collection, Mapping
from typing import Any

import torch

from .._models.compiled import is_compiling
from .._models.loading import is_plain
from .._models.members import entries_in
from .._models.modes import writing_layers
from .._models.modules import unwrap
from .._models.optimizers import weakly
from .._models.saving import saves_in_own_way
from .._models.template import Template

_TABLES = ("_modules", "_parameters", "_buffers", "_non_persistent_buffers_set", "_state_dict_hooks")


class ModelReference:
    """Refers to a module and its outermost wrapper. The reference is strong until weaken() is called."""

    def __init__(self, model: torch.nn.Module) -> None:
        module = unwrap(model)
        self._module: Callable[[], torch.nn.Module | None] = lambda: module
        self._model: Callable[[], torch.nn.Module | None] = lambda: model
        self.cancel: Callable[[], object] = lambda: None
        """Removes the finalizer that weaken() has installed."""

    @property
    def module(self) -> torch.nn.Module:
        """The unwrapped module. After it is freed, this is a stand-in with the same class, layers and tensors."""
        module = self._module()
        return self._shell if module is None else module

    @property
    def model(self) -> torch.nn.Module:
        model = self._model()
        return self.module if model is None else model

    @property
    def is_freed(self) -> bool:
        return self._module() is None

    def weaken(self, template: Template, on_free: Callable[[], None]) -> None:
        """Makes the reference weak, and calls `on_free` when the module is freed.

        The submodules and tensors stay referenced, because updates read them. The module's other attributes do not,
        because they often refer back to the module.
        """
        module, self._template = self.module, template
        own = vars(module)
        self._parts = {key: value.detach() for key, value in own.items() if is_plain(value)}
        self._parts.update((key, own[key]) for key in _TABLES if key in own)
        self._module, self._model = weakref.ref(module), weakref.ref(self.model)
        forget = weakly(self._forget)

        def freed() -> None:
            forget()
            on_free()

        self.cancel = call_when_freed(module, freed)

    def _forget(self) -> None:
        """The garbage collector of Python 3.15 clears weak references only after it has run the finalizers."""
        self._module = self._model = lambda: None

    @functools.cached_property
    def _shell(self) -> torch.nn.Module:
        shell = object.__new__(type(self._template.structure))
        vars(shell).update(vars(self._template.structure), **self._parts)
        return shell


def has_own_state(module: torch.nn.Module) -> bool:
    """Whether the module's state_dict() may depend on its plain attributes. Such a module must be kept alive."""
    return saves_in_own_way([module]) or module in writing_layers(module)


def call_when_freed(watched: object, call: Callable[[], None]) -> Callable[[], object]:
    """Calls `call` when `watched` is freed. Returns a function that cancels this."""
    finalizer = weakref.finalize(watched, call)
    finalizer.atexit = False
    return finalizer.detach


def call_at_next_collection(call: Callable[[], None]) -> None:
    def cycle() -> object:  # This function refers to itself, so only the garbage collector can free it.
        return cycle

    call_when_freed(cycle, call)


def is_traced() -> bool:
    """Whether PyTorch would record or transform this thread's operations on tensors."""
    checks = "_is_tracing", "_len_torch_dispatch_stack", "_are_functorch_transforms_active"
    return is_compiling() or any(getattr(torch._C, name)() for name in checks)  # noqa: SLF001  # no public API


def stand_in_for(module: torch.nn.Module, averaged: Collection[int], known: Mapping[int, Any]) -> torch.nn.Module:
    """Returns a copy of the module that shares its tensors, but has NaN placeholders for the averaged parameters.

    `averaged` has the ids of those parameters. `known` maps ids to the objects that replace them in the copy, like the
    memo of copy.deepcopy.
    """
    tensors = {}
    for _, _, _, tensor, _ in entries_in(module):
        if is_plain(tensor) and tensor.grad_fn is None:
            value = tensor.detach()
            # An expanded NaN takes no memory, and causes an error if it is ever averaged by mistake.
            if id(tensor) in averaged and tensor.is_floating_point():
                value = torch.full((), math.nan, device=tensor.device).to(tensor.dtype).expand(tensor.shape)
            is_parameter = isinstance(tensor, torch.nn.Parameter)
            tensors[id(tensor)] = torch.nn.Parameter(value, tensor.requires_grad) if is_parameter else value
    return Template(module, {**tensors, **known}).structure
