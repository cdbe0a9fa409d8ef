"""A DDP replica that only reads the EMA, as a pure state machine. Follower in replicas.py does its waiting and copying.

An event takes the state and the newest Note from rank 0, and returns the next state. If that note is not enough, it
returns a Wait instead, and is called again with the next note.

A replica waits without a short limit only in calls that all ranks make, such as update(). Rank 0 may load or update
while this rank does not, so a note by itself never changes the phase. A state that this rank has loaded stays its EMA
until the next update, whatever rank 0 loads.
"""

from __future__ import annotations

from enum import Enum, auto
from typing import NamedTuple

from ..._group.copies import Note
from ..record import Phase, Record
from ..state import Count, Incoming
from . import events
from .reading import Copy


class Wait(Enum):
    NOTE = auto()  # Rank 0 sends the note within the same call of the script.
    BRIEFLY = auto()  # Rank 0 may send it only with its next update, which needs this rank.


class News(NamedTuple):
    """Rank 0's newest note."""

    note: Note
    copy: Copy | None = None
    """The copy that the note points to, if this rank can map it."""
    is_freed: bool = False
    """Whether rank 0 has already freed that copy."""
    is_overdue: bool = False
    """Whether a Wait.BRIEFLY has ended without a note."""


class Replica(NamedTuple):
    record: Record
    note: Note
    """The last note that this rank has followed."""
    calls: int = 0
    every: int | None = None
    offset: int = 0
    """The value of `update % every` at which the weights are copied."""
    loads: int = 0
    has_loaded: bool = False
    """Whether this rank has loaded a state, and neither it nor rank 0 has updated since."""
    is_own_copy: bool = False
    """Whether that state is in another copy than the one that rank 0 reads."""
    has_own_count: bool = False
    """Whether that state has an update count."""
    last_load: tuple[int, int] = (0, 0)
    """Rank 0's `loads` and `calls` at its last load."""

    def step_of(self, updates: int) -> int:
        return max(0, updates - (updates - self.offset) % (self.every or 1))

    def is_recent(self, note: Note) -> bool:
        """Whether rank 0 had made as many loads and updates as this rank when it wrote the note."""
        return note.loads >= self.loads and note.calls >= self.calls

    def having_seen(self, note: Note) -> Replica:
        return self._replace(last_load=(note.loads, note.calls)) if note.loads > self.last_load[0] else self

    def with_record(self, **changes: object) -> Replica:
        return self._replace(record=self.record._replace(**changes))  # type: ignore[arg-type]


Next = Replica | Wait


def on_note(replica: Replica, news: News) -> Next:
    """The constructor or a read has found a note."""
    # Rank 0 opens the run that it has loaded in its next update, which this rank may have made already.
    lacks_update = news.note.phase == Phase.LOADED.name and news.note.calls < replica.calls
    keeps_copy = _keeps_copy(replica, news.note)
    if lacks_update and not (news.note.has_failed or keeps_copy):
        return Wait.NOTE
    if (lacks_update or news.is_freed) and not (news.is_overdue or keeps_copy):
        return Wait.BRIEFLY
    return _followed(replica, news, keeps_copy)


def on_passing_note(replica: Replica, note: Note) -> Replica:
    """Gives up the state that this rank has loaded if rank 0 has updated it."""
    is_gone = _is_open(note) and replica.is_recent(note) and not note.has_loaded
    return replica.having_seen(note)._replace(has_loaded=replica.has_loaded and not is_gone)


def on_load(replica: Replica, news: News, state: Incoming) -> Next:
    """The script loads a state or only a count, which `loads` includes. on_loaded() must follow."""
    has_missed_a_load = news.note.loads < replica.loads - 1  # Rank 0 will then probably miss this one too.
    if state.profiles and not (replica.is_recent(news.note) or news.is_overdue or has_missed_a_load):
        return Wait.BRIEFLY  # Mapping rank 0's copy saves memory.
    if not state.profiles and news.note.loads < replica.loads:
        return Wait.NOTE
    replica = _followed(replica._replace(has_loaded=False, is_own_copy=False), news, keeps_copy=False)
    if state.updates is None:
        return replica
    return replica.with_record(count=Count(state.updates) if state.header is None else state.header.count)


def may_share(replica: Replica, state: Incoming) -> bool:
    """Whether rank 0's copy may have the state that on_load() was given."""
    note = replica.note
    is_same_load = replica.is_recent(note) and state.updates in (None, note.updates)
    return is_same_load and replica.record.reading.copy is not None


def on_loaded(replica: Replica, state: Incoming, own: Copy | None) -> Replica:
    """Ends a load. `own` is this rank's copy of the state, unless it shares rank 0's."""
    if own is not None:
        replica = on_write(replica, own).with_record(pushed_step=0)  # The daemon may never reach the state's step.
    record = events.on_follow(replica.record, Phase.OPEN if _is_open(replica.note) and own is None else Phase.LOADED)
    return replica._replace(record=record, has_loaded=bool(state.profiles), has_own_count=state.updates is not None)


def on_write(replica: Replica, own: Copy) -> Replica:
    """The script has given this rank values that it keeps in its own memory."""
    record, has_count = events.on_copy(replica.record, own), own.state.updates is not None
    return replica._replace(record=record, has_loaded=True, is_own_copy=True, has_own_count=has_count)


def on_rollback(replica: Replica, news: News) -> Next:
    """An update lowers the count. Until rank 0 has rolled back, a read would take abandoned steps for newer ones."""
    is_done = replica.is_recent(news.note) and not news.note.has_failed
    return on_note(replica, news) if is_done else Wait.NOTE


