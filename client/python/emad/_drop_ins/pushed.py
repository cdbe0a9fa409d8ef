"""Pushed: the part of a drop-in that counts updates, and pushes the tensors as they are.

What belongs to a training step (updates, fences, the optimizer's hook) raises for mistakes in its caller's own arguments alone. Whatever
else fails there is one warning, and averaging resumes when it can.
"""

from __future__ import annotations

import functools
import logging
import math
import operator
import threading
import time
from collections.abc import Iterable, Mapping
from typing import Any, Callable, TypeVar

import torch

from .._arguments import Enclosure, enclosure_of
from .._closing import close_with
from .._device.accelerator import is_recording
from .._device.host_memory import HostMemory
from .._device.push import DevicePusher, device_of
from .._errors import (
    ChangedError,
    Error,
    FencedError,
    ForkedError,
    LimitError,
    ManifestError,
)
from .._models.compiled import uncompiled
from .._models.modules import Place, canonical_name
from .._push.every import Every, Stopwatch, auto_decay
from .._ranks.copies import Copies
from .._tensors import torch_dtype
from .._warn import warn

# If the daemon does not answer, each push waits in vain. From the second such wait in a row on, no push is tried for 2, 4, 8, ... times
# as long as the last one has waited. Pushes that fail at once, as while the daemon is away, cost nothing, and are tried each time.
_WAIT_SECONDS_MIN = 0.1
_PAUSE_SECONDS_MAX = 60.0

# An update whose weight is a whole number below this counts as so many steps. More could lead beyond 2^64 steps in all.
_STEPS_MAX = 2.0**40

Update = TypeVar("Update", bound=Callable[..., None])

_log = logging.getLogger("emad")


def in_each_step(update: Update) -> Update:
    """Decorates the method by which a training hands over its weights. torch.compile leaves it out of its graphs, and it does nothing
    while a device records one."""

    @functools.wraps(update)
    def call(self: Any, *arguments: Any, **options: Any) -> None:
        self._thread = threading.get_ident()
        if not self._is_recorded():
            update(self, *arguments, **options)

    return uncompiled(call)  # type: ignore[return-value]


