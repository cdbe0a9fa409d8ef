"""The value that says what a read of the EMA returns. It is part of the Record, and only events.py changes it."""

from __future__ import annotations

from dataclasses import replace
from typing import NamedTuple, Protocol

from ..state import Incoming
from .decision import Run


class Copy(Protocol):
    """An EMA in the job's own memory (see held.py)."""

    @property
    def state(self) -> Incoming: ...

    def at(self, step: int, updates: int | None = None) -> Copy: ...


class Preview(NamedTuple):
    """What the job would do with the stored run if it made its first update now."""

    marks: object
    """Script.marks() at the time. None if the preview must stay until the script loads the optimizer again."""
    starts_new: bool
    version: tuple[Run, int] | None = None
    """The stored run and the step that the weights belong to."""
    may_be_of_run: bool = False
    """Whether a new EMA would start although the model's weights may come from a checkpoint of a stored run."""


class Reading(NamedTuple):
    """A read returns `copy`, or else `state`, or else what `preview` names, or else the daemon's run as it is."""

    copy: Copy | None = None
    """The copy of `state` or of the previewed version. On a DDP replica it may be rank 0's."""
    state: Incoming | None = None
    """The values that the next update starts from. They have no `copy` while they await their count."""
    preview: Preview | None = None
    assigned: int | None = None
    """The update count that the script has assigned, if any."""

    @property
    def version(self) -> tuple[Run, int] | None:
        return None if self.preview is None else self.preview.version

    @property
    def starts_new(self) -> bool:
        return self.preview is not None and self.preview.starts_new


def counted(state: Incoming, assigned: int | None) -> Incoming:
    """Returns `state` with the count that the script has assigned, if it has none of its own."""
    return state if state.updates is not None or assigned is None else replace(state, updates=assigned)
