"""Finds writes that no version counter shows, by comparing a module that is updated in place with the daemon."""

from __future__ import annotations

import operator
from collections.abc import Callable, Iterable
from itertools import chain
from typing import Any

import torch

from .._device.accelerator import current_stream, has_streams
from .._device.pieces import to_cpu
from .._models.mirror import Mirror
from .._models.modules import Place, are_equal, is_finite
from .._models.samples import is_converted, row_of
from .._tensors import local_part
from .reader import Reader
from .session import Session
from .source import Tensors
from .stepper import Stepper, in_batches

_PERIOD = 64  # Updates between comparisons. A write waits for at most one and a half periods.
_ROUNDINGS = 4  # In one update, if a device rounds otherwise than the daemon.

Pairs = Iterable[tuple[torch.Tensor, torch.Tensor]]
"""Tensors of the module, or slices of them, each with the values that it has unless the script has written to it."""


class Comparison:
    """On a GPU, checksums come first, which make the host wait neither for the GPU nor for the daemon.

    The daemon has only its newest version, and lags. So the GPU sums the module at each step until a version fits.
    """

    def __init__(
        self, session: Session, reader: Reader, stepper: Stepper, pairs_of: Callable[[Tensors], Pairs]
    ) -> None:
        self._session, self._reader, self._stepper, self._pairs_of = session, reader, stepper, pairs_of
        self._own: dict[int, tuple[torch.Tensor, Any]] = {}  # By step: the sums on the CPU, and their copy's event.
        self._daemons: tuple[int, torch.Tensor] | None = None

    def is_due(self, calls: int, every: int) -> bool:
        """Call it before each update. A DDP replica's writes do not go to the daemon."""
        if calls % _PERIOD:
            return False
        (step, sums), own, self._own, self._daemons = self._daemons or (0, None), self._own, {}, None
        are_same = sums is not None and own[step][1].query() and torch.equal(own[step][0], sums)
        return 2 * self._stepper.count * every >= _PERIOD and not (are_same or self._session.topology.follows)

    def needs_sums(self, mirror: Mirror, calls: int) -> bool:
        if calls % _PERIOD < _PERIOD // 2 or self._daemons is not None or self._session.topology.follows:
            return False
        if "is on a GPU" not in mirror.cache:
            devices = {place.raw().device for place in mirror.places}
            mirror.cache["is on a GPU"] = len(devices) == 1 and has_streams(devices.pop())
        return bool(mirror.cache["is on a GPU"])

    def take_sums(self, mirror: Mirror) -> None:
        """Call it after an update in place."""
        if "summed" not in mirror.cache:
            self._reader.newest(
                lambda view: mirror.cache.update(summed=[(one, one) for one, _ in self._sent(mirror, view)])
            )
        if mirror.key[1] not in self._own:
            sums = _sums_of(mirror.cache["summed"], 0)
            self._own[mirror.key[1]] = sums.to("cpu", non_blocking=True), current_stream(sums.device).record_event()
        if (self._session.show() or {}).get("step") in self._own:
            found: list[torch.Tensor] = []
            step = self._reader.newest(lambda view: found.append(_sums_of(self._sent(mirror, view), 1))).step
            self._daemons = (step, found[-1]) if step in self._own else None

    def written(self, mirror: Mirror) -> list[Place] | None:
        """Returns the tensors that differ from the daemon's by a write, or None if it has not made the same updates.

        Marks the module as stale in that case, and if it differs in any other way.
        """
        stepper = self._stepper
        differing: dict[int, bool] = {}  # By storage: whether the difference is a write.

        def compare(view: Tensors) -> None:
            own = [(one.table[one.key], stepper.own[one.name]) for one in mirror.places if one.name in stepper.own]
            differing.clear()
            for tensor, value in chain(self._sent(mirror, view), own):
                if not (_are_equal(tensor, value) or differing.get(_storage_of(tensor))):
                    differing[_storage_of(tensor)] = self._is_written(tensor, value)

        has_version = mirror.key != (0, 0) and self._reader.read(None, compare, is_alone=True)[:2] == mirror.key
        if not has_version or stepper.is_outdated():
            mirror.forget()
            return None
        if not all(differing.values()):
            mirror.forget()
        return [place for place in mirror.places if differing and differing.get(_storage_of(place.raw()))]

    def _sent(self, mirror: Mirror, view: Tensors) -> Pairs:
        """Leaves out the buffers of which the stepper has copies."""
        own = {_storage_of(place.raw()) for place in mirror.places if place.name in self._stepper.own}
        pairs = self._pairs_of(view)
        return (pair for pair in pairs if _storage_of(pair[0]) not in own) if own else pairs

    def _is_written(self, tensor: torch.Tensor, value: torch.Tensor) -> bool:
        now, value = to_cpu(tensor), to_cpu(value)
        if not is_finite(now) or is_converted(value, now):
            return False
        # On shards, a difference on one rank alone would start a collective there.
        if not now.is_floating_point() or (tensor.is_cpu and self._session.topology.plan is None):
            return True
        limit = _ROUNDINGS * self._stepper.count * torch.finfo(value.dtype).eps * value.abs().max().item()
        return (now - value.to(now.dtype)).abs().max().item() > limit


def _are_equal(tensor: torch.Tensor, value: torch.Tensor) -> bool:
    # to_cpu() and the checks in are_equal() take longer than the comparison.
    if tensor.is_cpu and value.is_cpu and (dtype := tensor.dtype) is value.dtype and dtype.itemsize > 1:
        return torch.equal(tensor, value)
    return tensor.is_meta or are_equal(to_cpu(tensor), to_cpu(value, tensor.dtype))


def _storage_of(tensor: torch.Tensor) -> int:
    return int(local_part(tensor).untyped_storage().data_ptr())


def _sums_of(pairs: Pairs, side: int) -> torch.Tensor:
    """Returns checksums of one side of the pairs. Joined tensors take few kernel launches."""
    sums = []
    for batch in in_batches(pairs, operator.itemgetter(0)):
        flat = [pair[side].detach().reshape(-1).to(pair[0].dtype) for pair in batch]
        is_aligned = len(flat) == 1 and not flat[0].storage_offset()  # The checksum depends on the alignment.
        sums.append(row_of(flat[0] if is_aligned else torch.cat(flat)).long())
    return torch.cat(sums)
