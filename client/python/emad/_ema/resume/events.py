"""One pure function for each event that changes what a read returns. Session.apply() commits its result.

The Reading, the phase and the count change in one assignment, so Ctrl-C cannot come between them.
"""

from __future__ import annotations

from dataclasses import replace
from typing import Any

from ..record import Phase, Record
from ..state import Count, Incoming
from .reading import Copy, Preview, Reading


def on_preview(record: Record, preview: Preview | None, count: Count) -> Record:
    """A read has found out which EMA belongs to the model's weights. With None, a load has made that obsolete."""
    return _with_values(record, record.reading._replace(copy=None, preview=preview), count=count)


def on_swap(record: Record) -> Record:
    """A previewed version is about to overwrite the model's weights, which must not be mistaken for a load."""
    preview = record.reading.preview
    if preview is None or preview.version is None:
        return record
    return record._replace(reading=record.reading._replace(preview=preview._replace(marks=None)))


def on_copy(record: Record, copy: Copy | None, count: Count | None = None) -> Record:
    """The values that a read returns have been copied or mapped into the job's memory."""
    return _with_values(record, record.reading._replace(copy=copy), count=count or record.count)


def on_write(record: Record, values: Incoming) -> Record:
    """The script has given the EMA values without a count. It may assign that next, as YOLO does."""
    return _with_values(record, Reading(state=values, assigned=record.reading.assigned))


def on_assign(record: Record, updates: int, step: int) -> Record:
    """The script has set the count of a run that is not open. `step` is the last one that this count includes."""
    reading = record.reading._replace(assigned=updates)
    if record.phase is Phase.LOADED and reading.copy is not None:
        state = reading.state and replace(reading.state, updates=updates, calls=None, header=None)
        reading = reading._replace(state=state, copy=reading.copy.at(step, updates))
    return record._replace(reading=reading, count=Count(updates))


def on_load(record: Record, copy: Copy, count: Count) -> Record:
    """The script has loaded a state, which stays the job's own until the run is opened."""
    return _with_values(record, Reading(copy, copy.state), count=count, phase=Phase.LOADED)


def on_open(record: Record, copy: Copy | None = None, **changes: Any) -> Record:
    """An update, edit, score or flush() has made the daemon's run this job's. Only a DDP replica may keep a `copy`."""
    return _with_values(record, Reading(copy), phase=Phase.OPEN, **changes)


def on_reload(record: Record, state: Incoming | None) -> Record:
    """The script loads another checkpoint after a score. `state` has the values that it had given without a count."""
    return _with_values(record, Reading(state=state), phase=Phase.PENDING, pushed_step=0)


def on_follow(record: Record, phase: Phase) -> Record:
    """A DDP replica has finished a load, whose count replaces one that the script had assigned."""
    return record._replace(reading=record.reading._replace(assigned=None), phase=phase, mismatch="none")


def on_rejoin(record: Record) -> Record:
    """The job takes the name again. Another job may have replaced the run from which its state was read."""
    state = record.reading.state
    return record._replace(reading=record.reading._replace(state=state and replace(state, is_own=False)))


def on_displace(record: Record, values: Incoming | None) -> Record:
    """Another EMA in this process has taken the name. `values` are this one's, if its run had any."""
    return record._replace(reading=record.reading._replace(state=values or record.reading.state), phase=Phase.DISPLACED)


def on_reclaim(record: Record, phase: Phase) -> Record:
    """The constructor of the EMA that took the name has failed, so this one returns to its earlier `phase`."""
    state = record.reading.state if phase is Phase.PENDING else None
    return record._replace(reading=record.reading._replace(state=state), phase=phase)


def _with_values(record: Record, reading: Reading, **changes: Any) -> Record:
    """A new generation makes cached copies of the values stale."""
    return record._replace(reading=reading, generation=record.generation + 1, **changes)
