"""The life cycle under DistributedDataParallel. The first process at each daemon decides, and leaves notes that the others read."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Any

from .._ranks.copies import Copies, Note
from .._warn import ResumeWarning, warn
from .decision import Decision, Occasion
from .pusher import Pusher
from .resumer import Incoming, Phase, Resumer
from .session import Session
from .source import Tensors
from .state import Count


class Leader(Resumer):
    """A Resumer that tells the replicas what it has decided."""

    def __init__(self, session: Session, pusher: Pusher, replicas: Copies, **facts: bool) -> None:
        super().__init__(session, pusher, **facts)
        self._replicas = replicas
        self._announced = 0  # the count in the latest note

    def open(self) -> None:
        super().open()
        self._announce(is_open=not self.is_fresh)
        elsewhere, updates = self._replicas.elsewhere, self._pusher.count.updates
        if elsewhere is not None and elsewhere[0].updates != updates:
            warn(
                f"'{self._session.name}': the average on this host begins at step {updates}, and that on {elsewhere[1].host} at step "
                f"{elsewhere[0].updates}: until they have come near each other, the hosts evaluate different ones",
                ResumeWarning,
            )

    def _resolve(self, occasion: Occasion) -> Decision:
        state = self._supplied.state
        is_awaited = not self.is_fresh or bool(self._supplied.assigned) or (state is not None and state.updates is not None)
        before = max(self._pusher.count.updates, self._announced)  # an assignment may have lowered the count already
        decision = super()._resolve(occasion)
        if is_awaited and self.phase is Phase.OPEN:
            self._announce(is_open=False, is_rollback=self._pusher.count.updates < before)
        return decision

    def _take_new_name(self) -> None:
        super()._take_new_name()
        self._announce(is_open=False)

    def _announce(self, is_open: bool, is_rollback: bool = False) -> None:
        session, self._announced = self._session, self._pusher.count.updates
        note = Note(session.name, self._announced, session.specification, is_open, self.ids, session.trainer is not None, is_rollback)
        self._replicas.tell(session.client, note)


class Follower(Resumer):
    """Stands in for the Resumer in a process that only reads: it changes nothing at the daemon, and learns the count from notes."""

    def __init__(self, session: Session, pusher: Pusher, replicas: Copies, note: Note) -> None:
        super().__init__(session, pusher)
        self._replicas, self._note = replicas, note
        self._awaits = note.is_open  # whether the leader is going to decide something that this process must know

    def open(self) -> None:
        self.is_fresh = not self._note.is_open
        self._take(self._note)
        self._supplied.marks = self._marks()

    def before_step(self, optimizers: Sequence[Any]) -> None:
        """The leader looks at the weights."""

    def settle(self) -> None:
        if self.phase is not Phase.OPEN:
            self._hear()

    def peek(self) -> bool:
        if self.phase is Phase.PENDING and self._supplied.state is not None:
            self._hear()
        # Unless a checkpoint has been loaded, a training starts a new run, and the existing one is not its EMA.
        is_untouched = bool(self._session.optimizers) and self._marks() == self._supplied.marks
        return self.phase is Phase.PENDING and not self.is_fresh and (is_untouched or not self._note.is_registered)

    def load(self, state: Incoming) -> None:
        if state.updates is None:
            self.write(state.profiles, is_partial=False)
            return
        if state.header is not None:
            self._pusher.every.load(state.header.every)
        self._awaits = True
        self._hear()
        self._pusher.count = Count(state.updates) if state.header is None else state.header.count

    def write(self, profiles: Mapping[str, Tensors], is_partial: bool) -> None:
        if self.phase is Phase.PENDING and not is_partial:
            self._supplied.state = Incoming({})

    def assign(self, updates: int) -> None:
        if self.phase is Phase.PENDING:
            self._pusher.count, self._awaits = Count(updates), self._awaits or bool(updates)
        elif updates != self._pusher.count.updates or self._session.mismatch == "profiles":
            self.load(Incoming({}, updates))

    def restart_schedule(self, values: Tensors, count: int) -> None:
        self._pusher.count = self._pusher.count._replace(uncounted=self._pusher.count.updates - count)

    def _take_new_name(self) -> None:
        self._awaits = True
        self._hear()

    def _hear(self) -> None:
        if self._awaits:
            self._take(self._replicas.next_note(self._session.client))
        self.phase, self._awaits, self._session.mismatch = Phase.OPEN, False, "none"

    def _take(self, note: Note) -> None:
        session, self._note = self._session, note
        session.name = session.source.name = note.model
        session.specification = note.schedule
        # While it is open, the leader may roll the run back at any time, and a read must not wait for the step that it had.
        self._pusher.count, self._pusher.pushed_step = Count(note.updates), 0 if note.is_open else self._pusher.step_of(note.updates)
        self.ids = tuple(note.ids[0]), tuple(note.ids[1])
        self.generation += 1
