"""Copies: the processes of DistributedDataParallel all hold the same weights, and the first one averages them for all.

A script may as well make the average in the first process alone, so that nothing here waits for the others. The first leaves
a note in the store by which the processes have found each other. The others read it, and then the average itself.

On several hosts with a daemon each, the first process of each host averages for those there: all of them hold the same weights.

The first process leaves a further note whenever reads get something else: after a load, and when it has decided what
becomes of the run (_ema/resume/replicas.py).

The store may be older than the job: torchrun keeps it while it starts the processes again. A note counts while its
writer has the EMA.
"""

from __future__ import annotations

import contextlib
import datetime
import gc
import json
import math
import os
import socket
import time
import zlib
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple

import torch

from .._connection import deadline_of
from .._errors import Error, NoModelError, NoVersionError, TimeoutError
from .._models.members import parameters_in
from .._ranks import rendezvous
from .._ranks.meeting import warn_if_slow
from .._ranks.patience import Patience
from . import shared_copy
from .replica_check import ReplicaCheck

if TYPE_CHECKING:
    from .._client import Client

_NOTE_SECONDS_MIN = 60.0  # for the first one to come, and from then on for the daemon to make progress
_OTHER_SECONDS = 5.0  # how much longer a rank waits for its EMA when rank 0 has made as many others
_LOOK_SECONDS = 0.5
_NOTE_LOOK_SECONDS = 0.05  # between two looks at a note whose writer is not there
_BEGIN_SECONDS = 0.02  # between two looks at an average that has just been registered, and has no version yet

_counts: dict[str, int] = {}  # in this process, of averages and of notes


class Note(NamedTuple):
    """What the first process says of the average."""

    model: str
    """Its name."""
    updates: int
    """Where it begins."""
    schedule: str
    phase: str
    """The name of a Phase."""
    ids: Sequence[Sequence[str]]
    """The run's ids and origins."""
    is_registered: bool
    """False: the run under the name has other tensors, and the first process has not replaced it yet."""
    is_rollback: bool
    """Whether the run had more updates before. The others must not wait for those steps."""
    stored_step: int = 0
    """Of the run that the name had."""
    loads: int = 0
    """How many states the first process has loaded."""
    starts_new: bool | None = None
    """Whether it has found for a read that a new run will start. None: it has not read."""
    held: Mapping[str, Any] | None = None
    """The address of the EMA that it holds in its own memory."""
    may_be_undone: bool = False
    """The daemon has the loaded EMA only as long as the first process is there."""
    start: Sequence[str] = ()
    """The address of the shared copy of the constructor's weights."""
    calls: int = 0
    """How many updates the script has asked for before."""
    has_failed: bool = False
    """What the next of these updates had to change has failed."""
    every: int | None = None
    """The value of every=. None: "auto" has not been chosen yet."""


class Writer(NamedTuple):
    """Who has left a note."""

    instance: int
    """Of its daemon."""
    host: str
    process: int
    """As that daemon knows it; -1: it does not."""
    token: Sequence[str]
    """The address of shared memory that lives as long as its EMA. That may have given the name back."""

    def is_there(self, client: Client, model: str) -> bool:
        """Whether it has the EMA now, as far as this process can tell: that of an earlier start has ended."""
        if client.ping().instance != self.instance:
            return True
        with contextlib.suppress(OSError):
            try:
                return bool(shared_copy.attach(self.token))
            except LookupError:
                return False
        try:
            return _first_of(client, model) == self.process
        except NoModelError:
            return False


def _first_of(client: Client, model: str) -> int | None:
    first = client.show(model)["ranks"][0]
    return int(first["pid"]) if first.get("present", first["attached"]) else None  # an earlier daemon says less


