"""Mirror: a copy of a model that shows its average.

Users get the copy as an ordinary module: they may convert it (half), change it (fuse) or write into it (load_state_dict, update_bn).
So the mirror remembers what the copy was like when it was last filled.
"""

from __future__ import annotations

import contextlib
import copy
import functools
import itertools
import operator
import types
from collections import ChainMap, deque
from collections.abc import Callable, Collection, Iterator
from typing import Any

import torch

from .._device.pieces import to_cpu
from .._tensors import is_opaque
from .live import Wake, enliven
from .modules import Place, Places
from .samples import Samples

_WRAPPERS_MAX = 16  # around a function


class Mirror:
    """The copy, once somebody has asked for it, and the version of the average that it holds."""

    left_out: Collection[str] = ()
    """The names of tensors that could be averaged, and are not. Set before there is a copy."""

    def __init__(self) -> None:
        self.module: torch.nn.Module | None = None
        self.key: tuple[int, int] = (0, 0)
        """Version and step of the average that the copy holds."""
        self.updates = -1
        """The count of updates when the copy was last brought up to date; -1: it has to be filled again."""
        self.is_read = False
        """Whether somebody has got the copy since emad last looked for values that were written into it."""
        self.is_at_work = False
        """Whether emad itself reads the copy at present."""
        self._shape: list[tuple[str, torch.dtype]] = []
        self._addresses: list[int] = []
        self._buffers: list[torch.Tensor] = []  # kept alive, so that buffers which a conversion makes get other addresses
        self._places: Places | None = None
        self._writes: list[int] = []
        self._samples = Samples()

    @contextlib.contextmanager
    def at_work(self) -> Iterator[None]:
        """Inside the with block the copy can be read without being brought up to date."""
        before, self.is_at_work = self.is_at_work, True
        try:
            yield
        finally:
            self.is_at_work = before

    def take(
        self, module: torch.nn.Module, prepare: Callable[[torch.nn.Module], torch.nn.Module], wake: Wake
    ) -> torch.nn.Module:
        """Takes this copy of the model, which calls wake from now on before it is read.

        Users may have a copy already. That stays the same object, and gets the contents of the new one.
        """
        if self.module is not None:
            self.module.__dict__.clear()
            self.module.__dict__.update(module.__dict__)
            module = self.module
        self.module = prepare(module)
        enliven(self.module, wake)
        self._places = None
        self.forget()
        self._shape = [(place.name, place.table[place.key].dtype) for place in self.places()]
        return self.module

    def forget(self) -> None:
        """The copy does not hold the average any more, and has to be filled again."""
        self.key, self.updates = (0, 0), -1

    def places(self) -> list[Place]:
        assert self.module is not None
        if self._places is None or not self._places.are_current():
            self._places = Places(self.module)
            self._places.leave_out(self.left_out)
        return self._places.places

    def carried(self) -> list[Place]:
        """The places in the copy that are not averaged."""
        self.places()
        assert self._places is not None
        return self._places.left_out

    def take_passing(self, own: list[Place]) -> None:
        """Copies buffers that are no part of the state from the model, where they still have the same size.

        own: the model's places for them.
        """
        self.places()
        assert self._places is not None
        values = {place.name: place.found() for place in own}
        for place in self._places.passing:
            tensor, value = place.found(), values.get(place.name)
            if tensor is None or value is None or tensor.shape != value.shape:
                continue
            if tensor.layout is torch.strided and not tensor.is_inference() and 0 not in tensor.stride():
                tensor.copy_(value)
            else:
                place.keep(value.to(device=tensor.device, dtype=tensor.dtype, copy=True))

    def remember(self) -> None:
        """Remembers what the copy is like now, so that written() finds what is written from now on."""
        tensors = self._tensors()
        self._addresses = [tensor.data_ptr() for tensor in tensors]
        self._buffers = [place.table[place.key] for place in self.places() if place.is_buffer]
        self._writes = [tensor._version for tensor in tensors]
        self._samples.take(self._sampled(tensors))

    def is_other(self) -> bool:
        """Whether the copy has other tensors than the model, as after fuse()."""
        return [place.name for place in self.places()] != [name for name, _ in self._shape]

    def ties_others(self, places: list[Place]) -> bool:
        """Whether the copy has one tensor under two names, under which the model has two by now."""
        own = {place.name: place.found() for place in places}
        tied: dict[int, int] = {}
        pairs = ((id(place.raw()), id(own[place.name])) for place in self.places() if own.get(place.name) is not None)
        return any(tied.setdefault(here, there) != there for here, there in pairs)

    def look_again(self) -> None:
        """Has the copy filled again if it was converted to another dtype and back, for its values have become less precise."""
        for place in self.places():
            # A buffer that forward() has made in inference mode could not be written to outside of that mode.
            if place.is_buffer and place.raw().is_inference():
                with torch.inference_mode(False):
                    place.keep(place.raw().clone())
        if self.is_converted():
            self.forget()

    def is_converted(self) -> bool:
        """Whether the copy was converted and is in the model's dtypes again: it has other tensors than were filled, and nobody has
        written into them."""
        tensors = self._tensors()
        moved = [tensor.data_ptr() for tensor in tensors] != self._addresses
        return moved and self._has_own_dtypes(tensors) and not self.written()

    def _has_own_dtypes(self, tensors: list[torch.Tensor]) -> bool:
        return [tensor.dtype for tensor in tensors] == [dtype for _, dtype in self._shape]

    def written(self) -> list[Place]:
        """The places in the copy into which somebody has put other values."""
        if self.module is None or self.is_other():
            return []
        places, tensors = self.places(), self._tensors()
        found = {
            index
            for index, (tensor, address, writes) in enumerate(zip(tensors, self._addresses, self._writes))
            if tensor.data_ptr() == address and tensor._version != writes
        }
        if self._has_own_dtypes(tensors):
            # Parameters that were written through .data, or exchanged, neither of which PyTorch counts.
            sampled = self._sampled(tensors)
            indices = {id(tensor): index for index, tensor in enumerate(tensors)}
            found |= {indices[id(sampled[index])] for index in self._samples.written(sampled)}
        written = {id(places[index].raw()) for index in found}
        return [place for place in places if id(place.raw()) in written]

    def _sampled(self, tensors: list[torch.Tensor]) -> list[torch.Tensor]:
        """The tensors of parameters, without those that are spread over several processes."""
        parameters = (tensor for place, tensor in zip(self.places(), tensors) if not place.is_buffer)
        return [tensor for tensor in parameters if not hasattr(tensor, "to_local")]

    def _tensors(self) -> list[torch.Tensor]:
        return [place.table[place.key] for place in self.places()]


