"""Pushing weights that lie on accelerators: update() begins a copy into a stage, and the library's thread does the rest."""

from __future__ import annotations

import atexit
import operator
import os
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from contextlib import AbstractContextManager
from ctypes import c_uint32
from typing import Any, NamedTuple, Protocol

import torch

from .. import _library
from .._base import abi as _abi
from .._base.closing import program_ends
from .._errors import Error, RefusedError, TimeoutError
from .._library import SLICE_SECONDS
from .._push import fences
from .._push.arguments import Enclosure
from .._push.layout import layout_of
from .._push.pace import Cost
from .._push.stages import Stages
from .._tensors import Source, torch_dtype
from .accelerator import current_stream, has_streams, keep_in_child
from .filling import Filling, Push
from .host_memory import HostCopy, HostMemory, no_stage
from .launches import Launches
from .model import Snapshot, Snapshots

_PAUSE_SECONDS = 0.0005  # between two looks for a stage

# A second stage takes as much host memory as the weights, for good. So the daemon is asked for one only after the device has been idle
# for want of a stage in this many pushes in a row. By then the start is over, and every="auto" has been chosen.
_STALLS_MAX = 28
# It is also asked when one push has kept the device idle for longer than averaging can take, because it may be gone.
_IDLE_SECONDS_MAX = 1.0
_BYTES_PER_SECOND_MIN = 250e6


class Registration(Protocol):
    """What pushes from a GPU need of a trainer. EngineTrainer describes each."""

    @property
    def sources(self) -> list[Source]: ...
    @property
    def restart_count(self) -> int: ...
    def stages(self) -> Stages: ...
    def release(self, index: int) -> None: ...
    def keep_alive(self, thing: object) -> None: ...
    def enclosing(self, enclosure: Enclosure | None) -> AbstractContextManager[None]: ...
    def report_memory(self, text: str) -> None: ...
    def fence_before_steps(self, copier: fences.Copier) -> list[Callable[[], None]]: ...


class Outcome(NamedTuple):
    """What has become of a push."""

    failure: Exception | None
    restart_count: int
    """How often the daemon had lost the registration."""


