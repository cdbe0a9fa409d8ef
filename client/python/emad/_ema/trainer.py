"""A Trainer with the low-level calls that the engine needs, and that are no part of the public class."""

from __future__ import annotations

import contextlib
import functools
import threading
from collections.abc import Callable, Collection, Mapping, Sequence
from ctypes import byref, c_char_p, c_uint64
from typing import Any, NamedTuple

from .. import _library
from .._base import abi as _abi
from .._base.abi import CRecognition
from .._client import Client
from .._device.pieces import all_to_cpu
from .._errors import Error, ProfileError, ProtocolError, RefusedError
from .._library import milliseconds
from .._push.arguments import Enclosure, specifications_of
from .._push.checksum import Checksum
from .._push.fences import Copier
from .._push.missed import Missed
from .._push.stages import Stages
from .._tensors import Source
from .._trainer import Trainer
from .resume.decision import Match

_NO_STEP = 2**64 - 1

_MATCHES = {
    _abi.EMAD_RECOGNIZED_NOTHING: Match.UNTRACKED,
    _abi.EMAD_RECOGNIZED_NO: Match.NONE,
    _abi.EMAD_RECOGNIZED_FIRST: Match.INITIAL,
    _abi.EMAD_RECOGNIZED_EARLIER: Match.EARLIER,
    _abi.EMAD_RECOGNIZED_NEWEST: Match.NEWEST,
}


class Recognition(NamedTuple):
    """Which snapshot of a run some weights are."""

    match: Match = Match.NONE
    step: int = 0
    last_step: int = 0
    """The run's newest step."""
    run: str | None = None
    """The id of an archived run. Older daemons have only one, and do not say it."""


def shared_step(one: str, other: str, step: int) -> int | None:
    """The last step up to `step` that two lineages have in common, or None."""
    found = int(
        _library.load().emad_lineage_shared(_library.text(one, "lineage"), _library.text(other, "lineage"), step)
    )
    return None if found == _NO_STEP else found


