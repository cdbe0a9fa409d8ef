"""Resuming under DDP. At each daemon, the first process decides and sends its status to the others as a Note."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Callable, Mapping
from dataclasses import replace

from ..._device.pieces import to_cpu
from ..._errors import Error, TimeoutError
from ..._group.copies import Copies, Note
from ..._models.modules import are_equal
from ..._models.optimizers import weakly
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

# A replica that loads a state waits for rank 0's load, because mapping rank 0's copy saves memory. Rank 0 may load much
# later or never, so the wait is limited to a few seconds, plus the time to read the state from a slow disk.
_LOAD_SECONDS = 10.0
_LOAD_ELEMENTS_PER_SECOND = 10e6


def _is_no_load(record: Record, pusher: Pusher, updates: int) -> bool:
    """Whether setting the update count to `updates` is part of normal training, and not of loading a checkpoint.

    In an open run, it counts as normal training if the count increases, or if it is changed from inside an update, as
    ModelEmaV3.update(step=...) does.
    """
    is_other = updates != record.count.updates or record.mismatch == "profiles"
    return record.phase is Phase.OPEN and (updates > record.count.updates or (pusher.is_in_step and is_other))


def _is_training_step(session: Session, pusher: Pusher) -> bool:
    """Whether values that the script has written into the EMA arrive during training, and so are not a load."""
    return pusher.is_in_step and session.has_updated.is_set()


class Leader(Resumer):
    """The Resumer of the DDP process that pushes. It sends its decisions to the other replicas."""

    def __init__(self, session: Session, pusher: Pusher, reader: Reader, replicas: Copies, **facts: bool) -> None:
        super().__init__(session, pusher, reader, **facts)
        self._replicas = replicas
        self._loads = 0
        self._has_loaded = False  # Whether the script has loaded a state since its last update.
        pusher.announce = weakly(self.announce)
        self._highest = 0  # The highest update count sent to the replicas since the phase was last OPEN.

    def open(self) -> None:
        super().open()
        if self._replicas.elsewhere is None and self._opener.has_run():
            self._replicas.announce_stored_run((self._session.show() or {}).get("last_update_us") or 0)
        self.announce()

    def load(self, state: Incoming) -> None:
        self._loads, self._has_loaded = self._loads + 1, True
        super().load(state)

    def write(self, profiles: Mapping[str, Tensors], is_partial: bool) -> None:
        self._has_loaded |= not (is_partial or _is_training_step(self._session, self._pusher))
        super().write(profiles, is_partial)

    def end_loads(self) -> None:
        had_loaded, self._has_loaded = self._has_loaded, False
        if had_loaded and self._record.phase is Phase.OPEN:  # In any other phase, opening the run sends the note.
            self._replicas.write_note(self._session.client, self._status()._replace(is_rollback=False))

    def assign(self, updates: int) -> None:
        if _is_no_load(self._record, self._pusher, updates):
            self._opener.resolve_with(Incoming(self._own_values(), updates, is_own=True, is_copy=True))
        else:
            super().assign(updates)

    def keep_changes(self, is_update: bool = False) -> None:
        was_due = self.undo.is_due
        super().keep_changes(is_update)
        if was_due and self._record.phase is Phase.OPEN:
            self.announce()

    def announce(self, has_failed: bool = False) -> None:
        note = self._status()._replace(has_failed=has_failed)
        self._highest = 0 if self._record.phase is Phase.OPEN else max(self._highest, note.updates)
        self._replicas.write_note(self._session.client, note)

    def _status(self) -> Note:
        session, record = self._session, self._record
        is_open = record.phase is Phase.OPEN
        return Note(
            session.name,
            record.count.updates,
            record.specification,
            record.phase.name,
            record.ids,
            is_registered=session.trainer is not None,
            is_rollback=is_open and record.count.updates < max(record.pushed_step, self._highest),
            stored_step=self._inquiry.opening.current.step,
            loads=self._loads,
            starts_new=None if self._pending.peeked is None else self._pending.peeked.starts_new,
            held=None if self.held is None else self.held.address(),
            may_be_undone=self.undo.is_due,
            calls=self._pusher.calls,
            every=self._pusher.every.chosen,
            has_loaded=self._has_loaded,
        )


class Follower(Resumer):
    """The Resumer of a DDP replica that only reads the EMA. It changes nothing at the daemon.

    Rank 0 may load a state or update the EMA while this rank does not, so each read first checks for a new status
    message (a Note) from rank 0. Such a note does not change this rank's Phase. Only this rank's own calls do.

    A state that this rank loads itself stays its EMA until the next update, whatever rank 0 loads. The rank copies the
    state only if rank 0 does not have the same one.
    """

    def __init__(self, session: Session, pusher: Pusher, reader: Reader, replicas: Copies, note: Note) -> None:
        super().__init__(session, pusher, reader)
        self._replicas, self._note = replicas, note
        self._loads = 0
        self._has_loaded = False  # Whether this rank has loaded a state, and neither it nor rank 0 has updated since.
        self._is_own_copy = False  # Whether that state is in this process's own memory, and not in rank 0's.
        self._has_own_count = False  # Whether that state has an update count.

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
        notes = self._replicas.take_unread(self._session.client)
        for note in notes:
            self._check_loaded_state(note)
        if notes:
            self._follow(notes[-1])
        if self._has_loaded:
            if self.held is not None and not self._has_own_count:  # The count may have changed since the load.
                self._pending.held = self.held._replace(step=self._pusher.step_of(self._record.count.updates))
            return False
        note = self._note
        if self.held is None and note.phase == Phase.LOADED.name:
            raise Error(f"'{self._session.name}': {messages.OUT_OF_REACH}")
        is_settled = self.held is not None or not self._record.is_undecided or note.phase == Phase.OPEN.name
        if is_settled:
            return False
        if self._record.phase is Phase.FRESH:
            return self._inquiry.is_loaded_late(self._pending.script)
        if note.starts_new is not None:
            return note.starts_new
        is_replaced = self._inquiry.opening.replaces or not note.is_registered
        return is_replaced or not self._inquiry.expected(self._pending.script).updates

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
        self._pending.script.start = self._pending.script.start_view = None
        if state.header is not None:
            self._pusher.every.load(state.header.every)
        if state.updates is None and self._record.is_undecided:
            self._keep_copy(state)
            return
        if self._has_loaded and self.held is not None and not state.profiles:  # The script has only set the count.
            state = replace(state, profiles=self.held.state.profiles, is_copy=True)
        note = self._catch_up(self._loads - 1) if state.profiles else self._await(lambda note: True)
        self._has_loaded = self._is_own_copy = False
        self._follow(note, is_load=True)
        if state.updates is not None:
            self._session.commit(count=Count(state.updates) if state.header is None else state.header.count)
        if state.profiles and not self._is_shared(state):
            self._keep_copy(state)
            self._session.commit(pushed_step=0)  # The daemon may never reach the step of this state.
        self._has_loaded, self._has_own_count = bool(state.profiles), state.updates is not None
        self._pending.script.assigned = None
        is_open = note.phase == Phase.OPEN.name and not self._is_own_copy
        self._session.commit(phase=Phase.OPEN if is_open else Phase.LOADED, mismatch="none")

    def write(self, profiles: Mapping[str, Tensors], is_partial: bool) -> None:
        if _is_training_step(self._session, self._pusher):
            return
        if self._has_loaded and self.held is not None:
            before = self.held.state
        elif is_partial:
            return
        else:
            has_others = self._record.phase is Phase.OPEN and len(self._session.profiles(rules=())) > 1
            before = self._reader.incoming() if has_others else Incoming({})
        self._keep_copy(replace(before, profiles={**before.profiles, **profiles}, is_copy=True))

    def end_loads(self) -> None:
        is_behind = self._has_loaded and self._note.loads > self._loads
        if is_behind and self._record.phase is Phase.OPEN:  # The update must wait until rank 0 has opened its run.
            self._session.commit(phase=Phase.LOADED)
        self._has_loaded = False

    def show(self) -> None:
        # Rank 0 publishes its own state. There is nothing to wait for unless it has made the same number of loads.
        if self._record.is_undecided or self._note.loads == self._loads or not self._has_loaded:
            super().show()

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
            self._has_loaded = False
            self._follow(self._await_displaced())
        if self._note.phase == Phase.OPEN.name:  # Rank 0 has continued under a new name.
            self._session.commit_values(phase=Phase.OPEN, mismatch="none")

    def _own_values(self) -> Mapping[str, Tensors]:
        return {}

    def _surely_starts_new(self) -> bool:
        return self.peek()

    def _open_run(self, cause: str = "", is_provisional: bool = False) -> None:
        """Waits until rank 0 has decided which run to continue, and has made it the daemon's current run.

        If rank 0's phase is FRESH (the name had no stored run) and nothing was loaded, there is nothing to decide, so
        do not wait.
        """
        if self._record.phase is Phase.DISPLACED and self._note.phase != Phase.DISPLACED.name:
            self._note = self._await_displaced()
        done = [Phase.OPEN.name] if self._pending.script.assigned else [Phase.OPEN.name, Phase.FRESH.name]
        followed, is_update = self._note, self._pending.script.is_updated and not is_provisional
        if self._note.loads < self._loads:  # This rank may have loaded more states than rank 0 ever will.
            self._note = self._catch_up(0)
            self._loads = self._note.loads
        note = self._await(lambda note: note.phase in done and not (is_update and note.has_loaded))
        self._has_loaded &= is_provisional
        if is_update:
            self._loads = note.loads
        is_opened = note.phase == Phase.OPEN.name and (note is not followed or self._record.phase is not Phase.OPEN)
        if is_opened or self._record.phase is Phase.LOADED:
            self._follow(note)
        if self._has_loaded and self._is_own_copy:  # flush() has published rank 0's state, which may be another.
            return
        copy = self.held if is_provisional else None
        self._pending.forget()
        self._pending.held = copy
        self._session.commit_values(phase=Phase.OPEN, mismatch="none")

    def _await_displaced(self) -> Note:
        """Waits until rank 0 reports that it has lost the EMA's name too."""
        while True:
            note = self._replicas.next_note(self._session.client)
            if note.phase == Phase.DISPLACED.name or note.model != self._session.name or note.has_failed:
                return note

    def _catch_up(self, loads_min: int) -> Note:
        """Returns rank 0's note for this rank's latest load, or else its latest note after a limited wait.

        It does not wait while rank 0 has made fewer than `loads_min` loads, as it has then missed an earlier one too.
        """
        session, note = self._session, self._note
        elements = sum(one.numel() for one in session.source.named().values()) * len(session.profiles(rules=()))
        deadline = time.monotonic() + _LOAD_SECONDS + elements / _LOAD_ELEMENTS_PER_SECOND
        with contextlib.suppress(TimeoutError):  # If the daemon hangs, the next request to it reports that.
            while not self._is_recent(note):
                later = self._replicas.poll_note(session.client, deadline if note.loads >= loads_min else 0)
                if later is None:
                    break
                note = later
        return note

    def _is_recent(self, note: Note) -> bool:
        """Whether rank 0 had made as many loads and updates as this rank when it wrote the note."""
        return note.loads >= self._loads and note.calls >= self._pusher.calls

    def _is_shared(self, state: Incoming) -> bool:
        """Whether this rank can read `state` from rank 0's shared memory or from the daemon, instead of copying it."""
        session, note, weights = self._session, self._note, self._session.source.named()

        def has_values(kept: Tensors, given: Tensors) -> bool:
            # Rank 0 may have replaced values that were saved in the model's dtype with the daemon's exact ones.
            return all(
                any(
                    are_equal(to_cpu(kept[name], dtype).to(value.dtype), to_cpu(value))
                    for dtype in (value.dtype, weights[name].dtype)
                )
                for name, value in given.items()
            )

        def has_profile(profile: str, given: Tensors) -> bool:
            if self.held is not None:
                return has_values(self.held.state.profiles[profile], given)
            with session.client.view(session.name, profile, part=True) as view:
                return has_values(session.source.seed_of_view(view.state_dict()), given)

        # Rank 0's next load would overwrite a run without updates at once.
        stays_at_daemon = note.phase == Phase.OPEN.name and note.updates > 0 and not note.may_be_undone
        is_same_load = self._is_recent(note) and state.updates in (None, note.updates)
        if is_same_load and (self.held is not None or stays_at_daemon):
            with contextlib.suppress(Error, LookupError):
                return all(has_profile(*one) for one in state.profiles.items())
        return False

    def _check_loaded_state(self, note: Note) -> None:
        """Gives up the state that this rank has loaded if `note` says that rank 0 has updated or overwritten it."""
        if not (self._has_loaded and note.phase == Phase.OPEN.name and self._is_recent(note)):
            return
        if not note.has_loaded:
            self._has_loaded = False
        elif self.held is None and note.loads > self._loads:
            self._has_loaded = False
            text = (
                "this rank's load_state_dict() was overridden: all ranks share one EMA, and rank 0 has loaded "
                "another state_dict into it since"
            )
            warn(
                f"'{self._session.name}': {text}. Load the same state_dict on all ranks, and call dist.barrier() "
                "before each load",
                ResumeWarning,
            )

    def _await(self, is_wanted: Callable[[Note], bool]) -> Note:
        """Waits for a Note from rank 0 that satisfies `is_wanted`.

        Notes are skipped until rank 0 has loaded at least as many state_dicts as this rank has.
        """
        note, is_update = self._note, self._pusher.is_in_step or self._pending.script.is_updated
        while note.loads < self._loads or not is_wanted(note):
            has_update_failed = is_update and note.has_failed and note.calls >= self._pusher.calls
            if has_update_failed:
                self._note, self._loads = note, note.loads
                # Raise TimeoutError, so that this rank handles the failure as if its own request had timed out.
                raise TimeoutError("rank 0 could not update the EMA; see its log")
            note = self._replicas.next_note(self._session.client)
        return note

    def _keep_copy(self, state: Incoming) -> None:
        step = self._pusher.step_of(self._record.count.updates) if state.header is None else state.header.step
        self._pending.held, self._is_own_copy = held.of_state(self._session, state, step), True
        self._has_loaded, self._has_own_count = True, state.updates is not None
        self._session.commit_values()

    def _follow(self, note: Note, is_load: bool = False) -> None:
        session, record, is_open = self._session, self._record, note.phase == Phase.OPEN.name
        is_news = record.phase is not Phase.OPEN or self.held is not None or note.loads != self._note.loads
        is_kept = self._has_loaded or (is_open and note.may_be_undone and not is_load)
        try:
            if not is_kept:
                self._pending.held = None
                self._pending.held = None if note.held is None else held.attach(session, note.held)
        except LookupError:
            # Rank 0 has already freed the shared-memory copy of the EMA that this note points to. Its next note says
            # what to read instead. After `ema.ema.load_state_dict()` that note comes only with its next update, which
            # needs this rank, so the wait is limited.
            if not is_load and (newer := self._replicas.poll_note(session.client, time.monotonic() + _LOAD_SECONDS)):
                self._follow(newer)
                return
        self._note, session.has_name = note, True
        if note.every is not None:
            self._pusher.every.take(note.every)
        session.commit(name=note.model, specification=note.schedule, ids=(tuple(note.ids[0]), tuple(note.ids[1])))
        keeps_count = self._has_loaded and (self._has_own_count or self._pending.script.assigned is not None)
        takes_count = is_news and not keeps_count and (is_open or self._pending.script.assigned is None)
        if takes_count:
            # Reads wait until the daemon has reached `pushed_step`. Use 0 until the run is open, because rank 0 may
            # still roll the run back, and the daemon would then not reach the step in this note.
            pushed_step = self._pusher.step_of(note.updates) if is_open and not self._has_loaded else 0
            # The note may be older than this rank's latest updates, for example after an outage.
            is_counting = is_open or note.phase == Phase.FRESH.name
            later = max(0, self._pusher.calls - note.calls) if is_counting else 0
            # If rank 0 has loaded so late that this rank has updated meanwhile, reads still wait for those updates.
            is_ahead = is_open and record.phase is Phase.OPEN and later > 0 and not (is_load or self._has_loaded)
            if is_ahead and note.updates + later == record.count.updates:
                pushed_step = max(pushed_step, record.pushed_step)
            session.commit_values(count=Count(note.updates + later), pushed_step=pushed_step)
