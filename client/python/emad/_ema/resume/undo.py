"""Asks the daemon to undo a job's changes to a run if the job ends without an update, edit or score.

Most changes wait for the job's first update, but two cannot. flush() must publish a loaded state to other processes.
And if the stored run has another tensor layout or other profiles, a job must convert it before it can register. Daemons
before 0.2.0 cannot undo, so the replaced run stays archived.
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

# These errors can be ignored, because the daemon performs the undo anyway, if necessary after its restart.
_NO_ANSWER = ClosedError, AwayError, ShutdownError, TimeoutError

_log = logging.getLogger("emad")


class _Note(NamedTuple):
    """This process's record of a pending undo at the daemon."""

    run: str = ""
    """The id of the run that the name had before the job changed it."""
    failure: Error | None = None
    """The error, if the request to record the undo failed."""


# The pending undos by name. They outlive an EMA, because a loop over checkpoints may create one EMA for each.
_notes: dict[str, _Note] = {}


class Undo:
    """Requests, cancels and reports the undo for one EMA."""

    def __init__(self, session: Session) -> None:
        self._session = session
        self._finalizer = close_with(self, lambda: None)
        self._is_holding = self._is_cancelled = False

    @property
    def is_due(self) -> bool:
        """Whether the changes to the run will be undone when the job ends."""
        return self._session.name in _notes and not self._is_cancelled and self._session.has_name

    @contextlib.contextmanager
    def holding(self) -> Iterator[None]:
        """Postpones the undo until the with block ends, even if the job unregisters. Call begin() inside the block."""
        try:
            yield
        finally:
            self._schedule()
            self._release()

    def begin(self, is_provisional: bool) -> None:
        """Asks the daemon to record the current run for an undo. Call it before changing the runs under the name."""
        session, trainer = self._session, self._session.trainer
        is_undoable = not self._is_cancelled and (is_provisional or self.is_due)
        if not is_undoable:
            return
        note, self._is_holding = _notes.get(session.name, _Note("" if trainer is None else trainer.run)), True
        try:
            _notes[session.name] = note._replace(run=undo_calls.begin(session.client, session.name) or note.run)
        except ProtocolError:
            self._is_holding = False
        except Error as error:  # A resume must work even if the undo cannot be recorded.
            _notes[session.name] = note._replace(failure=error)

    def cancel(self, is_update: bool) -> None:
        """Makes the changes permanent, because the job updates, edits or scores the EMA."""
        session = self._session
        if self.is_due and session.record.phase is not Phase.DISPLACED:
            with contextlib.suppress(Error):
                if session.trainer is not None and not is_update:
                    # After an outage, this reconnects and makes the loaded run the current one again.
                    session.trainer.flush_quietly()
            with contextlib.suppress(Error):
                # An update need not wait for the reply, because its push also cancels the undo.
                undo_calls.cancel(session.client, session.name, 0 if is_update else None)
            _notes.pop(session.name, None)
        self._finalizer.detach()
        self._is_cancelled = True

    def hand_over(self) -> None:
        """Leaves the undo to another EMA in this process, which has taken the name."""
        self._finalizer.detach()

    def finish(self) -> None:
        """Lets the undo happen now, because the job ends or releases the name."""
        self._finalizer()

    def _release(self) -> None:
        if self._is_holding:
            # If this request fails, the undo stays postponed only until the connection or the EMA is closed.
            with contextlib.suppress(Error):
                undo_calls.release(self._session.client, self._session.name)
            self._is_holding = False

    def _schedule(self) -> None:
        """Arranges to log the undo's outcome at finish(), at garbage collection of the EMA, or at process exit."""
        session, trainer, before_close = self._session, self._session.trainer, self._session.before_close
        has_outcome = trainer is not None and not trainer.is_closed and self.is_due
        if trainer is None or not has_outcome:
            return

        def leave() -> None:
            before_close()
            trainer.close_for_successor()

        self._finalizer.detach()
        arguments = session.client, session.name, trainer.run, session.topology.rank, leave, os.getpid()
        self._finalizer = close_with(self, _leave, *arguments)


def _leave(client: Client, name: str, run: str, rank: int, leave: Callable[[], None], process: int) -> None:
    if os.getpid() != process:  # A forked child must not end its parent's registration.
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
