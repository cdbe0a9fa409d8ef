"""Every order of up to six events of DDP's rank 0 and a replica, played in one process and without a daemon.

The replica is the real Follower. Rank 0 is a model that applies the real events, and sends notes as Leader does.
Values are names: ("a",) is a checkpoint, and ("a", 9) its EMA after the update of step 9.

update() and flush() are made by both ranks, in either order. Any other event is one rank's alone, and the other rank
may do nothing until the next backward pass. So a replica that then waits without a limit waits for itself.
"""

import contextlib
import threading
from dataclasses import replace
from types import SimpleNamespace
from typing import NamedTuple

import emad
import pytest
from emad._ema.pusher import Pusher
from emad._ema.record import Phase, Record, Schedule
from emad._ema.resume import events, held, replica, replicas
from emad._ema.resume.reading import Preview, counted
from emad._ema.session import Session
from emad._ema.state import Count, Header, Incoming
from emad._group.copies import Note
from emad._push.every import Every
from emad._warn import Deferred

STATES = {
    name: Incoming((name,), step, None, Header(Count(step), step, every, "ema", ()))
    for name, step, every in (("a", 2, None), ("b", 8, 4))
}
STORED, MATCHED = Incoming(("stored",), 7), Incoming(("stored at 6",), 6)


class Deadlock(AssertionError):
    pass


class Copy(NamedTuple):
    state: Incoming
    step: int

    def at(self, step, updates=None):
        return Copy(self.state if updates is None else replace(self.state, updates=updates, header=None), step)


class Script:
    is_updated = False

    def drop_start(self):
        """There are no weights."""

    def marks(self):
        """Nor is there an optimizer."""


class Rank0(NamedTuple):
    record: Record
    daemon: Incoming
    """The daemon's values, and their step as `updates`."""
    notes: tuple = ()
    """Those that the replica has not received."""
    calls: int = 0
    loads: int = 0
    has_loaded: bool = False
    every: int = None
    may_be_undone: bool = False
    has_ended: bool = False

    def after(self, event, *arguments, **changes):
        return self._replace(record=event(self.record, *arguments, **changes)._replace(generation=0))

    def announced(self):
        record, reading = self.record, self.record.reading
        note = Note(
            "net", record.count.updates, "swa", record.phase.name, ((), ()), True, False, STORED.updates, self.loads,
            reading.preview and reading.starts_new, reading.copy, self.may_be_undone, (), self.calls, False, self.every,
            self.has_loaded,
        )  # fmt: skip
        return self._replace(notes=(*self.notes, note))

    def read(self):
        reading = self.record.reading
        if self.record.phase is not Phase.PENDING or reading.copy:
            return self
        if reading.state:
            state = counted(reading.state, reading.assigned or MATCHED.updates)
            return self.after(events.on_load, Copy(state, state.updates), Count(state.updates)).announced()
        previewed = self.after(events.on_preview, Preview(None, False, ("run", 6)), Count(6)).announced()
        return previewed.after(events.on_copy, Copy(MATCHED, 6)).announced()

    def load(self, state):
        loaded = self._replace(loads=self.loads + 1, has_loaded=True, every=state.header.every)
        loaded = loaded.after(events.on_load, Copy(state, state.updates), state.header.count)
        return loaded.opened() if self.record.phase is Phase.FRESH else loaded.announced()

    def write(self, state):
        written = self._replace(has_loaded=True).after(events.on_write, Incoming(state.profiles))
        return written.announced() if self.record.reading.copy else written

    def opened(self):
        reading = self.record.reading
        state = reading.state or (MATCHED if self.record.phase is Phase.PENDING else self.daemon)
        count = reading.assigned or (MATCHED.updates if state.updates is None else state.updates)
        opened = self._replace(daemon=Incoming(state.profiles, count)).after(events.on_open, count=Count(count))
        return opened.announced()

    def flush(self):
        return self._replace(may_be_undone=self.calls == 0).opened() if self.record.phase is Phase.LOADED else self

    def update(self):
        after = self._replace(has_loaded=False, may_be_undone=False)
        if self.record.phase is not Phase.OPEN:
            after = after.opened()
        elif self.has_loaded:
            after = after.announced()
        step = after.record.count.updates + 1
        after = after._replace(calls=self.calls + 1).after(Record._replace, count=Count(step))
        is_due = step % (self.every or 1) == 0
        return after._replace(daemon=Incoming((*after.daemon.profiles, step), step)) if is_due else after


