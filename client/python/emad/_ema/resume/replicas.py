"""Resuming under DDP. At each daemon, the first process decides and sends its status to the others as a Note."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import replace

from ..._errors import Error, TimeoutError
from ..._group.copies import Copies, Note
from ..._warn import ResumeWarning, warn
from ..pusher import Pusher
from ..reader import Reader
from ..record import Phase, Record
from ..session import Session
from ..source import Tensors
from ..state import Count, Incoming
from . import held, messages
from .decision import Action, Decision, Occasion, Reason, Run
from .resumer import Resumer


def _is_no_load(record: Record, pusher: Pusher, updates: int) -> bool:
    """Whether setting the update count to `updates` is part of normal training, and not of loading a checkpoint.

    In an open run, it counts as normal training if the count increases, or if it is changed from inside an update, as
    ModelEmaV3.update(step=...) does.
    """
    is_other = updates != record.count.updates or record.mismatch == "profiles"
    return record.phase is Phase.OPEN and (updates > record.count.updates or (pusher.is_in_step and is_other))


class Leader(Resumer):
    """The Resumer of the DDP process that pushes. It sends its decisions to the other replicas."""

    def __init__(self, session: Session, pusher: Pusher, reader: Reader, replicas: Copies, **facts: bool) -> None:
        super().__init__(session, pusher, reader, **facts)
        self._replicas = replicas
        self._loads = 0
        self._highest = 0  # The highest update count sent to the replicas since the phase was last OPEN.

    def open(self) -> None:
        super().open()
        self.announce()
        elsewhere, updates = self._replicas.elsewhere, self._record.count.updates
        if elsewhere is not None and elsewhere[0].updates != updates:
            warn(
                f"'{self._session.name}': the average on this host begins at step {updates}, and that on {elsewhere[1].host} at step "
                f"{elsewhere[0].updates}: until they have come near each other, the hosts evaluate different ones",
                ResumeWarning,
            )

    def load(self, state: Incoming) -> None:
        self._loads += 1
        super().load(state)

    def assign(self, updates: int) -> None:
        if _is_no_load(self._record, self._pusher, updates):
            self._resolve_with(Incoming(self._own_values(), updates, is_own=True, is_copy=True))
        else:
            super().assign(updates)

    def keep_changes(self, is_update: bool = False) -> None:
        was_due = self.undo.is_due
        super().keep_changes(is_update)
        if was_due and self._record.phase is Phase.OPEN:
            self.announce()

    def announce(self, has_failed: bool = False) -> None:
        session, record = self._session, self._record
        is_open = record.phase is Phase.OPEN
        note = Note(
            session.name,
            record.count.updates,
            record.specification,
            record.phase.name,
            record.ids,
            is_registered=session.trainer is not None,
            is_rollback=is_open and record.count.updates < max(record.pushed_step, self._highest),
            stored_step=self._inquiry.opening.current.step,
            loads=self._loads,
            starts_new=None if self._peeked is None else self._peeked.starts_new,
            held=None if self.held is None else self.held.address(),
            may_be_undone=self.undo.is_due,
            calls=self._pusher.calls,
            has_failed=has_failed,
            every=self._pusher.every.chosen,
        )
        self._highest = 0 if is_open else max(self._highest, note.updates)
        self._replicas.write_note(session.client, note)


class Follower(Resumer):
    """The Resumer of a DDP replica that only reads the EMA. It changes nothing at the daemon.

    Rank 0 may load a state or update the EMA while this rank does not, so each read first checks for a new status
    message (a Note) from rank 0. Such a note does not change this rank's Phase. Only this rank's own calls do.
    """

    def __init__(self, session: Session, pusher: Pusher, reader: Reader, replicas: Copies, note: Note) -> None:
        super().__init__(session, pusher, reader)
        self._replicas, self._note = replicas, note
        self._loads = 0
        self._is_own_copy = False  # Whether `held` is this process's own copy, and not a mapping of rank 0's.

    def open(self) -> None:
        self._session.commit(phase=Phase.FRESH if self._note.phase == Phase.FRESH.name else Phase.PENDING)
        self._follow(self._note)
        self._inquiry.first = Decision(Action.WAIT, Reason.UNDECIDED, self._note.updates)
        self._inquiry.opening = replace(self._inquiry.opening, current=Run(self._note.stored_step))
        self._watch_script()

    def peek(self, occasion: Occasion = "peek") -> bool:
        # If a newer EMA has taken the name, leave rank 0's notes unread. _open_run() will wait for the next one, and
        # would block if it had been consumed here.
        if self._record.phase is Phase.DISPLACED:
            return False
        for note in self._replicas.take_unread(self._session.client)[-1:]:
            self._follow(note)
        note = self._note
        if self.held is None and note.phase == Phase.LOADED.name:
            raise Error(f"'{self._session.name}': {messages.OUT_OF_REACH}")
        is_settled = self.held is not None or not self._record.is_undecided or note.phase == Phase.OPEN.name
        if is_settled:
            return False
        if self._record.phase is Phase.FRESH:
            return self._inquiry.is_loaded_late(self._script)
        if note.starts_new is not None:
            return note.starts_new
        is_replaced = self._inquiry.opening.replaces or not note.is_registered
        return is_replaced or not self._inquiry.expected(self._script).updates

    def peek_count(self) -> None:
        if self._note.starts_new is None and self._note.phase == Phase.PENDING.name:
            super().peek_count()

    def warn_if_stored_run(self, step: int) -> None:
        if self._note.starts_new is None and self._note.phase == Phase.PENDING.name:
            super().warn_if_stored_run(step)

    def give_back(self) -> None:
        """Does nothing, because rank 0 holds the name."""

    def load(self, state: Incoming) -> None:
        self._loads += 1
        self._script.start = self._script.start_view = None
        if state.header is not None:
            self._pusher.every.load(state.header.every)
        if state.updates is None and self._record.is_undecided:
            self._keep_copy(state)
            return
        self._is_own_copy = False
        self._follow(self._await(lambda note: True), is_load=True)
        if state.updates is not None:
            self._session.commit(count=Count(state.updates) if state.header is None else state.header.count)
        is_open = self._note.phase == Phase.OPEN.name
        needs_own_copy = self.held is None and state.profiles and (self._note.may_be_undone or not is_open)
        if needs_own_copy:
            self._keep_copy(state)
        self._script.assigned = None
        self._session.commit(phase=Phase.OPEN if is_open else Phase.LOADED, mismatch="none")

    def write(self, profiles: Mapping[str, Tensors], is_partial: bool) -> None:
        is_waiting = self._record.phase is not Phase.OPEN and not self._session.has_updated.is_set()
        if is_waiting and not is_partial:
            self._keep_copy(Incoming(profiles, is_copy=True))

    def assign(self, updates: int) -> None:
        if not _is_no_load(self._record, self._pusher, updates):
            super().assign(updates)
            return
        if updates < self._record.count.updates:
            # A lower count makes rank 0 roll the run back, so wait for that. Until then the daemon still serves the
            # steps that are being discarded, which a read would mistake for newer versions of the EMA.
            if not self._pusher.is_recovering:
                self._follow(self._await(lambda note: note.calls >= self._pusher.calls and not note.has_failed))
            self._session.commit_values(pushed_step=0)
        self._session.commit(count=Count(updates))

    def adapt(self) -> None:
        if self._record.phase is Phase.OPEN:
            self._session.commit(mismatch="none")

    def take_new_name(self) -> None:
        self._open_run()

    def _hold_displaced(self) -> None:
        """Waits for rank 0 to share this EMA's last values, after a newer EMA has taken over its name at the daemon.

        Rank 0 puts the values in shared memory the next time that it reads this EMA.
        """
        if self._note.phase != Phase.DISPLACED.name:
            self._follow(self._replicas.next_note(self._session.client))
        if self._note.phase == Phase.OPEN.name:  # Rank 0 has continued under a new name.
            self._session.commit_values(phase=Phase.OPEN, mismatch="none")

    def _own_values(self) -> Mapping[str, Tensors]:
        return {}

    def _surely_starts_new(self) -> bool:
        return self.peek()

    def _open_run(self, cause: str = "", is_provisional: bool = False) -> None:
        """Waits until rank 0 has decided which run to continue, and has made it the daemon's current run.

        If rank 0's phase is FRESH (the name had no stored run) and nothing was loaded, there is nothing to decide. Rank
        0 then sends no further note, so do not wait for one.
        """
        if self._record.phase is Phase.DISPLACED and self._note.phase != Phase.DISPLACED.name:
            self._note = self._replicas.next_note(self._session.client)
        done = [Phase.OPEN.name] if self._script.assigned else [Phase.OPEN.name, Phase.FRESH.name]
        note = self._await(lambda note: note.phase in done)
        if note.phase == Phase.OPEN.name:
            self._follow(note)
            # After an outage, rank 0 may have reconnected earlier than this rank. Add the updates made since then.
            if (missed := self._pusher.calls - note.calls) > 0:
                self._session.commit(count=Count(note.updates + missed))
        copy = self.held if is_provisional else None
        self._forget()
        self.held, self._is_own_copy = copy, self._is_own_copy and copy is not None
        self._session.commit_values(phase=Phase.OPEN, mismatch="none")

    def _await(self, is_wanted: Callable[[Note], bool]) -> Note:
        """Waits for a Note from rank 0 that satisfies `is_wanted`.

        Notes are skipped until rank 0 has loaded at least as many state_dicts as this rank has.
        """
        note, is_update = self._note, self._pusher.is_in_step or self._script.is_updated
        while note.loads < self._loads or not is_wanted(note):
            has_update_failed = is_update and note.has_failed and note.calls >= self._pusher.calls
            if has_update_failed:
                self._note, self._loads = note, note.loads
                # Raise TimeoutError, so that this rank handles the failure as if its own request had timed out.
                raise TimeoutError("rank 0, which averages for all, has failed")
            note = self._replicas.next_note(self._session.client)
        return note

    def _keep_copy(self, state: Incoming) -> None:
        step = self._pusher.step_of(self._record.count.updates) if state.header is None else state.header.step
        self.held, self._is_own_copy = held.of_state(self._session, state, step), True
        self._session.commit_values()

    def _follow(self, note: Note, is_load: bool = False) -> None:
        session, record, is_open = self._session, self._record, note.phase == Phase.OPEN.name
        is_news = record.phase is not Phase.OPEN or self.held is not None or note.loads != self._note.loads
        is_kept = (note.may_be_undone and not is_load) if is_open else self._is_own_copy
        try:
            if not is_kept:
                self.held, self._is_own_copy = None, False
                self.held = None if note.held is None else held.attach(session, note.held)
        except LookupError:
            # Rank 0 has already freed the shared-memory copy of the EMA that this note points to. Its next note says
            # what to read instead.
            if not is_load:
                self._follow(self._replicas.next_note(session.client))
                return
        self._note, session.has_name = note, True
        if note.every is not None:
            self._pusher.every.lower(note.every)
        session.commit(name=note.model, specification=note.schedule, ids=(tuple(note.ids[0]), tuple(note.ids[1])))
        takes_count = is_news and (is_open or self._script.assigned is None)
        if takes_count:
            # Reads wait until the daemon has reached `pushed_step`. Use 0 until the run is open, because rank 0 may
            # still roll the run back, and the daemon would then not reach the step in this note.
            pushed_step = self._pusher.step_of(note.updates) if is_open else 0
            session.commit_values(count=Count(note.updates), pushed_step=pushed_step)
