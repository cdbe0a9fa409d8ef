"""Hooks that tell emad of forward passes, loads and saves. Copies, pickles and scripts of a module do not get them."""

from __future__ import annotations

import functools
import sys
import weakref
from collections import OrderedDict
from collections.abc import Callable, Iterable
from typing import Any

import torch

from .compiled import at_trace_time, disabled, is_compiling, uncompiled
from .loading import named_as_here
from .members import layers_in
from .modes import walk
from .modules import canonical_name


class Hook:
    """Calls `call` without arguments. While torch.compile traces, it calls `on_trace` once, and records nothing."""

    def __init__(self, call: Callable[[], object] | None, on_trace: Callable[[], None] = lambda: None) -> None:
        self._call, self._on_trace = call and uncompiled(call), at_trace_time(on_trace)

    def __call__(self, *_: Any) -> None:
        if is_compiling():
            self._on_trace()
        elif self._call is not None:
            self._call()


class LoadHook(Hook):
    """Also lets the averaged module load the keys of a wrapped model, such as DDP's.

    Other libraries' EMA classes copy the model together with its wrappers, so scripts expect such keys to load.
    """

    def __init__(self, call: Callable[[], object], module: torch.nn.Module) -> None:
        super().__init__(call)
        # Without a callback, a weak reference that the script makes later would be this same object.
        self._module = weakref.ref(module, id)

    def __call__(self, state: dict[str, Any], prefix: str, *_: Any) -> None:
        super().__call__()
        has_wrapped_keys = not prefix and any(canonical_name(name) != name for name in state)
        if has_wrapped_keys and (module := self._module()) is not None:
            renamed = named_as_here(state, module.state_dict())
            state.clear()  # This is PyTorch's shallow copy, so the caller's dict is not changed.
            state.update(renamed)


class Hooks:
    """Puts hooks into layers, and takes them out at remove() or when it is collected."""

    def __init__(self) -> None:
        self._key = -id(self)  # The keys of PyTorch's own hooks are not negative.
        self._tables: dict[int, weakref.ref[Any]] = {}
        weakref.finalize(self, _remove, self._tables, self._key).atexit = False

    def __bool__(self) -> bool:
        return bool(self._tables)

    def add(self, kind: str, layers: Iterable[torch.nn.Module], hook: Hook) -> None:
        """`kind` is the layers' attribute for such hooks. The hook runs before the script's."""
        for layer in layers:
            if isinstance(layer, torch.jit.ScriptModule):
                continue
            # The dict itself must stay, because the handles of the script's hooks refer to it.
            table = vars(layer)[kind]
            self._tables[id(table)] = reference = weakref.ref(table)
            table.__reduce_ex__ = functools.partial(_reduced, reference)
            if kind == "_forward_pre_hooks":  # torch.jit.script would compile these. A forward pass uses items().
                table.values = functools.partial(_values, reference)
            table[self._key] = hook
            table.move_to_end(self._key, last=False)

    def remove(self) -> None:
        _remove(self._tables, self._key)


class EntryHook:
    """Calls `call` before any compiled function and any backward pass, from add() until remove().

    Compiled code runs no hook that was added to a layer after tracing, and neither PyTorch nor Dynamo has a public hook
    for these moments. Python's sys.monitoring reports them without a change to any graph or guard.
    """

    def __init__(self, call: Callable[[], object]) -> None:
        self.call = call

    def add(self) -> None:
        if self not in _entry_hooks:
            _entry_hooks.add(self)
            _monitor(sys.monitoring.events.PY_START)

    def remove(self) -> None:
        _entry_hooks.discard(self)


_entry_hooks: weakref.WeakSet[EntryHook] = weakref.WeakSet()


def _on_entry(*_: Any) -> None:
    for hook in list(_entry_hooks):
        hook.call()
    if not _entry_hooks:
        _monitor(sys.monitoring.events.NO_EVENTS)


def _monitor(events: int) -> None:
    monitoring = sys.monitoring
    # The other ids are reserved for debuggers, coverage, profilers and optimizers.
    if (tool := next((one for one in (4, 3) if monitoring.get_tool(one) in (None, "emad")), None)) is None:
        return
    if monitoring.get_tool(tool) is None:
        monitoring.use_tool_id(tool, "emad")
    monitoring.register_callback(tool, monitoring.events.PY_START, disabled(_on_entry))
    # All compiled functions share their code with the result of run(), which unlike torch.compile() patches nothing.
    run = getattr(sys.modules.get("torch._dynamo"), "run", None)
    for function in (torch.autograd.backward, run and run(_on_entry)):
        if code := getattr(function, "__code__", None):
            monitoring.set_local_events(tool, code, events)


def hookable(model: torch.nn.Module) -> list[torch.nn.Module]:
    """Returns the model's layers, except those in which a forward hook would turn off PyTorch's fused inference."""
    layers = [layer for _, layer in walk(model)]
    fused = (one for one in layers if isinstance(one, torch.nn.TransformerEncoderLayer))
    inside = {id(layer) for one in fused for layer in layers_in(one)}
    return [layer for layer in layers if id(layer) not in inside]


def compiled_around(layers: Iterable[torch.nn.Module]) -> list[torch.nn.Module]:
    """Returns the wrappers of torch.compile that have any of these layers. Compiled code runs no hook added later."""
    ids = set(map(id, layers))
    return [wrapper for wrapper in list(_compiled) if not ids.isdisjoint(map(id, layers_in(wrapper)))]


def _on_submodule(parent: torch.nn.Module, name: str, _child: torch.nn.Module) -> None:
    if name == "_orig_mod":
        _compiled.add(parent)


# A model does not refer to its wrapper, and the script may compile it before it creates the EMA.
_compiled: weakref.WeakSet[torch.nn.Module] = weakref.WeakSet()
torch.nn.modules.module.register_module_module_registration_hook(_on_submodule)


def _of_script(reference: weakref.ref[Any]) -> dict[Any, Any]:
    return {key: hook for key, hook in (reference() or {}).items() if not isinstance(hook, Hook)}


def _reduced(reference: weakref.ref[Any], _protocol: int) -> Any:
    return OrderedDict, (list(_of_script(reference).items()),)


def _values(reference: weakref.ref[Any]) -> Any:
    return _of_script(reference).values()


def _remove(tables: dict[int, weakref.ref[Any]], key: int) -> None:
    for reference in tables.values():
        if (table := reference()) is not None:
            table.pop(key, None)
            if len(_of_script(reference)) == len(table):
                vars(table).clear()
    tables.clear()