class World(NamedTuple):
    rank_0: Rank0
    machine: replica.Replica
    loaded: tuple = ()
    """The values that the replica has loaded since the last update."""


class Bench:
    """Plays one event in a World. It stands in for the store and the shared memory between the ranks."""

    def __init__(self, monkeypatch):
        self.session = session = Session.__new__(Session)
        session.source, session.client, session.lock = SimpleNamespace(named=dict), None, threading.RLock()
        session.topology, session.has_updated = SimpleNamespace(follows=True, takes_every=True), threading.Event()
        session.profiles, session.record = lambda rules: ["ema"], None
        self.pusher = pusher = Pusher.__new__(Pusher)
        vars(pusher).update(_session=session, offset=0, _trial_step=0, is_in_step=False)
        pusher.every = Every(None, session.topology, pusher._on_new_every)
        expected = lambda: SimpleNamespace(updates=STORED.updates)
        opening = SimpleNamespace(replaces=False, is_asked=False)
        self.inquiry = SimpleNamespace(opening=opening, expected=expected, is_loaded_late=bool)
        self.read_warning = Deferred()
        self.follower = replicas.Follower(session, pusher, None, self, self, None)
        self.follower._has_values = lambda copy, state: copy is not None and copy.state.profiles == state.profiles
        monkeypatch.setattr(replicas, "Script", lambda _: Script())
        monkeypatch.setattr(held, "attach", self.attach)
        monkeypatch.setattr(held, "of_state", lambda _, state, step: Copy(state, step))

    def attach(self, _, copy):
        own = self.rank_0.record.reading.copy
        if self.rank_0.has_ended or own is None or own.state.profiles != copy.state.profiles:
            raise LookupError
        return copy

    def take_unread(self, _):
        notes, self.rank_0 = self.rank_0.notes, self.rank_0._replace(notes=())
        return notes

    def poll_note(self, *_):
        if not self.rank_0.notes:
            return None
        note, *later = self.rank_0.notes
        self.rank_0 = self.rank_0._replace(notes=tuple(later))
        return note

    def next_note(self, _):
        if not self.rank_0.notes:
            self.let_rank_0_call()
        if not self.rank_0.notes:
            raise Deadlock("the replica waits for a note that rank 0 does not send")
        return self.poll_note()

    def let_rank_0_call(self):
        self.rank_0, self.same_call = self.same_call(self.rank_0), lambda rank_0: rank_0

    def values(self):
        copy = self.session.record.reading.copy
        return (copy.state if copy else self.rank_0.daemon).profiles

    def play(self, world, event):
        (rank, verb, *argument), (self.rank_0, machine, self.loaded) = event.split(), world
        self.follower._last, self.session.record = machine, machine.record
        self.pusher.calls, self.pusher.every.chosen = machine.calls, machine.every
        self.inquiry.script, self.same_call = Script(), lambda rank_0: rank_0
        arguments = [STATES[name] for name in argument]
        if verb in ("update", "flush"):  # `rank` is the one that comes first.
            self.same_call = getattr(Rank0, verb)
            if rank == "0":
                self.let_rank_0_call()
            getattr(self, verb)()
            self.let_rank_0_call()
        elif rank == "1":
            getattr(self, verb)(*arguments)
        elif verb == "assign":
            self.rank_0 = self.rank_0.after(events.on_assign, 5, 5)
        else:
            self.rank_0 = (
                self.rank_0._replace(has_ended=True) if verb == "end" else getattr(self.rank_0, verb)(*arguments)
            )
        return World(self.rank_0, self.follower._state.with_record(generation=0), self.loaded)

    def load(self, state):
        self.follower.load(state)
        self.loaded = state.profiles

    def write(self, state):
        self.follower._commit(replica.on_write(self.follower._state, Copy(Incoming(state.profiles), 0)))
        self.loaded = state.profiles

    def assign(self):
        self.follower.assign(5)

    def flush(self):
        record = self.session.record
        if record.reading.copy and record.phase is not Phase.OPEN and self.follower.may_publish():
            self.follower.open_run(is_provisional=True)

    def update(self):
        session, self.loaded, self.inquiry.script.is_updated = self.session, (), True
        self.follower.end_loads()
        if session.record.phase is not Phase.OPEN or session.record.reading.copy:
            self.follower.open_run()
        count = Count(session.record.count.updates + 1)
        self.pusher.calls += 1
        session.commit(count=count, pushed_step=self.pusher.step_of(count.updates))

    def read(self):
        rank_0 = self.rank_0
        with contextlib.suppress(*[emad.Error] * rank_0.has_ended):
            self.follower.peek()
        record, own = self.session.record, rank_0.record.reading
        if record.reading.copy is None and record.pushed_step > rank_0.daemon.updates:
            raise Deadlock(f"the replica waits for step {record.pushed_step}, which rank 0 does not push")
        if self.loaded:  # "Until the next update, each rank reads the state that it has loaded."
            assert self.values() == self.loaded
        elif not (
            rank_0.has_ended or (own.state and not own.copy)
        ):  # "A rank that loads nothing reads rank 0's state."
            assert self.values() == (own.copy.state if own.copy else rank_0.daemon).profiles
        if rank_0.calls and rank_0.record.phase is Phase.OPEN and not (self.loaded or rank_0.has_loaded):
            assert (record.count, self.pusher.every.value) == (rank_0.record.count, rank_0.every or 1)