def is_replicated(parameters: Iterable[torch.Tensor]) -> bool:
    """Returns whether a DistributedDataParallel keeps these parameters equal on all ranks.

    A module does not refer to its wrapper, so the wrapper is searched for among the live objects.
    """
    own, world = set(map(id, parameters)), torch.distributed.get_world_size()
    if world == 1 or not own:
        return False
    wrappers = (one for one in gc.get_objects() if issubclass(type(one), torch.nn.parallel.DistributedDataParallel))
    groups = (
        (vars(wrapper).get("process_group"), wrapper) for wrapper in wrappers
    )  # None if its constructor has failed
    of_all_ranks = (wrapper for group, wrapper in groups if group is not None and group.size() == world)
    return any(own <= set(map(id, parameters_in(wrapper))) for wrapper in of_all_ranks)


def replicas_of(name: str | None, shapes: Mapping[str, Sequence[int]]) -> Any:
    """Returns the group that shares an EMA of a model which no wrapper shows to be replicated; None if this process has its own.

    Scripts make the EMA before DistributedDataParallel, or from its ``.module``. A rank shares rank 0's EMA if that has the same name
    and tensors. Rank 0 never waits, because it may be the only one that makes an EMA.
    """
    if name is None or not (torch.distributed.is_available() and torch.distributed.is_initialized()):
        return None
    store = rendezvous.store() if torch.distributed.get_world_size() > 1 else None
    if store is None:
        return None
    digest = zlib.crc32(repr(sorted((tensor, tuple(shape)) for tensor, shape in shapes.items())).encode())
    made, number = f"emad/made/{digest:x}/{name}", count_of("made")
    if torch.distributed.get_rank() == 0:
        store.add(made, 1)
        store.add(f"emad/made/{number}", 1)
        return torch.distributed.group.WORLD
    patience = Patience(_NOTE_SECONDS_MIN)  # rank 0 may be waiting for its daemon, to make an earlier EMA
    deadline = math.inf
    # Adding 0 reads a counter without waiting; PyTorch 1.13 has no Store.check(). A RuntimeError: the store has ended with rank 0.
    with (
        warn_if_slow("the EMA", lambda: "rank 0, to see whether it makes the same one"),
        contextlib.suppress(RuntimeError),
    ):
        while not store.add(made, 0) and time.monotonic() < deadline and not patience.is_over():
            if store.add(
                f"emad/made/{number}", 0
            ):  # rank 0 has made another EMA in its place, or one of its own before it
                deadline = min(deadline, time.monotonic() + _OTHER_SECONDS)
            time.sleep(_NOTE_LOOK_SECONDS)
        if store.add(made, 0):
            return torch.distributed.group.WORLD
    return None


def name_on_this_node(client: Client, name: str) -> str:
    """Each node of a DDP job keeps a copy of the EMA. Where they share a state directory, only rank 0's has the name itself."""
    is_taken = any(row["model"] == name and (row.get("node") or "job" in row) for row in client.list()["models"])
    return f"{name}+rank{torch.distributed.get_rank()}" if is_taken else name


