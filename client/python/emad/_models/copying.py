"""Copies a model, also one that copy.deepcopy() refuses."""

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

_WRAPPERS_MAX = 16  # around a function


def copy_module(module: torch.nn.Module, known: dict[int, Any]) -> torch.nn.Module:
    """A copy of a model, also where copy.deepcopy refuses something that the model keeps: activations, computed weights, locks.

    known: what the copy has in the place of some parts, by the ids of these parts.
    """
    with (
        torch.no_grad()
    ):  # otherwise copied weights of scripted modules would be results of a computation, and no weights
        made = copy_structure(module, known)
    for tensor in itertools.chain(parameters_in(made), buffers_in(made)):
        if not is_unreadable(tensor) and tensor.layout is torch.strided and 0 in tensor.stride():
            tensor.data = (
                tensor.detach().clone()
            )  # the elements of an expanded tensor share memory, and cannot be written to
    return made


def copy_structure(module: torch.nn.Module, known: dict[int, Any]) -> torch.nn.Module:
    """As copy_module(), but the tensors of the copy are left as they come, so `known` may share some with the model."""
    # Each layer has a dozen empty tables of hooks, which would take most of deepcopy()'s time.
    attributes = (one for inner in layers_in(module) for one in vars(inner).values())
    tables = (one for one in attributes if type(one) in (OrderedDict, set) and not one)
    memo = {id(table): table.copy() for table in tables}
    memo.update(known)
    try:
        copy.deepcopy(module, memo)
    except Exception:  # noqa: BLE001 - any object in the model may refuse, and in its own way
        memo = dict(known)
        _Parts(module, memo).copy()
    for inner in layers_in(module):
        for name, value in inner.__dict__.items():
            if isinstance(value, types.FunctionType) and memo.get(id(inner), inner) is not inner:
                memo[id(inner)].__dict__[name] = rebind(value, memo)
    copied: torch.nn.Module = memo[id(module)]
    return copied


class _Parts:
    """Copies a model part by part. The copy shares objects that cannot be copied, but gets its own of those that refer to parts of the
    model."""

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
        for made, state, complete in reversed(parts):  # the inner ones first: a module's __setstate__ may look at them
            complete(made, {name: self._value(value) for name, value in state.items()})

    def _value(self, value: Any) -> Any:
        """The copy of a value. A tensor that was computed is copied without its graph."""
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
            except Exception:  # noqa: BLE001 - the copies in `found` may be incomplete, and are dropped
                made = self._holder(value)
            else:
                self._memo.update(found.maps[0])
        self._memo[id(value)] = made
        return made

    def _holder(self, value: Any) -> Any:
        """What the copy has for an object that cannot be copied whole: the object itself, or one like it that refers to copied parts."""
        if isinstance(value, type) or not self._is_held_by(value):
            return value
        try:
            made = copy.copy(value)
        except Exception:  # noqa: BLE001
            return value
        self._memo[id(value)] = made  # the object may refer to itself
        for name, one in getattr(value, "__dict__", {}).items():
            if self._is_held_by(one):
                made.__dict__[name] = self._value(one)
        for slot, one in _slots_of(value).items():
            if self._is_held_by(one):
                slot.__set__(made, self._value(one))
        return made

    def _is_held_by(self, value: Any) -> bool:
        """Whether a value refers to a part of the model, be it by way of other objects. Other models and optimizers are not looked into."""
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
    """The attributes of an object that its classes name in __slots__."""
    found = {}
    for kind in type(value).__mro__:
        for slot in vars(kind).values() if "__slots__" in vars(kind) else ():
            if isinstance(slot, types.MemberDescriptorType):
                with contextlib.suppress(AttributeError):  # this attribute is not set
                    found[slot] = slot.__get__(value)
    return found


def _copies_itself(module: torch.nn.Module) -> bool:
    """Whether a module has its own way to be copied, as scripted and traced ones have."""
    return hasattr(type(module), "__deepcopy__")


def _modules_apart(module: torch.nn.Module) -> Iterator[torch.nn.Module]:
    """A module and those inside it, without those inside a module that copies itself."""
    waiting, seen = [module], {id(module)}
    while waiting:
        one = waiting.pop()
        yield one
        if not _copies_itself(one):
            children = [child for child in one.children() if id(child) not in seen]
            waiting += children
            seen.update(map(id, children))


def _state_of(module: torch.nn.Module) -> tuple[dict[str, Any], Callable[[Any, dict[str, Any]], Any]]:
    """The attributes of a module that are copied, and the function that gives them to the copy.

    The module's class decides about both if it wants to: Lightning's leaves out the trainer.
    """
    try:
        state = module.__getstate__()  # type: ignore[operator]
    except (AttributeError, RuntimeError):  # Python before 3.11 has no such method, and parametrized modules refuse it
        state = None
    is_own = isinstance(state, dict)
    found = {
        name: value for name, value in (state if is_own else module.__dict__).items() if name != "_compiled_call_impl"
    }
    return found, type(module).__setstate__ if is_own else lambda made, given: vars(made).update(given)


def rebind(value: Any, memo: dict[int, Any], depth: int = 0) -> Any:
    """The same function for the copied modules, if it refers to modules, as torch.compile(model.forward) does.

    copy.deepcopy() does not copy functions: the copied model would compute with the weights of the first one.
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
    except ValueError:  # a variable of the closure is not set yet
        return value
    bound = [rebind(one, memo, depth + 1) for one in held]
    if all(map(operator.is_, bound, held)):
        return value
    cells = tuple(map(types.CellType, bound))
    made = types.FunctionType(value.__code__, value.__globals__, value.__name__, value.__defaults__, cells)
    made.__kwdefaults__ = value.__kwdefaults__
    made.__dict__.update(value.__dict__)
    return made
