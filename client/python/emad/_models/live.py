"""Live modules: what somebody holds of an average is brought up to date before it is read.

Whoever wants a module's tensors reads its tables of parameters and buffers: a forward pass, state_dict(), a child that was taken
out of it. These tables therefore bring the module up to date. Recurrent and compiled layers keep the tensors themselves, and read
no tables; for them a hook runs before the forward pass. Copies and pickles of the module have ordinary tables.
"""

from __future__ import annotations

import functools
import weakref
from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import torch

from .compiled import at_trace_time, is_exporting, uncompiled
from .loading import named_as_here
from .members import layers_in
from .modules import canonical_name

Wake = Callable[..., None]
"""Brings a module up to date. It is called before something of the module is read: with True before a forward pass."""

_Plain: Any = type(torch.nn.Module()._parameters)  # a dict, and in earlier versions of PyTorch an OrderedDict


class Table(_Plain):  # type: ignore[misc]
    """A module's parameters, buffers or children."""

    def __init__(self, entries: Iterable[tuple[str, Any]], wake: Wake) -> None:
        super().__init__(entries)
        self._wake = wake

    def __getitem__(self, key: str) -> Any:
        self._wake()
        return super().__getitem__(key)

    def get(self, key: str, default: Any = None) -> Any:
        self._wake()
        return super().get(key, default)

    def items(self) -> Any:
        self._wake()
        return super().items()

    def values(self) -> Any:
        self._wake()
        return super().values()

    def copy(self) -> Any:
        return _Plain(self.items())

    def __reduce_ex__(self, _protocol: Any) -> Any:
        return _Plain, (list(self.items()),)


class _BeforeForward:
    """The hook that runs before a forward pass."""

    def __init__(self, wake: Wake) -> None:
        def ask() -> None:  # wake may be a functools.partial, of which torch.compile sees no attributes
            wake(True)

        self._wake, self._wake_once = uncompiled(ask), at_trace_time(ask)

    def __call__(self, *_: Any) -> None:
        if is_exporting():
            self._wake_once()
        else:
            self._wake()


class _BeforeLoad:
    """The hook that lets the module load the state of a wrapped model, as the originals' copies of such a model do."""

    def __init__(self, module: torch.nn.Module) -> None:
        self._module = weakref.ref(module)

    def __call__(self, state: dict[str, Any], prefix: str, *_: Any) -> None:
        module = self._module()
        if module is not None and not prefix and any(canonical_name(name) != name for name in state):
            renamed = named_as_here(state, module.state_dict())
            state.clear()  # it is PyTorch's copy of the caller's state
            state.update(renamed)


class _Hooks(OrderedDict):  # type: ignore[type-arg]
    """A module's hooks. A copy of the module has them without emad's."""

    def __reduce_ex__(self, _protocol: Any) -> Any:
        return OrderedDict, (
            [(key, hook) for key, hook in self.items() if not isinstance(hook, (_BeforeForward, _BeforeLoad))],
        )

    if hasattr(torch, "compile"):  # in PyTorch 1.13 a forward pass asks for values(), and needs all hooks

        def values(self) -> Any:
            """The hooks for torch.jit.script, which could not compile _BeforeForward. A forward pass asks for items()."""
            return [hook for hook in super().values() if not isinstance(hook, _BeforeForward)]


class Tensors(list):  # type: ignore[type-arg]
    """A list of tensors. Assigning to an element writes the values into the tensor that is there."""

    def __init__(self, tensors: Iterable[torch.Tensor], wake: Wake) -> None:
        super().__init__(tensors)
        self._wake = wake

    def __getitem__(self, index: Any) -> Any:
        self._wake()
        return super().__getitem__(index)

    def __setitem__(self, index: Any, given: Any) -> None:
        with torch.no_grad():
            for tensor, value in zip(self[index], given) if isinstance(index, slice) else [(self[index], given)]:
                tensor.copy_(value)

    def __iter__(self) -> Iterator[torch.Tensor]:
        self._wake()
        return super().__iter__()

    def __reduce_ex__(self, _protocol: Any) -> Any:
        return list, (list(self),)


def enliven(module: torch.nn.Module, wake: Wake) -> None:
    """From now on the module calls wake before its tensors are read."""
    if isinstance(module, torch.jit.ScriptModule):
        return  # a scripted module has its tensors in C++, and no tables to exchange
    for inner in layers_in(module):
        if not isinstance(inner, torch.jit.ScriptModule):
            for table in ("_parameters", "_buffers"):
                inner.__dict__[table] = Table(inner.__dict__[table].items(), wake)
    module.__dict__["_forward_pre_hooks"] = _Hooks(module._forward_pre_hooks)
    module.register_forward_pre_hook(_BeforeForward(wake))
    hooks = "_load_state_dict_pre_hooks"
    module.__dict__[hooks] = _Hooks(
        {-1: _BeforeLoad(module), **module.__dict__[hooks]}
    )  # PyTorch numbers its hooks from 0


@functools.cache
def is_supported() -> bool:
    """Whether this PyTorch reads a module's tables and hooks in the ways that wake it. They are private, and a release may change them."""
    woken: list[None] = []
    layer, plain = torch.nn.Module(), torch.nn.Identity()
    layer.register_parameter("weight", torch.nn.Parameter(torch.empty(0, device="cpu")))
    layer.register_buffer("count", torch.empty(0, device="cpu"))
    reads = (
        lambda: layer.weight,
        lambda: layer.count,
        lambda: list(layer.parameters()),
        layer.state_dict,
        lambda: plain(None),
    )
    try:
        for module in (layer, plain):
            enliven(module, lambda *_: woken.append(None))
        for read in reads:
            woken.clear()
            read()
            if not woken:
                return False
    except (AttributeError, KeyError, TypeError):
        return False
    return True