class Pushed:
    """The part of a drop-in that pushes. Whoever registers it sets what has no value here."""

    name: str
    """The model's name at the daemon."""
    _client: Any = None
    _trainer: Any
    _places: Any
    """Where the tensors are."""
    _choices: dict[str, Any]
    """Further arguments of Client.trainer."""
    _metadata: dict[str, Any]
    """The attributes that the caller has given."""
    _metadata_unsent = False
    _profiles: Any
    _tell_ranks: Any
    """Methods of the part that registers."""

    _thread = 0
    """The identifier of the thread that trains."""
    _is_asynchronous = False
    """Whether weights may be copied after an update has returned, because the optimizer waits for the end of that."""

    _updates = 0
    _calls: float | None = None
    """How many calls the schedule had in the version read last. None: as many as updates."""
    _extra_steps = 0
    """What updates with weights have counted beyond one for each update."""
    _every: Every
    _stopwatch: Stopwatch
    _phase = 0
    """Of every `every` updates one has its weights copied: that whose number has this remainder."""
    _weight, _is_weighted = 0.0, False
    """Since the last push: the sum of the updates' weights, and whether one of them was no whole number."""

    _warned = False
    """Whether the user knows that the average cannot be updated at present."""
    _pause_until = 0.0
    _vain_waits = 0

    _device_buffer: int | str = "auto"
    _device: DevicePusher | None = None
    """Pushes weights that lie on an accelerator."""
    _accelerator: torch.device | None = None
    """On which the weights lie."""
    _recording_told = False

    _copies: Copies | None = None
    """The processes that hold the same weights, where several make this average."""

    @property
    def _follows(self) -> bool:
        """Whether another process pushes the weights, and this one only reads the average."""
        return self._copies is not None and not self._copies.is_first

    def _told(self, attributes: Mapping[str, Any]) -> Mapping[str, Any]:
        """Attributes as the daemon is to have them."""
        return attributes

    @property
    def every(self) -> int:
        """One update in so many takes a snapshot. With every="auto" it is 1 until it has been chosen."""
        return self._every.value

    def _stages(self) -> HostMemory | None:
        """Where a swap can keep the raw weights."""
        if self._device is not None:
            return self._device.memory
        return None if self._follows or not hasattr(self._trainer, "_background") else HostMemory(self._trainer, torch.device("cpu"))

    def fence(self) -> None:
        """Waits until the weights of the last update have been copied; then they may be changed.

        An optimizer that was given to the constructor does this by itself.
        """
        if self._trainer._in_flight:
            with self._stopwatch:
                if not self._trainer._background.gives_up():
                    self._collect()
        elif self._device is not None:
            self._device.fence()

    def _push(self, loss: float | None, metadata: Mapping[str, Any] | None, weight: float) -> None:
        """Counts an update, or several of the same weights, and hands the tensors over as they are."""
        before = self._updates - self._extra_steps - self._phase
        self._count(weight)
        handle = self._trainer._open_handle()
        enclosure = enclosure_of(loss, metadata)
        every = self._every.value
        is_due = (self._updates - self._extra_steps - self._phase) // every != before // every
        if is_due:  # otherwise the next snapshot stands for this update too
            with self._stopwatch:
                self._snapshot(handle, enclosure)
        cost = self._stopwatch.take_cost()
        if self._device is not None:
            cost = self._device.take_cost()
        if self._every.chosen is None and self._is_on_accelerator():
            self._every.choose(self.name, cost, self._auto_decay, self._agree_on_every)
        elif not self._warned:
            self._every.watch(self.name, cost, is_due)

    def _is_on_accelerator(self) -> bool:
        return self._device is not None or (self._follows and device_of(self._tensors()[:1]) is not None)

    def _auto_decay(self) -> float:
        return auto_decay(f"{name}={text}" for name, text in self._profiles(self._updates).items())

    def _agree_on_every(self, mine: int) -> int:
        if self._copies is not None:
            return self._copies.of_first("every", mine, self._client.timeout)
        return max(self._tell_ranks(mine))

    def _snapshot(self, handle: Any, enclosure: Enclosure | None) -> None:
        began = time.monotonic()
        if began < self._pause_until:
            return
        if self._is_weighted:
            enclosure = enclosure or Enclosure()
            enclosure.weight = self._weight
        self._weight, self._is_weighted = 0.0, False
        if self._follows:
            self._trainer.follow(self._updates)
            return
        mistakes: tuple[type[Exception], ...] = (TypeError, ValueError)  # the caller's, who gives other tensors than were registered
        try:
            if self._device is None:
                self._trainer._background.settle()
            if self._trainer._in_flight:
                self._collect()
            tensors = self._tensors()
            if self._device is None:
                self._gather(tensors)
            if self._device is not None:  # _gather may have found an accelerator just now
                self._hear_device()
                try:
                    self._device.check(tensors)
                except ManifestError:
                    self._fit(tensors, range(len(tensors)))
                    self._device.check(tensors)
                mistakes = ()
                self._device.push(self._updates, tensors, enclosure, may_wait=self._is_asynchronous)
                return
            mistakes = ()  # what fails from here on is not the caller's doing
            with self._trainer._enclosing(handle, enclosure):
                self._trainer._background.push(self._updates, tensors, may_wait=self._is_asynchronous)
        except Exception as error:
            if isinstance(error, mistakes):
                raise
            self._in_trouble(error, time.monotonic() - began)

    def _count(self, weight: float) -> None:
        """Counts an update. With a whole number as its weight it counts as so many steps, else as one, and the push has the weight."""
        if not 0 <= weight < math.inf:
            raise ValueError(f"an update counts as a finite number of updates, not {weight}")
        is_whole = weight == int(weight) and weight < _STEPS_MAX
        steps = int(weight) if is_whole else 1
        self._updates += steps
        self._extra_steps += max(steps - 1, 0)
        self._weight += float(weight)
        self._is_weighted |= not is_whole

    def _tensors(self) -> list[Any]:
        """The tensors that are at the places now."""
        try:
            return list(map(operator.getitem, self._tables, self._keys))
        except KeyError as error:
            raise self._gone(error.args[0]) from None

    def _fit(self, tensors: list[Any], indices: Iterable[int]) -> None:
        """Converts some of the tensors to the dtypes in which the average began, because a model may be converted while it trains."""
        for index in indices:
            source, tensor = self._trainer._sources[index], tensors[index]
            if tensor is None:
                raise self._gone(self._keys[index])
            if tensor.shape != source.shape:
                raise ManifestError(
                    f"tensor '{source.name}' of '{self.name}' is now {list(tensor.shape)}, and was {list(source.shape)}: {self._way_on()}"
                )
            dtype = torch_dtype(source.dtype)
            if tensor.dtype != dtype and tensor.is_floating_point() and dtype.is_floating_point:
                tensors[index] = tensor.detach().to(dtype)

    def _gather(self, tensors: list[Any]) -> None:
        """Brings the addresses of all tensors up to date, and copies those that the library cannot read."""
        reading = self._trainer._reading
        moved = reading.moved(tensors)
        self._fit(tensors, moved)
        if moved and self._follow_device(tensors, moved):
            return
        if moved:
            reading.take(tensors, moved, keeps=False)

    def _gone(self, key: Any) -> ManifestError:
        name = next(place.name for place in self._places.places if place.key == key and place.table.get(key) is None)
        return self._without(name)

    def _without(self, name: str) -> ManifestError:
        return ManifestError(f"tensor '{name}' of '{self.name}' is no longer in the model: {self._way_on()}")

    def _way_on(self) -> str:
        """What to do when the model has been changed so that it does not fit its average."""
        return f"a new {type(self).__name__} with name={self.name!r} and resume='adapt' goes on with the average of what has stayed"

    def _is_recorded(self) -> bool:
        """Whether the accelerator is recording a graph now, which can contain no update. The user is told once."""
        if self._accelerator is None or not is_recording(self._accelerator):
            return False
        if not self._recording_told:
            self._recording_told = True
            warn(f"'{self.name}' is not updated while a graph is recorded, nor when that is replayed: call update() after each replay")
        return True

    def _follow_device(self, tensors: list[Any], indices: Iterable[int]) -> bool:
        """If one of these tensors lies on an accelerator, all are pushed from there from now on. Returns whether that is so."""
        self._accelerator = device_of(tensors[index] for index in indices)
        if self._accelerator is None:
            return False
        self._device = DevicePusher(
            self._trainer,
            tensors,
            frozenset(index for index, place in enumerate(self._places.places) if place.is_buffer),
            device_buffer=self._device_buffer,
            policy=self._choices.get("policy", "block"),
            timeout=self._client.timeout,
            may_wait=self._is_asynchronous,
        )
        self._device_end = close_with(self, self._device.close)
        return True

    def _leave_device(self) -> None:
        if self._device is not None:
            self._device_end()
            self._device = None

    def _hear_device(self) -> None:
        """Learns what has become of earlier pushes from an accelerator."""
        if self._device is None:
            return
        outcome = self._device.take_outcome()
        if outcome is None:
            return
        self._trainer._tell_warning()
        if isinstance(outcome.failure, ChangedError):
            self._copy_at_once(outcome.failure)
        elif outcome.failure is not None:
            self._in_trouble(outcome.failure, 0.0)
        elif self._warned or self._metadata_unsent or outcome.restart_count != self._trainer._restart_count:
            self._in_health()

    def _collect(self) -> None:
        """Waits for the end of an asynchronous copy. Afterwards the weights may change."""
        began = time.monotonic()
        try:
            self._trainer.fence()
            self._in_health()
        except ChangedError as error:
            self._copy_at_once(error)
        except Exception as error:  # noqa: BLE001  # training goes on
            self._in_trouble(error, time.monotonic() - began)

    def _copy_at_once(self, error: ChangedError) -> None:
        """Something else than the optimizer changes the weights, and will again: no copy can run beside that."""
        self._is_asynchronous = False
        warn(f"'{self.name}': {error}; from now on update() copies the weights before it returns")

    def _in_trouble(self, error: Exception, waited: float) -> None:
        if not self._warned:
            self._warned = True
            what = str(error) if isinstance(error, Error) else f"{type(error).__name__}: {error}"
            is_final = isinstance(error, (FencedError, ForkedError))
            _log.info("'%s' could not be averaged", self.name, exc_info=error)
            warn(
                f"at update {self._updates} '{self.name}' could not be averaged: {what}; training goes on, "
                + ("without this average" if is_final else "averaging resumes when it can")
            )
        if waited < _WAIT_SECONDS_MIN:
            return
        if self._vain_waits:
            pause = min(waited * 2 ** min(self._vain_waits, 16), _PAUSE_SECONDS_MAX)
            self._pause_until = time.monotonic() + pause
        self._vain_waits += 1

    def _in_health(self) -> None:
        if not self._trainer._tell_restart() and self._warned:
            _log.info("'%s' is averaged again, from update %d on", self.name, self._updates)
        self._warned = False
        self._vain_waits = 0
        if self._metadata_unsent:
            self._send_metadata()

    def _send_metadata(self) -> None:
        self._metadata_unsent = False
        try:
            self._trainer.set_attributes(self._told(self._metadata))
        except LimitError:
            raise
        except Exception as error:  # noqa: BLE001  # training goes on
            self._metadata_unsent = True  # with the next update that works
            self._in_trouble(error, 0.0)

    def _look_at(self, places: list[Place]) -> None:
        self._tables, self._keys = [place.table for place in places], [place.key for place in places]

    def _bind(self, places: Any) -> None:
        """Reads the tensors from other places from now on. They must have the same names there."""
        self.fence()
        here = {canonical_name(place.name) for place in places.places}
        known = self._places.places if self._follows else self._trainer._sources
        registered = {canonical_name(source.name): i for i, source in enumerate(known)}
        for name in registered:
            if name not in here:
                raise self._without(name)
        for name in here:
            if name not in registered:
                raise ManifestError(f"tensor '{name}' of the model was not there when '{self.name}' began: {self._way_on()}")
        places.places.sort(key=lambda place: registered[canonical_name(place.name)])
        self._places = places
        self._look_at(places.places)