class EngineTrainer(Trainer):
    """One registration of an engine."""

    def __init__(
        self, client: Client, model: str, tensors: Mapping[str, Any], lineage: str | None = None, **options: Any
    ) -> None:
        """lineage: of the saved EMA with which every profile is seeded next; "" if it is not known."""
        self._lineage = lineage
        super().__init__(client, model, tensors, **options)
        self._link.remember(self)  # as Client.trainer does

    @property
    def sources(self) -> list[Source]:
        """The registered names, dtypes and shapes."""
        return self._sources

    @property
    def is_closed(self) -> bool:
        return not self._handle

    @property
    def is_copying(self) -> bool:
        """Whether a background copy may still be reading the weights."""
        return self._background.in_flight

    @property
    def copied_addresses(self) -> Collection[int]:
        """The addresses of the tensors that are being copied."""
        return self._reading.places if self._background.in_flight else ()

    @property
    def reported_restarts(self) -> int:
        """How often the user has been told that the daemon lost the registration."""
        return self._restart_count

    @property
    def run(self) -> str:
        """The id of the run; "" with a daemon that has none."""
        found = c_uint64()
        with self._lock:
            _library.check(self._library.emad_trainer_run(self._open_handle(), byref(found)))
        return f"{found.value:016x}" if found.value else ""

    @property
    def restart_count(self) -> int:
        """How often the daemon has lost the registration."""
        return int(self._facts().restart_count)

    def stages(self) -> Stages:
        """The stages, for a caller that fills them itself."""
        return Stages(
            self.model,
            self._library,
            self._handle,
            self._lock,
            self._background.loan,
            self._has_one_stage,
            self.payload_bytes,
        )

    def keep_alive(self, thing: object) -> None:
        """Keeps something that the library's thread uses until the trainer is closed."""
        self._alive.append(thing)

    def enclosing(self, enclosure: Enclosure | None) -> contextlib.AbstractContextManager[None]:
        """The push inside the with block carries this beside its values."""
        return self._enclosing(self._open_handle(), enclosure)

    def report_memory(self, text: str) -> None:
        """Adds to the report how much GPU memory is used."""
        self._memory_report = text
        self.report = self.info().report

    def fence_before_steps(self, copier: Copier) -> list[Callable[[], None]]:
        """Makes every optimizer that has one of the weights wait for their copy. Returns what ends that."""
        return self._fence_before_steps(copier)

    def join_ballot(self, ballot: int) -> None:
        """Tells the daemon that other nodes have parts of this EMA."""
        self._join_ballot(ballot)

    def waits_for(self) -> str:
        """What the daemon is waiting for before it can publish a version; "" if nothing."""
        return str(self._client.show(self.model)["waits_for"] or "")

    def continue_job(self, has_updated: threading.Event, missed: Missed) -> None:
        """Shares what counts for all of a job's registrations. Closing finishes the run only if it has updated."""
        self._ending.has_updated, self._ending.missed = has_updated, missed

    def close_for_successor(self) -> None:
        """Closes without waiting for the disk, because the run is registered again."""
        self._disk_check.is_wanted = False
        self.close()

    @functools.cached_property
    def checksum(self) -> Checksum:
        return Checksum(self._open_handle(), len(self._sources))

    def settle(self) -> None:
        """Waits until the last push has ended. Raises BusyError if the daemon has stalled."""
        with self._lock:
            self._background.settle()

    def omit(self, step: int, is_refused: bool = False) -> None:
        """Counts an update that is not pushed. is_refused: for a reason of which the user is told already."""
        with self._lock:
            if is_refused:
                self._library.emad_push_refuse(self._handle, step)
                self._note_refusals()
            else:
                self._library.emad_push_omit(self._handle, step)

    def pass_over(self, step: int) -> None:
        """Notes an update that is not due for a push, so that evaluators learn at which step training has finished."""
        with self._lock:
            self._library.emad_push_pass(self._handle, step)

    def read_later(self) -> list[int]:
        """The indices of the tensors that a background copy on the CPU reads after the update has returned."""
        if self._background.are_small:
            return []
        return [index for index, source in enumerate(self._sources) if source.is_direct and not source.is_buffer]

    def flush_quietly(self) -> None:
        """Waits until all snapshots are decided, whether they are averaged or refused."""
        with contextlib.suppress(RefusedError):
            self.flush()

    def moved(self, tensors: Sequence[Any], may_keep: bool) -> list[int]:
        """The indices of the tensors that are not where they were at the last push. may_keep: they may stay alive until the next."""
        return self._reading.moved(tensors, may_keep)

    def take(self, tensors: Sequence[Any], indices: Sequence[int]) -> None:
        """Looks up the memory of some tensors for push_taken()."""
        self._reading.take(tensors, indices, keeps=False)

    def release(self, index: int) -> None:
        """Lets go of a tensor's memory."""
        self._reading.forget(index)

    def push_taken(self, step: int, tensors: Sequence[Any], enclosure: Enclosure | None, may_wait: bool) -> None:
        """Pushes tensors on the CPU. may_wait: they do not change before fence() has returned."""
        with self._lock, self.enclosing(enclosure):
            self._background.push(step, tensors, may_wait)

    def warn_of_news(self) -> None:
        """Passes on a new warning of the daemon, and tells of new refusals."""
        self._tell_warning()
        self._tell_refusals()

    def warn_if_restarted(self) -> bool:
        """Passes on the daemon's warnings. Returns whether it has lost the registration since the last call."""
        return self._tell_restart()

    def reschedule(self, profiles: Mapping[str, str]) -> bool:
        """Changes the schedules of the registered profiles. Returns False if that takes a new registration, as with an older daemon."""
        texts = specifications_of(profiles)
        try:
            with self._lock:
                _library.check(
                    self._library.emad_reschedule(
                        self._open_handle(), (c_char_p * len(texts))(*texts), len(texts), milliseconds(None)
                    )
                )
        except (ProfileError, ProtocolError):
            return False
        return True

    def checksum_of(self, tensors: Mapping[str, Any]) -> int:
        """By which the daemon recognizes these weights. It makes no request."""
        found = c_uint64()
        with self._lock:
            handle = self._begin(all_to_cpu(tensors))
            _library.check(self._library.emad_checksum(handle, self._reading.pointers, byref(found)))
        return found.value

    def recognize(self, checksum: int, seconds: float | None) -> Recognition:
        """Compares weights with the run's snapshots. The daemon answers when all ranks have asked."""
        found = CRecognition()
        with self._lock:
            arguments = self._open_handle(), checksum, milliseconds(seconds), byref(found)
            _library.check(self._library.emad_recognize_checksum(*arguments))
        return Recognition(_MATCHES[found.recognized], found.step, found.last_step)

    def recognize_archived(self) -> Recognition:
        """Compares the weights of the last recognize() with the snapshots of the archived runs."""
        found, run = CRecognition(recognized=_abi.EMAD_RECOGNIZED_NO), c_uint64()
        with contextlib.suppress(Error), self._lock:
            _library.check(
                self._library.emad_recognize_archived(self._open_handle(), milliseconds(None), byref(found), byref(run))
            )
        if found.recognized == _abi.EMAD_RECOGNIZED_NOTHING:
            return Recognition()
        return Recognition(
            _MATCHES[found.recognized], found.step, found.last_step, f"{run.value:016x}" if run.value else None
        )

    def _open(self, unnamed: bool, arguments: tuple[Any, ...], handle: Any) -> int:
        if self._lineage is None:
            return super()._open(unnamed, arguments, handle)
        return int(
            self._library.emad_trainer_open_restoring(
                *arguments, _library.text(self._lineage, "lineage"), unnamed, handle
            )
        )

    def _tell_standing(self, start_step: int, resume: str) -> None:
        """The engine tells the user about an existing run itself, once it has decided."""