class Copies:
    """This process among those that hold the same weights."""

    def __init__(self, group: Any, name: str):
        """name: the same in all of them."""
        self.is_first = torch.distributed.get_rank(group) == 0
        self.elsewhere: tuple[Note, Writer] | None = None
        """Of the first process of all, where this one is the first on another host."""
        first = torch.distributed.get_global_rank(group, 0)
        # A later average of the same name has notes of its own, because the two may be updated in any order.
        self._key = f"emad/{first}/{count_of(f'{first}/{name}')}/{name}"
        self.check = ReplicaCheck(self._key)
        before = torch.distributed.get_global_rank(group, max(0, torch.distributed.get_rank(group) - 1))
        self._distance = abs(
            torch.distributed.get_rank() - before
        )  # from the replica before; the ranks between them have other shards
        self._heard = self._key  # of the notes that this process reads
        self._store = rendezvous.store()  # a job may destroy its process group before it closes the EMA
        self._start: Sequence[str] = ()  # as Note.start
        self._last: tuple[Note, Writer] | None = None  # that was read
        self._writer: Writer | None = None  # of this process' own notes
        self._token: object = None  # keeps Writer.token alive

    def share(self, weights: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor] | None:
        """A copy of the weights, which the first process makes before its first note. None: that has no more use for it. Empty: it is out of reach."""
        if self.is_first:
            copy, self._start = shared_copy.create(weights)
            return copy
        try:
            copy = shared_copy.attach(self._start)
        except OSError:
            return {}
        except LookupError:
            return None
        alike = (name for name, one in weights.items() if name in copy and copy[name].dtype == one.dtype)
        return {name: copy[name] for name in alike if copy[name].shape == weights[name].shape}

    def tell(self, client: Client, note: Note) -> None:
        """Says what the others have to know. Only the first note needs the daemon, which may fail or restart later."""
        store, writer = self._store, self._writer
        if store is None:
            return
        if writer is None:
            self._token, token = shared_copy.create({"": torch.empty(1, device="cpu")}, "token")
            writer = Writer(client.ping().instance, socket.gethostname(), -1, token)
        if writer.process < 0 and note.is_registered and not note.has_failed:
            writer = writer._replace(process=_first_of(client, note.model) or -1)
        self._writer = writer
        for key in [self._key_at(writer.instance)] if self.elsewhere else [self._key, self._key_at(writer.instance)]:
            numbered = _next(key)
            store.set(numbered, json.dumps([note._replace(start=self._start), writer]))
            store.add(f"{numbered}/written", 1)  # unlike the note, a counter can be read without waiting

    def next_note(self, client: Client) -> Note:
        """Waits for the next note of the process that averages at this daemon."""
        return self._read(client, self._heard)[0]

    def unread(self, client: Client) -> Iterator[Note]:
        """The notes that this process has not read yet. It does not wait, and leaves them unread."""
        store, number = self._store, _counts.get(self._heard, 0) + 1
        # The store ends with rank 0, and PyTorch would then print a C++ stack trace for each request to it.
        try:
            last = self._last
            is_there = store is not None and last is not None and last[1].is_there(client, last[0].model)
            while is_there and store.add(f"{self._heard}/{number}/written", 0):
                note, writer = _note_at(store, f"{self._heard}/{number}")
                if not self._is_same_writer(writer):  # of an earlier start
                    return
                yield note
                number += 1
        except TimeoutError:  # the caller's next request would wait for the daemon again
            raise
        except (RuntimeError, Error):
            return

    def take_unread(self, client: Client) -> list[Note]:
        """The same notes, which then count as read."""
        notes = list(self.unread(client))
        _counts[self._heard] += len(notes)
        return notes

    def first_note(self, client: Client) -> Note | None:
        """What the process that averages at this daemon says. None: this one is the first on its host, whose daemon is another one."""
        local_rank, instance = os.environ.get("LOCAL_RANK", os.environ.get("SLURM_LOCALID")), client.ping().instance
        is_first_here = local_rank is None or int(local_rank) < self._distance
        self._heard = self._key if is_first_here else self._key_at(instance)
        note, writer = self._read(client, self._heard)
        if writer.instance == instance:
            self._start = note.start
            return note
        if local_rank is None:
            raise NoModelError(
                f"the average '{note.model}' is at the daemon of {writer.host}, and nothing says which process is the first one here "
                "(LOCAL_RANK): start the training with torchrun, or let all processes talk to that daemon (EMAD_SOCKET)"
            )
        self.is_first, self.elsewhere = True, (note, writer)
        return None

    def of_first(self, topic: str, mine: int, seconds: float) -> int:
        """The number that the first process of all gives for a topic. The first one does not wait, for it may be the only one here."""
        store, key = rendezvous.store(), _next(f"{self._key}/{topic}")
        if store is None:
            raise Error("these processes have no store in which the first one could tell the others")
        if self.is_first and self.elsewhere is None:
            store.set(key, str(mine))
            return mine
        seconds = max(seconds, _NOTE_SECONDS_MIN)
        patience = Patience(seconds)
        while True:
            try:
                store.wait([key], datetime.timedelta(seconds=seconds))
                return int(store.get(key))
            except RuntimeError:
                if not patience.renew():
                    raise

    def _is_same_writer(self, writer: Writer) -> bool:
        return self._last is not None and bool(writer.token) and writer.token == self._last[1].token

    def _key_at(self, instance: int) -> str:
        """Of the notes for the processes that talk to one daemon."""
        return f"{self._key}/{instance}"

    def _read(self, client: Client, key: str) -> tuple[Note, Writer]:
        """The next note under a key, if its writer is still there."""
        store, seconds = rendezvous.store(), max(client.timeout, _NOTE_SECONDS_MIN)
        if store is None:
            raise Error(
                "these processes have no store in which rank 0 could say what its EMA is called: make it on rank 0 "
                "alone, and read it elsewhere with Client.view"
            )
        with warn_if_slow(
            "the average", lambda: "the first process of DistributedDataParallel, which has to make it, too"
        ):
            note, writer = _await_note(client, store, f"{key}/{_counts.get(key, 0) + 1}", seconds, self._is_same_writer)
        count_of(key)  # only now, because a note that is late is still the next one
        self._last = note, writer
        return note, writer


