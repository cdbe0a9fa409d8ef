"""Finds out whether the script holds a tensor of the averaged module, and frees the memory of those that it does not.

The tests can err only towards "held", which costs time and memory but gives no wrong value.
"""

from __future__ import annotations

import collections
import functools
import gc
import math
import sys
import types
from collections.abc import Callable, Collection, Iterable, Sequence
from typing import Any, NamedTuple

import torch
from torch.multiprocessing import reductions

_OBJECTS_MAX = 200_000  # References from the objects beyond these count as the script's.
CAN_COUNT = hasattr(torch._C, "_storage_Use_Count")  # noqa: SLF001
"""PyTorch 2.6's build for CPUs does not count the users of a storage, so there find_holder() moves the tensors."""


class Opaque:
    """find_holder() does not look into such an object. The script holds its EMA, but gets the module only by asking."""


_NOT_ENTERED = type, types.ModuleType, Opaque


class Holder:
    """Counts the references by which one part is held, which is much quicker than another find_holder()."""

    def __init__(self, count: Callable[[], int]) -> None:
        self._count, self._last = count, 0

    def remains(self) -> bool:
        """Whether no reference has gone since the last call."""
        last, self._last = self._last, self._count()
        return self._last >= last


def find_holder(owners: list[Any], parts: list[Any], tensors: list[torch.Tensor]) -> Holder | None:
    """Returns None if only `owners` lead to `parts`, and only `tensors` use their memory.

    `tensors` are distinct. Neither the caller's variables nor anything else may refer to the items of these lists.
    """
    if path := _held_among([*owners, parts, tensors], set(map(id, parts))):
        return Holder(lambda: sum(map(_count, path)))
    # C++ code may have a tensor, as autograd and TorchScript do. PyTorch counts that only in private.
    if (used := next((one for one in tensors if one._use_count() > 1), None)) is not None:  # noqa: SLF001
        return Holder(used._use_count)  # noqa: SLF001
    if not CAN_COUNT:
        memories = sorted(_memories(tensors), key=lambda memory: memory.byte_count)
        return Holder(int) if any(map(_outlives, memories)) else None
    users = collections.Counter(id(one.untyped_storage()) for one in tensors)
    own = _users_of(torch.empty(1, device="cpu")) - 1
    aliased = (one for one in tensors if _users_of(one) - own > users[id(one.untyped_storage())] or _is_sent(one))
    tensor = next(aliased, None)
    return None if tensor is None else Holder(lambda: _users_of(tensor))


def _held_among(owners: Sequence[object], parts: Collection[int]) -> list[object]:
    """Returns a chain of references that does not begin in `owners`, and ends in an object of `parts`, or [].

    This is the garbage collector's test, applied to the objects below `owners`: one that has more references than
    those objects account for is held from outside, and so is whatever it refers to. So cycles do not count.
    """
    found, inside = _below(owners)
    found.append(object())  # Nobody else has this one, so its count is what counting itself adds.
    *counts, own = map(_count, found)
    paths = collections.deque([one] for one, count in zip(found, counts) if count - own > inside[id(one)])
    unseen = set(map(id, found)) - {id(path[0]) for path in paths}
    while paths:
        path = paths.popleft()
        if id(path[-1]) in parts:
            return path
        for one in gc.get_referents(path[-1]):
            if id(one) in unseen:
                unseen.remove(id(one))
                paths.append([*path, one])
    return []


def _below(owners: Sequence[object]) -> tuple[list[object], collections.Counter[int]]:
    """Returns the objects below `owners`, and how many references each gets from them and from one another."""
    found: dict[int, object] = {}
    inside, closed, level = collections.Counter[int](), set(map(id, owners)), list(owners)
    while level and len(found) <= _OBJECTS_MAX:
        for function in (one for one in level if type(one) is types.FunctionType):
            closed.update((id(function.__globals__), id(getattr(function, "__builtins__", None))))
        tracked = filter(gc.is_tracked, gc.get_referents(*level))
        referents = [one for one in tracked if not issubclass(type(one), _NOT_ENTERED)]
        inside.update(map(id, referents))
        new = {key: one for one in referents if (key := id(one)) not in found and key not in closed}
        found.update(new)
        level = list(new.values())
    return list(found.values()), inside


