"""Copies a model, even if copy.deepcopy() fails on it."""

from __future__ import annotations

import contextlib
import copy
import functools
import itertools
import operator
import types
from collections import ChainMap, OrderedDict, deque
from collections.abc import Callable, Iterator
from typing import Any

import torch

from .members import buffers_in, layers_in, parameters_in
from .modules import is_unreadable

_WRAPPERS_MAX = 16  # rebind() follows at most this many nested wrappers of a function.


def copy_module(module: torch.nn.Module, known: dict[int, Any]) -> torch.nn.Module:
    """Deep-copies a model, even if it holds objects that copy.deepcopy() rejects, such as activations or locks.

    `known` is like deepcopy's memo: it maps the id of an object in the model to its replacement in the copy.
    """
    # With grad mode on, the copied weights of a scripted module would not be leaf tensors.
    with torch.no_grad():
        made = copy_structure(module, known)
    for tensor in itertools.chain(parameters_in(made), buffers_in(made)):
        is_expanded = not is_unreadable(tensor) and tensor.layout is torch.strided and 0 in tensor.stride()
        if is_expanded:
            # The elements of an expanded tensor share memory, so it cannot be written in place.
            tensor.data = tensor.detach().clone()
    return made


def copy_structure(module: torch.nn.Module, known: dict[int, Any]) -> torch.nn.Module:
    """Like copy_module(), but does not give the results of Tensor.expand() memory of their own.

    That step modifies the copy's tensors. Without it, `known` can safely put the original's own tensors into the copy.
    """
    # Each layer has a dozen empty hook dicts, which would take most of deepcopy()'s time. Copy them directly.
    attributes = (one for inner in layers_in(module) for one in vars(inner).values())
    tables = (one for one in attributes if type(one) in (OrderedDict, set) and not one)
    memo = {id(table): table.copy() for table in tables}
    memo.update(known)
    try:
        copy.deepcopy(module, memo)
    except Exception:  # noqa: BLE001  # Any object in the model may fail to copy, with any exception.
        memo = dict(known)
        _Parts(module, memo).copy()
    for inner in layers_in(module):
        for name, value in inner.__dict__.items():
            if isinstance(value, types.FunctionType) and memo.get(id(inner), inner) is not inner:
                memo[id(inner)].__dict__[name] = rebind(value, memo)
    copied: torch.nn.Module = memo[id(module)]
    return copied


class _Parts:
    """Copies a model attribute by attribute, after copy.deepcopy() has failed.

    An object that cannot be deep-copied is shared with the original. If it refers to the model's layers or tensors, it
    is shallow-copied instead, and those references are redirected to the copy.
    """

    def __init__(self, module: torch.nn.Module, memo: dict[int, Any]) -> None:
        self._memo = memo
        self._modules = list(_modules_apart(module))
        self._tensors = [
            tensor
            for one in self._modules
            for tensor in itertools.chain(parameters_in(one, recurse=False), buffers_in(one, recurse=False))
        ]
        self._ids = set(map(id, (*layers_in(module), *self._tensors)))

    def copy(self) -> None:
        parts = []
        for module in self._modules:
            if id(module) in self._memo:
                continue
            if _copies_itself(module):
                copy.deepcopy(module, self._memo)
            else:
                self._memo[id(module)] = made = module.__class__.__new__(module.__class__)
                parts.append((made, *_state_of(module)))
        for tensor in self._tensors:
            self._value(tensor)
        # Set the attributes of submodules first, because a module's __setstate__ may access them.
        for made, state, complete in reversed(parts):
            complete(made, {name: self._value(value) for name, value in state.items()})

    def _value(self, value: Any) -> Any:
        """Returns a copy of a value. A non-leaf tensor is detached from its autograd graph."""
        if id(value) in self._memo:
            return self._memo[id(value)]
        if isinstance(value, torch.Tensor) and value.grad_fn is not None:
            made: Any = value.detach().clone()
        elif type(value) is list:
            made = [self._value(item) for item in value]
        elif type(value) is tuple:
            made = tuple(self._value(item) for item in value)
        elif isinstance(value, dict):
            made = copy.copy(value)
            made.clear()
            made.update((self._memo.get(id(key), key), self._value(item)) for key, item in value.items())
        elif type(value) is functools.partial:
            made = copy.copy(value)
            made.__setstate__(tuple(map(self._value, value.__reduce__()[2])))
        else:
            found: ChainMap[int, Any] = ChainMap({}, self._memo)  # type: ignore[arg-type]
            try:
                made = copy.deepcopy(value, found)  # type: ignore[arg-type]
            except Exception:  # noqa: BLE001  # The copies in `found` may be incomplete, so they are dropped.
                made = self._holder(value)
            else:
                self._memo.update(found.maps[0])
        self._memo[id(value)] = made
        return made

    def _holder(self, value: Any) -> Any:
        """Returns a substitute for an object that cannot be deep-copied.

        If the object refers to the model, this is a shallow copy that refers to the copied model. Otherwise it is the
        object itself.
        """
        if isinstance(value, type) or not self._is_held_by(value):
            return value
        try:
            made = copy.copy(value)
        except Exception:  # noqa: BLE001
            return value
        self._memo[id(value)] = made  # Record the copy now, in case the object refers to itself.
        for name, one in getattr(value, "__dict__", {}).items():
            if self._is_held_by(one):
                made.__dict__[name] = self._value(one)
        for slot, one in _slots_of(value).items():
            if self._is_held_by(one):
                slot.__set__(made, self._value(one))
        return made

    def _is_held_by(self, value: Any) -> bool:
        """Returns whether a value refers, directly or indirectly, to a layer or tensor of the model.

        The search does not descend into other models or into optimizers.
        """
        waiting, seen = [value], {id(value)}
        while waiting:
            one = waiting.pop()
            if id(one) in self._ids:
                return True
            if isinstance(one, (type, types.ModuleType, torch.nn.Module, torch.optim.Optimizer)):
                continue
            inside = [*getattr(one, "__dict__", {}).values(), *_slots_of(one).values()]
            if isinstance(one, (list, tuple, set, frozenset, deque)):
                inside += one
            elif isinstance(one, dict):
                inside += (*one, *one.values())
            elif isinstance(one, functools.partial):
                inside += (one.func, one.args, one.keywords)
            elif isinstance(one, types.MethodType):
                inside.append(one.__self__)
            waiting += [further for further in inside if id(further) not in seen]
            seen.update(map(id, inside))
        return False


