"""What a job has loaded and read while its run is not open. Resumer and its parts share it."""

from __future__ import annotations

from typing import NamedTuple

from ..._warn import Deferred
from ..session import Session
from . import held, names
from .decision import (
    Run,
)
from .script import Script


class Peeked(NamedTuple):
    """Caches which values a read of the EMA returns while the resume decision is pending.

    It is valid until the script changes the weights or the optimizer.
    """

    marks: object
    """The value of Script.marks() when this was cached. A different value later means that the cache is stale.

    If None, the cache stays valid until the first update.
    """
    starts_new: bool
    version: tuple[Run, int] | None = None
    """The stored run and the step that the weights belong to."""
    may_be_of_run: bool = False
    """Whether a new EMA would start although the model's weights may come from a checkpoint of a stored run."""


class Pending:
    def __init__(self, session: Session) -> None:
        self._session = session
        self.script, self.use = Script(session), names.use_of(session.name)
        self.peeked: Peeked | None = None
        self.held: held.Held | None = None
        """A copy of the EMA in this job's memory. If it is set, reads return it instead of the daemon's values."""
        # Warns that a read before the first update may have returned the wrong values. The warning is deferred,
        # because such a read can be harmless: `ema.ema.load_state_dict(...)` accesses the EMA only to overwrite it.
        self.read_warning = Deferred()

    def forget(self) -> None:
        self.script, self.peeked, self.held = Script(self._session), None, None

    def forget_read(self) -> None:
        self.held = self.peeked = None
        self._session.commit_values()