def _count(one: object) -> int:
    return sys.getrefcount(one)


def _users_of(tensor: torch.Tensor) -> int:
    """The number of tensors, arrays and variables that have the tensor's memory, plus a constant."""
    storage = tensor.untyped_storage()
    return int(torch._C._storage_Use_Count(storage._cdata)) + _count(storage)  # noqa: SLF001


def _outlives(memory: Memory) -> bool:
    """Moves the tensors into a copy of their storage. If that storage lives on, they go back, and this returns True.

    Just dropping the storage would lose its values if it dies, and with them the script's writes.
    """
    first = memory.tensors[0][0]
    if not first.is_cpu or first.is_quantized or _is_sent(first):
        return True
    storage: Any = first.untyped_storage()
    weak = reductions.StorageWeakRef(storage)
    with torch.inference_mode(first.is_inference()):
        memory.put(storage.clone())
        del storage
        if (storage := torch.UntypedStorage._new_with_weak_ptr(weak.cdata)) is not None:  # noqa: SLF001
            memory.put(storage)
    return storage is not None


def _is_sent(tensor: torch.Tensor) -> bool:
    """Whether another process may have the tensor's memory."""
    storage: Any = tensor.untyped_storage()
    if tensor.is_cpu:
        return bool(storage.is_shared())
    return bool(reductions.shared_cache) and reductions.StorageWeakRef(storage) in reductions.shared_cache.values()


def graph_marks() -> object:
    """Returns a value that the capture of a CUDA graph changes, or None if the allocator does not show its pools.

    A graph has only the addresses of its tensors, so no count shows that it holds them.
    """
    try:
        segments = torch.cuda.memory_snapshot() if torch.cuda.is_initialized() else []
    except RuntimeError:
        return None
    pools = {(one["address"], one["allocated_size"]) for one in segments if any(one["segment_pool_id"])}
    return _captures().total(), pools


@functools.cache
def _captures() -> collections.Counter[None]:
    """Counts the captures from the first call on, where PyTorch reports them. Some allocate nothing in their pools."""
    captures = collections.Counter[None]()
    if hasattr(torch.cuda.graphs, "register_graph_capture_start_hook"):
        torch.cuda.graphs.register_graph_capture_start_hook(lambda _: captures.update([None]))
    return captures


class Memory(NamedTuple):
    """A storage, and where the module's tensors lie in it. They stay the same objects, with or without it."""

    byte_count: int
    device: torch.device
    tensors: list[tuple[torch.Tensor, int, torch.Size, tuple[int, ...]]]

    def allocate(self) -> None:
        """Puts the tensors into new memory that is not initialized."""
        self.put(torch.empty(self.byte_count, dtype=torch.uint8, device=self.device).untyped_storage())

    def put(self, storage: Any) -> None:
        for tensor, *place in self.tensors:
            tensor.data = torch.empty(0, dtype=tensor.dtype, device=self.device).set_(storage, *place)


def _memories(tensors: Iterable[torch.Tensor]) -> Iterable[Memory]:
    found: dict[int, Memory] = {}
    for tensor in tensors:
        storage = tensor.untyped_storage()
        memory = found.setdefault(id(storage), Memory(storage.nbytes(), storage.device, []))
        memory.tensors.append((tensor, int(tensor.storage_offset()), tensor.shape, tensor.stride()))
    return found.values()


def memories_of(tensors: Iterable[torch.Tensor], freed: Collection[int]) -> list[Memory]:
    """Returns the storages in which only floating-point tensors with ids in `freed` lie."""
    return [
        memory
        for memory in _memories(tensors)
        if all(id(one) in freed and (one.is_floating_point() or one.is_complex()) for one, *_ in memory.tensors)
    ]


def free(memories: Iterable[Memory]) -> None:
    """Replaces the memory by one expanded NaN, so that the tensors keep their shapes."""
    nans: dict[object, torch.Tensor] = {}
    for memory in memories:
        for tensor, _, shape, _ in memory.tensors:
            if (kind := (tensor.dtype, memory.device)) not in nans:
                nans[kind] = torch.full((), math.nan, device=memory.device).to(tensor.dtype)
            tensor.data = nans[kind].expand(shape)