def _slots_of(value: Any) -> dict[types.MemberDescriptorType, Any]:
    """Returns the values of an object's __slots__, keyed by slot descriptor."""
    found = {}
    for kind in type(value).__mro__:
        for slot in vars(kind).values() if "__slots__" in vars(kind) else ():
            if isinstance(slot, types.MemberDescriptorType):
                with contextlib.suppress(AttributeError):  # The slot may be unset.
                    found[slot] = slot.__get__(value)
    return found


def _copies_itself(module: torch.nn.Module) -> bool:
    """Returns whether a module defines __deepcopy__, as scripted and traced modules do."""
    return hasattr(type(module), "__deepcopy__")


def _modules_apart(module: torch.nn.Module) -> Iterator[torch.nn.Module]:
    """Yields a module and its submodules, without descending into modules that define __deepcopy__."""
    waiting, seen = [module], {id(module)}
    while waiting:
        one = waiting.pop()
        yield one
        if not _copies_itself(one):
            children = [child for child in one.children() if id(child) not in seen]
            waiting += children
            seen.update(map(id, children))


def _state_of(module: torch.nn.Module) -> tuple[dict[str, Any], Callable[[Any, dict[str, Any]], Any]]:
    """Returns the attributes of a module to copy, and a function that sets them on the copy.

    __getstate__ and __setstate__ are honored. For example, a LightningModule uses them to leave out its trainer.
    """
    try:
        state = module.__getstate__()
    except (AttributeError, RuntimeError):  # Parametrized modules refuse to be pickled.
        state = None
    is_own = isinstance(state, dict)
    found = {
        name: value for name, value in (state if is_own else module.__dict__).items() if name != "_compiled_call_impl"
    }
    return found, type(module).__setstate__ if is_own else lambda made, given: vars(made).update(given)


def rebind(value: Any, memo: dict[int, Any], depth: int = 0) -> Any:
    """Returns a version of a function or bound method that refers to the copied modules in `memo`.

    copy.deepcopy() does not copy functions. Without this, a closure such as torch.compile(model.forward) would make the
    copied model compute with the original's weights.
    """
    if isinstance(value, torch.nn.Module):
        return memo.get(id(value), value)
    if isinstance(value, types.MethodType):
        owner = rebind(value.__self__, memo)
        return value if owner is value.__self__ else types.MethodType(value.__func__, owner)
    if not isinstance(value, types.FunctionType) or depth > _WRAPPERS_MAX:
        return value
    if hasattr(value, "_torchdynamo_orig_callable"):
        return rebind(value._torchdynamo_orig_callable, memo, depth + 1)
    try:
        held = [cell.cell_contents for cell in value.__closure__ or ()]
    except ValueError:  # A variable of the closure is not assigned yet.
        return value
    bound = [rebind(one, memo, depth + 1) for one in held]
    if all(map(operator.is_, bound, held)):
        return value
    cells = tuple(map(types.CellType, bound))
    made = types.FunctionType(value.__code__, value.__globals__, value.__name__, value.__defaults__, cells)
    made.__kwdefaults__ = value.__kwdefaults__
    made.__dict__.update(value.__dict__)
    return made
