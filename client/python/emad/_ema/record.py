"""The state of an engine's run. It is one immutable record, so that an exception or a signal never finds half a change."""

from __future__ import annotations

from dataclasses import dataclass
from enum import Enum, auto
from typing import NamedTuple

from .._errors import Error
from .resume.decision import Mismatch
from .state import Count


class Phase(Enum):
    """
    FRESH, PENDING --first update--> OPEN --another EMA of this process takes the name--> DISPLACED
              |                      ^ | ^------------next update, under a new name-----------'
              |          next update | | a state is loaded
              '--a state is loaded-> LOADED
    """

    FRESH = auto()  # the constructor has created the first run under the name, so the daemon need not be asked about it
    PENDING = auto()  # the name had a run, and nothing of it has been changed
    LOADED = auto()  # the job has a state of its own, of which the daemon knows nothing
    OPEN = auto()
    DISPLACED = auto()  # a later EMA of this process has the name


NEXT_PHASES = {
    Phase.FRESH: (Phase.PENDING, Phase.LOADED, Phase.OPEN, Phase.DISPLACED),  # PENDING: another run has come back
    Phase.PENDING: (Phase.FRESH, Phase.LOADED, Phase.OPEN, Phase.DISPLACED),  # FRESH: only in the constructor
    Phase.LOADED: (Phase.OPEN, Phase.DISPLACED),
    Phase.OPEN: (Phase.LOADED, Phase.DISPLACED),
    Phase.DISPLACED: tuple(Phase),  # if the later EMA's constructor fails, the former phase returns
}
"""The phases that may follow each phase. Session.commit() asserts it."""


@dataclass(frozen=True)
class Schedule:
    """The schedule of the main profile."""

    specification: str
    alternatives: tuple[str, ...] = ()
    """A run that has one of these is resumed with it: an earlier release, or an earlier start of the script, has chosen it."""
    takes_updates: bool = False
    """The specification has a key `updates` for a run that starts late."""
    rules: tuple[str, ...] = ()
    """For all profiles, behind the user's own."""
    marked: frozenset[str] = frozenset()
    """The canonical names of the tensors that the specification means by `@marked`."""


class Record(NamedTuple):
    """Session.commit() replaces it as a whole."""

    name: str
    schedule: Schedule
    specification: str
    """The schedule's own, or the alternative with which the run is resumed."""
    count: Count  # type: ignore[assignment]  # it hides tuple.count()
    phase: Phase = Phase.PENDING
    pushed_step: int = 0
    """The last step that was due. A DDP replica waits for rank 0 to push it."""
    generation: int = 0
    """Changes whenever the EMA is replaced other than by an update."""
    mismatch: Mismatch = "none"
    refusal: Error | None = None
    """What the daemon has said of the mismatch."""
    ids: tuple[tuple[str, ...], tuple[str, ...]] = ((), ())
    """The run's ids and origins on all nodes."""

    @property
    def is_undecided(self) -> bool:
        """Whether a checkpoint may still be loaded before training begins."""
        return self.phase is Phase.PENDING or self.phase is Phase.FRESH

    @property
    def is_own(self) -> bool:
        """Whether the run under the name is known to be this training's."""
        return self.phase is Phase.OPEN or self.phase is Phase.FRESH