def on_update(replica: Replica) -> Replica:
    """From an update on, all replicas read the same EMA again, whatever each has loaded."""
    is_behind = replica.has_loaded and replica.note.loads > replica.loads
    if is_behind and replica.record.phase is Phase.OPEN:  # The update must wait until rank 0 has opened its run.
        replica = replica.with_record(phase=Phase.LOADED)
    return replica._replace(has_loaded=False)


def on_open(replica: Replica, news: News, is_update: bool, is_provisional: bool) -> Next:
    """An update, an edit or a provisional flush() needs the run that rank 0 decides on."""
    note, record = news.note, replica.record
    is_ahead = replica.note.loads < replica.loads  # This rank may have loaded more states than rank 0 ever will.
    if is_ahead and not (replica.is_recent(note) or news.is_overdue):
        return Wait.BRIEFLY
    needs_no_decision = note.phase == Phase.FRESH.name and not record.reading.assigned
    if not (_is_open(note) or needs_no_decision) or (is_update and note.has_loaded):
        return Wait.NOTE
    loads = note.loads if is_update or is_ahead else replica.loads
    replica = replica._replace(loads=loads, has_loaded=replica.has_loaded and is_provisional)
    if is_update and record.phase is Phase.LOADED:  # The interval of a state that only this rank has loaded is void.
        replica = replica._replace(every=note.every)
    is_opened = _is_open(note) and (note is not replica.note or record.phase is not Phase.OPEN)
    if is_opened or record.phase is Phase.LOADED:
        replica = _followed(replica, news, _keeps_copy(replica, note))
    replica = replica._replace(note=note) if is_ahead else replica
    if replica.has_loaded and replica.is_own_copy:  # flush() has published rank 0's state, which may be another.
        return replica
    copy = replica.record.reading.copy if is_provisional else None
    return replica._replace(record=events.on_open(replica.record, copy, mismatch="none"))


def on_displaced(replica: Replica, news: News) -> Next:
    """Another EMA has taken the name. At its own next call, rank 0 shares the last values or takes a new name."""
    note = news.note
    if replica.note.phase == Phase.DISPLACED.name:
        return replica
    is_answer = note.phase == Phase.DISPLACED.name or note.model != replica.record.name or note.has_failed
    if note is replica.note or not is_answer:
        return Wait.NOTE
    after = on_note(replica._replace(has_loaded=False), news)
    if isinstance(after, Wait) or not _is_open(note):
        return after
    return after._replace(record=events.on_open(after.record, after.record.reading.copy, mismatch="none"))


def goes_by_weights(note: Note) -> bool:
    """Whether loading a checkpoint may change the EMA that rank 0 reads. A score opens the run only until then."""
    is_scored = _is_open(note) and note.has_loaded and not (note.loads or note.calls)
    return not note.has_failed and (is_scored or note.phase == Phase.PENDING.name)


def _is_open(note: Note) -> bool:
    return note.phase == Phase.OPEN.name


def _keeps_copy(replica: Replica, note: Note) -> bool:
    """A rank keeps what it has loaded, and its copy of what rank 0 has published only until it exits."""
    is_same_state = (note.loads, note.has_loaded) == (replica.note.loads, replica.note.has_loaded)
    return replica.has_loaded or (_is_open(note) and note.may_be_undone and is_same_state)


def _followed(before: Replica, news: News, keeps_copy: bool) -> Replica:
    """Takes rank 0's name, schedule and interval, and its values and count unless this rank has its own."""
    note, record, reading, is_open = news.note, before.record, before.record.reading, _is_open(news.note)
    is_load = note.loads != before.note.loads
    is_published = is_open and before.note.phase == Phase.LOADED.name
    is_news = record.phase is not Phase.OPEN or reading.copy is not None or is_load or is_published
    # Only a load takes an interval back. Any other note without one is older than the choice that this rank knows.
    every = note.every if note.every or is_load else before.every
    replica = before.having_seen(note)._replace(note=note, every=every)
    replica = replica.with_record(
        name=note.model, specification=note.schedule, ids=(tuple(note.ids[0]), tuple(note.ids[1]))
    )
    copy, is_assigned = reading.copy if keeps_copy else news.copy, reading.assigned is not None
    keeps_count = (before.has_loaded and (before.has_own_count or is_assigned)) or (is_assigned and not is_open)
    if keeps_count or not is_news:
        return replica if copy is reading.copy else replica._replace(record=events.on_copy(replica.record, copy))
    # Reads wait until the daemon has reached `pushed_step`. Use 0 until the run is open, because rank 0 may still roll
    # the run back, and the daemon would then not reach the step in this note.
    reads_daemon = is_open and not before.has_loaded
    # Before rank 0's next update nothing is on its way, and a loaded or resumed run may lack the due step after a NaN.
    pushed_step = replica.step_of(note.updates) if reads_daemon and note.calls > replica.last_load[1] else 0
    # The note may be older than this rank's latest updates, for example after an outage.
    later = max(0, before.calls - note.calls) if is_open or note.phase == Phase.FRESH.name else 0
    # If rank 0 has loaded so late that this rank has updated meanwhile, reads still wait for those updates.
    is_ahead = reads_daemon and record.phase is Phase.OPEN and later > 0
    if is_ahead and note.updates + later == record.count.updates:
        pushed_step = max(pushed_step, record.pushed_step)
    elif is_ahead and is_load and (due_step := replica.step_of(note.updates + later)) > note.updates:
        pushed_step = due_step
    record = events.on_copy(replica.record, copy, Count(note.updates + later))
    return replica._replace(record=record).with_record(pushed_step=pushed_step)