def events_in(world):
    """Yields the events that a script may have next."""
    first, second = world.rank_0.record.phase, world.machine.record.phase
    yield from ("1 read", "1 load a", "1 load b")
    if second is Phase.PENDING:  # YOLO and timm resume by writing into the EMA's module, and assigning the count.
        yield from ("1 write a", "1 assign")
    if not world.rank_0.has_ended:
        yield from ("0 read", "0 load a", "0 load b", "0 end", "0 update", "1 update")
        yield from ("0 write a", "0 assign") * (first is Phase.PENDING)
        yield from ("0 flush", "1 flush") * (first is Phase.LOADED)


def play_all(bench, start, depth):
    """Returns the number of different worlds. Orders that lead to the same one are continued only once."""
    phase, daemon = (Phase.PENDING, STORED) if start == "stored" else (Phase.FRESH, Incoming(("initial",), 0))
    record = Record("net", Schedule("swa"), "swa", Count(daemon.updates), phase)
    rank_0 = Rank0(record, daemon).announced()
    world = World(rank_0._replace(notes=()), replica.Replica(record, rank_0.notes[0]))
    orders = {bench.play(world, "0 update") if start == "training" else world: ()}
    newest = dict(orders)
    for _ in range(depth):
        worlds, newest = newest, {}
        for world, order in worlds.items():
            for event in events_in(world):
                try:
                    after = bench.play(world, event)
                except AssertionError as error:
                    raise type(error)(f"{', '.join((*order, event))}: {error}") from error
                if after not in orders:
                    orders[after] = newest[after] = (*order, event)
    return len(orders)


@pytest.mark.parametrize("depth", [5, pytest.param(6, marks=pytest.mark.long)])
@pytest.mark.parametrize("start", ["new", "stored", "training"])
def test_no_rank_waits_for_itself_and_each_reads_what_the_guide_says(monkeypatch, start, depth):
    assert play_all(Bench(monkeypatch), start, depth) > 3**depth


def test_a_replica_that_awaits_the_note_after_a_freed_copy_is_caught(monkeypatch):
    on_note = replica.on_note
    without_limit = lambda *given: replica.Wait.NOTE if on_note(*given) is replica.Wait.BRIEFLY else on_note(*given)
    monkeypatch.setattr(replica, "on_note", without_limit)
    with pytest.raises(Deadlock, match="waits for a note"):
        play_all(Bench(monkeypatch), "stored", 4)


def test_a_replica_that_only_lowers_its_interval_is_caught(monkeypatch):
    monkeypatch.setattr(Every, "take", lambda every, chosen: every.lower(chosen or 1))
    with pytest.raises(Deadlock, match="waits for step"):
        play_all(Bench(monkeypatch), "stored", 4)
