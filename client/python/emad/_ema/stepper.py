"""Updates an averaged module that the script holds, in place, with the action, form and decay that libemad gives.

The daemon makes the same update, with the same roundings. So if the module later differs from the daemon's EMA, the
script has written to it.
"""

from __future__ import annotations

import ctypes
import functools
import operator
from collections.abc import Callable, Iterable
from typing import Any, NamedTuple

import torch

from .. import _library
from .._base import abi
from .._errors import ScheduleError
from .._models.mirror import Mirror
from .._models.modules import Place, is_fixed
from .._tensors import DTYPES, describe, local_part
from .session import Session
from .unaveraged import name_of

_BATCH_VALUES = 1 << 22  # Most forms need a temporary copy of a batch.

Tensors = list[torch.Tensor]
_add_, _sub_, _sub = torch._foreach_add_, torch._foreach_sub_, torch._foreach_sub  # noqa: SLF001
_mul_, _mul, _div_ = torch._foreach_mul_, torch._foreach_mul, torch._foreach_div_  # noqa: SLF001
_lerp_, _copy_ = torch._foreach_lerp_, torch._foreach_copy_  # noqa: SLF001


def _average(form: bytes, old: Tensors, new: Tensors, decay: float) -> None:
    """Makes the operations of a form in proto/SCHEDULES.md, so that each is rounded as in the daemon."""
    if (new[0].dtype, new[0].device) != (old[0].dtype, old[0].device):
        new = [one.to(old[0].device, old[0].dtype) for one in new]
    match form:
        case b"fused":
            _lerp_(old, new, 1 - decay)
        case b"mul-add":
            _mul_(old, decay)
            _add_(old, _mul(new, 1 - decay))
        case b"mul-fused":
            _mul_(old, decay)
            _add_(old, new, alpha=1 - decay)
        case b"sub-fused":
            _sub_(old, _sub(old, new), alpha=1 - decay)
        case b"lerp":
            _mul_(steps := _sub(new, old), 1 - decay)
            _add_(old, steps)
        case b"sub":
            _mul_(steps := _sub(old, new), 1 - decay)
            _sub_(old, steps)
        case _:
            assert form == b"divide"
            # For a Python number, CUDA would multiply by the reciprocal.
            _div_(steps := _sub(new, old), old[0].new_full((), 1 / (1 - decay)))
            _add_(old, steps)


class _Batch(NamedTuple):
    """Tensors of the averaged module that an update treats alike, and where the model has their weights."""

    example: abi.CTensor
    old: Tensors
    tables: list[Any]
    keys: list[Any]