def _await_note(
    client: Client, store: Any, key: str, seconds: float, is_known: Callable[[Writer], bool] = lambda _: False
) -> tuple[Note, Writer]:
    patience, work = Patience(seconds), _work_of(client)
    deadline = patience.deadline
    while True:
        try:
            store.wait([key], datetime.timedelta(seconds=max(_NOTE_LOOK_SECONDS, deadline - time.monotonic())))
        except RuntimeError as error:
            if time.monotonic() < deadline - _LOOK_SECONDS:
                raise Error(
                    "the first process of DistributedDataParallel, which averages for all, has ended before it made this average: its log "
                    "says why"
                ) from error
            # The first process may be waiting for this daemon, or that of its own host, to allocate or load a large model.
            before, work = work, _work_of(client)
            if patience.renew() or (work is not None and work != before):
                deadline = time.monotonic() + seconds
                continue
            raise TimeoutError(
                f"the first process of DistributedDataParallel has made no such average in {seconds:g} s; it averages for all"
            ) from error
        note, writer = _note_at(store, key)
        is_checked = note.is_registered and not is_known(writer)
        if not is_checked or writer.is_there(client, note.model) or time.monotonic() >= deadline:
            return note, writer
        time.sleep(_NOTE_LOOK_SECONDS)


def _work_of(client: Client) -> tuple[int, int] | None:
    """Numbers that change while the daemon allocates, reads or writes. None: it does not answer."""
    try:
        status = client.status()
    except Error:
        return None
    return status.get("work_bytes", 0), status["memory_bytes"]


def _note_at(store: Any, key: str) -> tuple[Note, Writer]:
    note, writer = json.loads(store.get(key))
    return Note(*note), Writer(*writer)


def _next(key: str) -> str:
    """Of the notes under a key, which are numbered."""
    return f"{key}/{count_of(key)}"


def count_of(key: str) -> int:
    """How often this process has come to a key, this time included."""
    _counts[key] = count = _counts.get(key, 0) + 1
    return count


def await_step(
    client: Client, model: str, step: int, timeout: float | None, is_rolled_back: Callable[[], bool]
) -> None:
    """Waits until a step that another process pushes is averaged, has been refused, or has been rolled back."""
    deadline = deadline_of(client, timeout)
    while True:
        try:
            client.view(model, min_step=step, timeout=_LOOK_SECONDS, tensors=[], part=True).close()
            return
        except TimeoutError:
            first = client.show(model, timeout)["ranks"][0]
            if (
                first["step"] is not None
                and first["step"] >= step
                and all(stage["step"] is None for stage in first["stages"])
            ):
                return
        except (NoModelError, NoVersionError):  # the other process is starting a new run
            time.sleep(_BEGIN_SECONDS)
        if is_rolled_back():
            return
        if deadline.left() == 0:
            raise TimeoutError(f"the first process has not pushed step {step} of '{model}' in {deadline.seconds:g} s")
