"""Has the daemon undo a change of the run if the job makes no update, edit or score.

Two changes cannot wait for the job's next update: flush() shows a loaded state under the name, and a job whose
tensors or profiles are stored in another way must change the run to register for it. A daemon before 0.2.0 undoes
nothing; what it replaces stays archived.
"""

from __future__ import annotations

import contextlib
import logging
import os
from collections.abc import Callable, Iterator
from typing import NamedTuple

from ..._base.closing import close_with
from ..._calls import undo_calls
from ..._client import Client
from ..._errors import (
    AwayError,
    ClosedError,
    Error,
    NoModelError,
    ProtocolError,
    ShutdownError,
    TimeoutError,
)
from ..record import Phase
from ..session import Session
from .messages import rollback_command
from .names import await_leaving

# The daemon, or the next one, makes the undo all the same.
_NO_ANSWER = ClosedError, AwayError, ShutdownError, TimeoutError

_log = logging.getLogger("emad")


class _Note(NamedTuple):
    """What this process knows of the daemon's note of a name."""

    run: str = ""
    """The one that the name had."""
    failure: Error | None = None
    """Why the daemon may have no note."""


# By name. They outlive an EMA, because a loop over checkpoints makes one for each.
_notes: dict[str, _Note] = {}


class Undo:
    """One EMA's part in the undo of its name."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._finalizer = close_with(self, lambda: None)
        self._is_holding = self._is_cancelled = False

    @property
    def is_due(self) -> bool:
        """Whether the run under the name will be undone when the job ends."""
        return self._session.name in _notes and not self._is_cancelled and self._session.has_name

    @contextlib.contextmanager
    def holding(self) -> Iterator[None]:
        """The block may call begin(), and may then be without a registration for a while."""
        try:
            yield
        finally:
            self._schedule()
            self._release()

    def begin(self, is_provisional: bool) -> None:
        """Called before the runs of the name are changed."""
        session, trainer = self._session, self._session.trainer
        if self._is_cancelled or not (is_provisional or self.is_due):
            return
        note, self._is_holding = _notes.get(session.name, _Note("" if trainer is None else trainer.run)), True
        try:
            _notes[session.name] = note._replace(run=undo_calls.begin(session.client, session.name) or note.run)
        except ProtocolError:
            self._is_holding = False
        except Error as error:  # a resume must not depend on it
            _notes[session.name] = note._replace(failure=error)

    def cancel(self, is_update: bool) -> None:
        """The job updates, edits or scores the EMA, so the run is its own for good."""
        session = self._session
        if self.is_due and session.record.phase is not Phase.DISPLACED:
            with contextlib.suppress(Error):
                if session.trainer is not None and not is_update:
                    session.trainer.flush_quietly()  # after an outage this gets the loaded run back
            with contextlib.suppress(Error):
                undo_calls.cancel(session.client, session.name, 0 if is_update else None)  # a push cancels too
            _notes.pop(session.name, None)
        self._finalizer.detach()
        self._is_cancelled = True

    def hand_over(self) -> None:
        """Leaves the rest to another EMA of this process, which has taken the name."""
        self._finalizer.detach()

    def finish(self) -> None:
        """The job ends, or gives the name back."""
        self._finalizer()

    def _release(self) -> None:
        if self._is_holding:
            with contextlib.suppress(Error):  # then the hold ends with the connection, or when the EMA is closed
                undo_calls.release(self._session.client, self._session.name)
            self._is_holding = False

    def _schedule(self) -> None:
        """Has the user told of the outcome by finish(), when the EMA is collected, or when the process ends."""
        session, trainer, before_close = self._session, self._session.trainer, self._session.before_close
        if trainer is None or trainer.is_closed or not self.is_due:
            return

        def leave() -> None:
            before_close()
            trainer.close_for_successor()

        self._finalizer.detach()
        arguments = session.client, session.name, trainer.run, session.topology.rank, leave, os.getpid()
        self._finalizer = close_with(self, _leave, *arguments)


def _leave(client: Client, name: str, run: str, rank: int, leave: Callable[[], None], process: int) -> None:
    if os.getpid() != process:  # a forked child
        return
    note = _notes.pop(name, _Note())
    try:
        with contextlib.suppress(NoModelError, *(() if note.failure else _NO_ANSWER)):
            leave()
            await_leaving(client, name, rank)
            current, step = undo_calls.release(client, name)
            if note.failure is not None and current not in ("", note.run):
                raise note.failure
            if current and current == note.run != run:
                text = "'%s': The job has made no update, so the run is at step %d again"
                _log.warning(text, name, step, extra={"reason": "undone"})
    except Error as error:
        text = "'%s': The job has made no update, but the run stays archived: %s. %s restores it"
        _log.warning(text, name, error, rollback_command(name, note.run), extra={"reason": "not_undone"})