class Stepper:
    def __init__(self, session: Session, is_possible: bool) -> None:
        self._session, self._is_possible = session, is_possible
        self._start: object = None  # What `_position` is valid for.
        self._position, self._profile = abi.CPosition(), b""
        self._versions: dict[int, int] = {}  # The daemon's version numbers for the latest two steps.
        self._missed: object = None
        self.obstacle = ""
        """Why only the daemon can give the module's values, or "" if that is not known."""
        self.count = 0
        """The number of updates in place since the module was last filled."""
        self.own: dict[str, torch.Tensor] = {}
        """Copies of the buffers of a sharded model that are updated too, because the daemon has those of rank 0."""

    def is_ready(self, mirror: Mirror) -> bool:
        """Whether step() can follow the next update."""
        is_valid = self._start == self._start_of(mirror) and not mirror.is_filling
        return is_valid and mirror.is_unmoved() and self._batches(mirror) is not None

    def start(self, mirror: Mirror) -> None:
        """Asks the daemon where the schedule stands, for a module that has the newest version."""
        session, options = self._session, self._session.options
        if self._start == self._start_of(mirror) or mirror.is_stepped or min(mirror.key) <= 0:
            return
        is_rounded = options.wire is not None and session.client.is_remote
        is_unknown = session.policy != "block" or (session.topology.follows and options.every == "auto")
        if is_rounded or is_unknown or not self._is_possible:
            self.obstacle = "only the daemon knows which weights it has averaged"
            return
        shown = session.show() or {}
        row: Any = next((row for row in shown.get("profiles", ()) if row["name"] == options.profile), {})
        if "position" in row and (shown["version"], shown["step"], shown["stride"]) == (*mirror.key, 1):
            self._position = abi.CPosition(shown["step"], *row["position"])
            self._profile, self._versions = row["specification"].encode(), {shown["step"]: shown["version"]}
            self._missed, self.count, self.obstacle = self._missed_now(shown), 0, ""
            buffers = (place for place in mirror.places if place.is_buffer and session.topology.plan is not None)
            whole = (place for place in buffers if not hasattr(place.raw(), "to_local"))
            self.own = {place.name: place.table[place.key].detach().clone() for place in whole}
            mirror.cache.pop("batches", None)
            self._start = self._start_of(mirror)

    def step(self, mirror: Mirror, weight: float) -> bool:
        """Averages in the weights that were just pushed. Returns False if the module must be filled instead."""
        step, batches = self._session.record.pushed_step, self._batches(mirror)
        if batches is None or step <= self._position.step:  # The daemon ignores a step that a resumed run has.
            return False
        mirror.is_filling = True
        position, actions = self._position, {}
        with torch.no_grad():
            for example, old, tables, keys in batches:
                if id(example) not in actions:
                    position, actions[id(example)] = self._advance(example, step, weight)
                action = actions[id(example)]
                if action.action == b"noop":
                    continue
                new = [table[key] for table, key in zip(tables, keys)]
                if action.action == b"copy":
                    _copy_(old, new)
                elif old[0].numel() <= _BATCH_VALUES:
                    _average(action.form, old, new, action.decay)
                else:
                    rows = max(1, _BATCH_VALUES * len(old[0]) // old[0].numel())
                    for piece, weights in zip(torch.split(old[0], rows), torch.split(new[0], rows)):
                        _average(action.form, [piece], [weights], action.decay)
        if not mirror.is_filling or self._start != self._start_of(mirror):  # A signal handler has filled the module.
            mirror.is_filling = True
            mirror.forget()
            return False
        self._versions = {mirror.key[1]: mirror.key[0], step: mirror.key[0] + 1}
        position.step, mirror.key, mirror.is_stepped = step, (mirror.key[0] + 1, step), True
        self._position, self._start, self.count = position, self._start_of(mirror), self.count + 1
        mirror.is_filling = False
        return True

    def is_outdated(self) -> bool:
        """Whether the daemon is known to have left out an update that the module has, or to have got other values."""
        if not self._session.topology.follows:
            return self._missed != self._missed_now({})
        shown = self._session.show() or {}  # A DDP replica gets no answers to pushes.
        is_other = self._versions.get(shown.get("step", 0), shown.get("version")) != shown.get("version")
        return is_other or self._missed != self._missed_now(shown)

    def _missed_now(self, shown: dict[str, Any]) -> object:
        if self._session.topology.follows:
            return shown.get("refused"), shown.get("lost"), [row["partial"] for row in shown.get("ranks", ())]
        return None if self._session.trainer is None else self._session.trainer.missed_so_far()

    def _start_of(self, mirror: Mirror) -> object:
        return self._session.record.generation, self._session.record.specification, mirror.key

    def _advance(self, tensor: abi.CTensor, step: int, weight: float) -> tuple[abi.CPosition, abi.CAction]:
        position, action = abi.CPosition.from_buffer_copy(self._position), abi.CAction()
        given = self._profile, ctypes.byref(tensor), step, weight, ctypes.byref(position), ctypes.byref(action)
        _library.check(_library.load().emad_profile_advance(*given))
        return position, action

    def _batches(self, mirror: Mirror) -> list[_Batch] | None:
        places = self._session.source.places
        if mirror.cache.get("batches", (None,))[0] is not places:
            try:
                mirror.cache["batches"] = places, self._plan(mirror)
            except ScheduleError as error:
                mirror.cache["batches"], self.obstacle = (places, None), str(error)
        return mirror.cache["batches"][1]  # type: ignore[no-any-return]

    def _plan(self, mirror: Mirror) -> list[_Batch] | None:
        session, source = self._session, self._session.source
        marked = {*session.options.marked, *session.record.schedule.marked, *source.selection().marked}
        weights, seen = source.stepped(), set()
        examples: dict[object, abi.CTensor] = {}
        groups: dict[object, list[tuple[torch.Tensor, Place]]] = {}
        for place in mirror.places:
            if (there := weights.get(name_of(place))) is None or id(place.raw()) in seen:
                continue
            seen.add(id(place.raw()))
            # Through .data, as in ema_pytorch, so that the version counters show only the script's writes.
            tensor, weight = local_part(place.table[place.key]).data, there.table[there.key]
            if is_fixed(tensor) or not tensor.numel() or tensor.data_ptr() == weight.data_ptr():
                continue
            name = name_of(there)
            flags = there.is_buffer * abi.EMAD_TENSOR_BUFFER | (name in marked) * abi.EMAD_TENSOR_MARKED
            example = abi.CTensor(name.encode(), _number_of(weight.dtype), flags)
            action = self._advance(example, self._position.step + 1, 0)[1]
            if tensor.shape != weight.shape or tensor.is_meta or action.dtype not in (-1, _number_of(tensor.dtype)):
                self.obstacle = f"'{place.name}' is {tensor.dtype}, which is not the dtype of its EMA"
                return None
            key = action.group, tensor.dtype, tensor.device, weight.dtype, weight.device
            examples.setdefault(key, example)
            targets = (tensor, self.own[place.name]) if place.name in self.own else (tensor,)
            groups.setdefault(key, []).extend((target, there) for target in targets)
        return [
            _Batch(
                examples[key], [one for one, _ in batch], [one.table for _, one in batch], [one.key for _, one in batch]
            )
            for key, group in groups.items()
            for batch in in_batches(group, operator.itemgetter(0))
        ]


def in_batches[T](items: Iterable[T], tensor_of: Callable[[T], torch.Tensor]) -> list[list[T]]:
    """Splits the items into lists with a limited number of values of one dtype. A larger tensor stands alone."""
    batches: list[list[T]] = []
    room: dict[object, tuple[list[T], int]] = {}
    for item in items:
        tensor = tensor_of(item)
        batch, left = room.get(tensor.dtype, ([], 0))
        if tensor.numel() >= left:
            batch, left = [], _BATCH_VALUES
            batches.append(batch)
        batch.append(item)
        room[tensor.dtype] = batch, left - tensor.numel()
    return batches


@functools.cache
def _number_of(dtype: torch.dtype) -> int:
    return int(DTYPES[describe("", torch.empty(0, dtype=dtype, device="cpu"))[0]][0])