def copy_module(module: torch.nn.Module, known: dict[int, Any]) -> torch.nn.Module:
    """A copy of a model, also where copy.deepcopy refuses something that the model keeps: activations, computed weights, locks.

    known: what the copy has in the place of some parts, by the ids of these parts.
    """
    with torch.no_grad():  # otherwise copied weights of scripted modules would be results of a computation, and no weights
        made = _copy_module(module, known)
    for tensor in itertools.chain(made.parameters(), made.buffers()):
        if tensor.layout is torch.strided and 0 in tensor.stride() and not is_opaque(tensor):
            tensor.data = tensor.detach().clone()  # the elements of an expanded tensor share memory, and cannot be written to
    return made


def moved_tensors(module: torch.nn.Module, device: torch.device) -> dict[int, Any]:
    """Copies on a device of the module's tensors that are elsewhere, for copy_module(), which would copy them where they are."""
    moved: dict[int, Any] = {}
    for tensor in itertools.chain(module.parameters(), module.buffers()):
        if tensor.device != device and type(tensor) in (torch.Tensor, torch.nn.Parameter):
            value = to_cpu(tensor, copy=True) if device.type == "cpu" else tensor.detach().to(device, copy=True)
            moved[id(tensor)] = torch.nn.Parameter(value, tensor.requires_grad) if isinstance(tensor, torch.nn.Parameter) else value
    return moved


def _copy_module(module: torch.nn.Module, known: dict[int, Any]) -> torch.nn.Module:
    memo = dict(known)
    try:
        copy.deepcopy(module, memo)
    except Exception:  # noqa: BLE001 - any object in the model may refuse, and in its own way
        memo = dict(known)
        _Parts(module, memo).copy()
    for inner in module.modules():
        for name, value in inner.__dict__.items():
            if isinstance(value, types.FunctionType) and id(inner) in memo:
                memo[id(inner)].__dict__[name] = _rebind(value, memo)
    copied: torch.nn.Module = memo[id(module)]
    return copied


class _Parts:
    """Copies a model part by part. The copy shares objects that cannot be copied, but gets its own of those that refer to parts of the
    model."""

    def __init__(self, module: torch.nn.Module, memo: dict[int, Any]) -> None:
        self._memo = memo
        self._modules = list(_modules_apart(module))
        self._tensors = [
            tensor for one in self._modules for tensor in itertools.chain(one.parameters(recurse=False), one.buffers(recurse=False))
        ]
        self._ids = set(map(id, (*module.modules(), *self._tensors)))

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
    found = {name: value for name, value in (state if is_own else module.__dict__).items() if name != "_compiled_call_impl"}
    return found, type(module).__setstate__ if is_own else _complete


def _complete(made: torch.nn.Module, state: dict[str, Any]) -> None:
    made.__dict__.update(state)


def _rebind(value: Any, memo: dict[int, Any], depth: int = 0) -> Any:
    """The same function for the copied modules, if it refers to modules, as torch.compile(model.forward) does.

    copy.deepcopy() does not copy functions: the copied model would compute with the weights of the first one.
    """
    if isinstance(value, torch.nn.Module):
        return memo.get(id(value), value)
    if isinstance(value, types.MethodType):
        owner = _rebind(value.__self__, memo)
        return value if owner is value.__self__ else types.MethodType(value.__func__, owner)
    if not isinstance(value, types.FunctionType) or depth > _WRAPPERS_MAX:
        return value
    if hasattr(value, "_torchdynamo_orig_callable"):
        return _rebind(value._torchdynamo_orig_callable, memo, depth + 1)
    try:
        held = [cell.cell_contents for cell in value.__closure__ or ()]
    except ValueError:  # a variable of the closure is not set yet
        return value
    bound = [_rebind(one, memo, depth + 1) for one in held]
    if all(map(operator.is_, bound, held)):
        return value
    cells = tuple(map(types.CellType, bound))
    made = types.FunctionType(value.__code__, value.__globals__, value.__name__, value.__defaults__, cells)
    made.__kwdefaults__ = value.__kwdefaults__
    made.__dict__.update(value.__dict__)
    return made