class DevicePusher:
    """Pushes the tensors of a trainer's registration while training goes on."""

    def __init__(
        self,
        trainer: Registration,
        tensors: Sequence[Any],
        buffers: Collection[int],
        *,
        device_buffer: str | int,
        policy: str,
        timeout: float,
        may_wait: bool = False,
    ):
        """buffers: the indices of tensors that a forward pass may change. may_wait: as push() will be told."""
        self._trainer, self._stages = trainer, trainer.stages()
        self._device_buffer = device_buffer
        self._may_wait = may_wait
        self._skips = policy == "skip"
        self._timeout = timeout
        self._process = os.getpid()
        self._layout = layout_of(trainer.sources)
        self._buffers = buffers
        self._snapshots: Snapshots | None = None
        self._latest: Snapshot | None = None
        self._has_seen_step = False  # since the latest push the optimizer has said that it changes the weights
        self._checked: Sequence[Any] = []  # the tensors that fitted last: a tuple of them, or the ids of a list's
        self._dtypes = [torch_dtype(source.dtype) for source in trainer.sources]
        for index in range(len(trainer.sources)):
            trainer.release(index)  # the memory that was needed to push the start
        self._watch: list[Callable[[], None]] = []  # ends the calls by optimizers that emad was not given
        self.check(tensors)
        device = device_of(tensors)
        assert device is not None
        self._device = device
        self.memory = HostMemory(self._stages, device)
        """The stages, which a swap may borrow."""
        self._stalls = 0 if self._stages.has_one else _STALLS_MAX
        self._cost = Cost()  # of the host, in all
        self._cost_taken = Cost()
        self._filling = Filling(device)
        trainer.keep_alive(self._filling)
        self._failure: Exception | None = None  # of an earlier push: the library told it when the latest began
        self._has_broken_off = False
        self._begun = 0  # the number of the latest push
        self._reported = 0  # the number of the latest push of which the caller knows what has become
        fences.add(self)
        keep_in_child(self)

    def check(self, tensors: Sequence[Any]) -> None:
        """Looks at tensors that are to be pushed. ManifestError, TypeError: they are not those of the registration."""
        # A tuple that comes again has the same tensors. Of a list the ids alone are kept, because others may hold its tensors weakly.
        known = tensors if isinstance(tensors, tuple) else list(map(id, tensors))
        is_known = known is self._checked or (isinstance(known, list) and known == self._checked)
        if not is_known or self._snapshots is None or not self._snapshots.fit(tensors):
            self._checked = []
            self._follow(tensors)
            self._checked = known

    def push(self, step: int, tensors: Sequence[torch.Tensor], enclosure: Enclosure | None, may_wait: bool) -> None:
        """Hands over tensors as they are. They may change at once.

        may_wait: whoever changes a weight that is no buffer calls fence() before. This is only relied on if on_step()
        has been called since the last push. BusyError: the daemon has stalled.
        """
        with self._stages.lock:
            if may_wait != self._may_wait:
                self._may_wait = may_wait
                self._follow(tensors)
            stage, number = no_stage(), self._begun + 1
            try:
                copy = self._copy_free(stage)
                if copy is None:
                    self._stages.omit(step)
                    return  # the next snapshot stands for this one too
                assert self._snapshots is not None
                may_wait, self._has_seen_step = may_wait and self._has_seen_step, False
                self._latest = snapshot = self._snapshots.prepare(tensors)
                self._filling.pushes[number], self._begun = Push(step, copy, snapshot), number
                launches = Launches(current_stream(self._device))
                self._snapshots.start(snapshot, tensors, copy.memory, launches)
                if not may_wait:
                    self.fence()
                with self._trainer.enclosing(enclosure):
                    self._begin(number)
            except BaseException:
                if self._begun == number:
                    self._has_broken_off = True  # after Ctrl-C nobody knows whether the library has got the push
                else:
                    self.memory.undo_take(stage)
                raise
            self._cost = self._cost.plus(launches.cost())

    def read_later(self) -> list[int]:
        """The indices of the tensors that are read after push() has returned."""
        return [] if self._snapshots is None else self._snapshots.read_later

    def fence(self) -> None:
        """From now on the weights that were handed over may change: the device itself waits for the copy."""
        with self._stages.lock:  # another thread's fence_all() must not find a snapshot that push() has not started yet
            if self._latest is not None:
                self._latest.fence()
                self._latest = None

    def on_step(self) -> None:
        """Called when the optimizer changes the weights, but not when a graph repeats a step that was recorded."""
        self._has_seen_step = self._snapshots is not None and not self._snapshots.are_recorded()

    def take_outcome(self) -> Outcome | None:
        """What has become of the latest push that has ended; None: the caller knows that already."""
        ended = self._filling.ended
        failure, self._failure = self._failure, None
        try:
            self._stages.check()
        except Error as error:
            failure = failure or self._known(error)
        if failure is not None:
            self._reported = self._begun  # one of them has failed, and nothing says which
        elif ended <= self._reported:
            return None
        else:
            self._reported = ended
        return Outcome(failure, self._trainer.restart_count)

    def take_cost(self) -> Cost:
        """How long pushes have kept the device idle since the last call."""
        total = self._cost.plus(Cost(queue=self._filling.next_seconds, copy=self._filling.fence_seconds))
        cost, self._cost_taken = Cost(*map(operator.sub, total, self._cost_taken)), total
        return cost

    def drain(self, timeout: float | None = None) -> None:
        """Waits until the daemon has been told of everything, or does not answer."""
        deadline = None if timeout is None else time.monotonic() + timeout
        while self._stages.settle(SLICE_SECONDS) == _abi.EMAD_ETIMEOUT:
            if deadline is not None and time.monotonic() >= deadline:
                raise TimeoutError(f"the latest weights have not been handed over in {timeout:g} s")
        self._abandon()

    def close(self) -> None:
        """Waits for what is under way, and frees device memory and pinned memory. At the end of the program Ctrl-C gives up what is not copied yet."""
        if os.getpid() != self._process:
            return
        try:
            self.drain()
        except KeyboardInterrupt:
            if program_ends():
                self._filling.is_given_up = True
            else:
                atexit.register(self.close)  # the copy goes on until then
            raise
        while self._watch:
            self._watch.pop()()
        for push in [
            *self._filling.pushes.values(),
            self._filling.latest,
        ]:  # a daemon that does not answer holds them up
            if push is not None:
                push.snapshot.synchronize()
        self._snapshots, self._latest, self._checked = None, None, []
        if self._stages.settle(0) == 0:
            self._filling.latest = None
        self.memory.close()

    def _abandon(self) -> None:
        """Frees the stages of pushes that an exception or Ctrl-C has stopped before the library got them."""
        if self._has_broken_off and self._stages.settle(0) == 0:  # then its thread has taken all pushes that it got
            while self._filling.pushes:
                _, push = self._filling.pushes.popitem()
                push.snapshot.synchronize()
                push.snapshot.release()
                self.memory.give_back(push.copy)
            self._has_broken_off = False

    def _begin(self, number: int) -> None:
        """Leaves the push to the library's thread."""
        push = self._filling.pushes[number]
        earlier = self._stages.push(push.step, push.copy.stages, push.copy.stage, self._filling.callback, number)
        self._failure = self._known(earlier) or self._failure

    def _known(self, failure: Error | None) -> Exception | None:
        """If the thread has left out a snapshot, its own reason in the place of the library's."""
        if isinstance(failure, RefusedError) and self._filling.failure is not None:
            known, self._filling.failure = self._filling.failure, None
            return known
        return failure

    def _follow(self, tensors: Sequence[torch.Tensor]) -> None:
        """Goes on with other tensors: sharded models make new ones each time, and the model may have been moved."""
        sources = self._trainer.sources
        for source, dtype, tensor in zip(sources, self._dtypes, tensors):
            found = getattr(tensor, "dtype", None)
            # The copy converts, so that model.half() needs no converted weights on the device.
            converts = isinstance(found, torch.dtype) and found.is_floating_point and dtype.is_floating_point
            if (found is not dtype and not converts) or tensor.shape != source.shape:
                source.check(tensor)
        before = self._snapshots
        devices = [tensor.device for tensor in tensors]
        if (
            before is not None
            and (before.is_fenced, before.devices) == (self._may_wait, devices)
            and before.fit(tensors)
        ):
            return
        self.fence()
        before = self._snapshots = None  # its buffers make room for the new ones
        self._snapshots = Snapshots(
            sources, tensors, self._layout, self._buffers, self._device_buffer, is_fenced=self._may_wait
        )
        self._trainer.report_memory(self._snapshots.report)
        if self._snapshots.read_later and not self._watch:
            self._watch = self._trainer.fence_before_steps(self)

    @property
    def addresses(self) -> Collection[int]:
        """Of the weights that must not change before fence()."""
        latest = self._latest
        return () if latest is None else latest.addresses

    def _copy_free(self, stage: c_uint32) -> HostCopy | None:
        """A stage to copy to; None: there is none, and the policy is to skip."""
        self._stages.loan.recall()
        self._abandon()
        copy, idle = self.memory.take(0, stage), 0.0
        if copy is None:
            copy, idle = self._await_stage(stage)
        self._cost = self._cost.plus(Cost(queue=idle))
        if self._stalls < _STALLS_MAX:
            self._stalls = self._stalls + 1 if idle else 0
        return copy

    def _await_stage(self, stage: c_uint32) -> tuple[HostCopy | None, float]:
        """Waits for a stage. Also returns for how long the device was idle meanwhile: until then waiting costs the step nothing."""
        training, idle = current_stream(self._device), 0.0
        idle_max = min(_IDLE_SECONDS_MAX + self._layout.byte_count / _BYTES_PER_SECOND_MIN, self._timeout / 2)
        before, is_asked = time.monotonic(), False
        while True:
            code = self._stages.settle(0)
            if code != _abi.EMAD_ETIMEOUT:
                _library.check(code)
            copy = self.memory.take(SLICE_SECONDS if self._skips else 0, stage)
            now = time.monotonic()
            idle += now - before if training.query() else 0.0
            before = now
            if copy is not None or self._skips:
                return copy, idle
            if idle > idle_max:
                self._stalls = _STALLS_MAX
            may_ask = self._stalls >= _STALLS_MAX  # asking makes the daemon allocate a second stage
            if may_ask and (code == 0 or not is_asked):
                if is_asked:
                    self._stages.check()
                self._failure, is_asked = self._known(self._stages.reserve()) or self._failure, True
            time.sleep(_PAUSE_SECONDS)
            self._abandon()


def device_of(tensors: Iterable[Any]) -> torch.device | None:
    """The first device of these tensors that copies by itself."""
    devices = {tensor.device: None for tensor in tensors if isinstance(tensor, torch.Tensor)}
    return next(filter(has_streams, devices), None)
