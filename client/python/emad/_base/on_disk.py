"""Tells a script, once, that its run has not reached the disk.

The daemon writes a final checkpoint when a run's last trainer has closed. close() waits for a short one. A long one is followed
by a thread, so that the script can go on, and the program's exit waits for what is left of it.
"""

from __future__ import annotations

import atexit
import contextlib
import logging
import os
import sys
import threading
import time
from collections.abc import Mapping
from typing import Any, Protocol

from .._errors import Error
from .closing import program_ends

_log = logging.getLogger("emad")

_PATIENCE_SECONDS = 1.0  # of close(); a disk that is full, read-only or gone fails within this time
_FIRST_POLL_SECONDS = 0.002
_POLL_SECONDS = 0.5
_ADVICE = "'emactl checkpoint' tries at once"
_NO_ANSWER = (Error, OSError, LookupError, ValueError)  # the daemon is gone, or of an earlier release

# Python may run the exit handler before or after it closes the remaining trainers.
_causes_at_close: set[str] = set()
_causes_at_exit: set[str] = set()


class _Link(Protocol):
    """The calls of _connection.Link that are needed here. That module imports this one."""

    def show_while_closing(self, model: str, timeout: float | None) -> Any: ...
    def checkpoint(self, model: str) -> None: ...
    def open_another(self) -> _Link: ...
    def close(self) -> None: ...


class DiskCheck:
    """Follows the final checkpoint of one trainer's run."""

    def __init__(self, link: _Link, name: str, rank: int) -> None:
        self._link, self._name, self._rank, self._epoch = link, name, rank, 0
        self.is_wanted = False
        """False while a registration is incomplete, and for one that another is about to replace."""

    def run(self, epoch: int) -> None:
        """Warns if the checkpoint fails, now or later. It raises nothing. epoch: of the closed trainer."""
        if not self.is_wanted:
            return
        self._epoch = epoch
        deadline, pause = time.monotonic() + _PATIENCE_SECONDS, _FIRST_POLL_SECONDS
        with contextlib.suppress(*_NO_ANSWER):
            while unfinished := self._poll(_PATIENCE_SECONDS):
                left = deadline - time.monotonic()
                if left <= 0:
                    self._hand_over(unfinished)
                    return
                time.sleep(min(pause, left))
                pause *= 1.5

    def _poll(self, timeout: float | None = None) -> Mapping[str, Any] | None:
        """The checkpoint while it is unfinished. None when it is written, has been warned of, or is another trainer's concern."""
        shown = self._link.show_while_closing(self._name, timeout)
        checkpoint: Mapping[str, Any] | None = shown["checkpoint"]
        attached = {(row["rank"], row["epoch"]) for row in shown["ranks"] if row["attached"]}
        is_leaving = (self._rank, self._epoch) in attached
        if checkpoint is None or (attached and not is_leaving):
            return None
        is_updating = shown["lag"] and not shown["waits_for"]  # a step that lacks a rank may stay incomplete
        if is_leaving or is_updating or checkpoint["writing"]:
            return checkpoint
        if checkpoint["failures"]:
            self._warn(checkpoint, checkpoint["error"] or "")
        return None

    def _warn(self, checkpoint: Mapping[str, Any], cause: str) -> None:
        if not _log.isEnabledFor(logging.WARNING) or any(cause in told for told in _causes_at_exit):
            return
        _causes_at_close.add(cause)
        last = "no step is on disk" if checkpoint["step"] is None else f"the last step on disk is {checkpoint['step']}"
        text = "'%s': the EMA is not on disk (%s): %s. The daemon keeps it in memory and tries again; %s"
        _log.warning(text, self._name, last, cause, _ADVICE)

    def _hand_over(self, unfinished: Mapping[str, Any]) -> None:
        if unfinished["failures"]:
            self._warn(unfinished, unfinished["error"] or "")
            return
        self._link = self._link.open_another()  # the script may close its client now
        _log.info("'%s': the daemon is still writing the EMA", self._name)
        if program_ends():
            self._await()
            return
        stop = threading.Event()
        thread = threading.Thread(target=self._follow, args=(stop,), name="emad-disk", daemon=True)
        thread.start()
        atexit.register(self._finish, thread, stop, os.getpid())

    def _follow(self, stop: threading.Event) -> None:
        with contextlib.suppress(*_NO_ANSWER):
            while self._poll():
                if stop.wait(_POLL_SECONDS):
                    return
        self.is_wanted = False
        self._link.close()

    def _finish(self, thread: threading.Thread, stop: threading.Event, process: int) -> None:
        """Runs at the program's exit. Ctrl-C ends the wait, and not the daemon's write."""
        if os.getpid() != process:
            return
        with contextlib.suppress(KeyboardInterrupt, *_NO_ANSWER):
            stop.set()
            thread.join()
            if self.is_wanted:
                self._await()

    def _await(self) -> None:
        """Waits as long as the write makes progress, and logs that progress."""
        try:
            while self._poll():
                try:
                    self._link.checkpoint(self._name)
                except (Error, OSError) as error:
                    if unfinished := self._poll():
                        self._warn(unfinished, unfinished["error"] or str(error))
                    return
                time.sleep(_FIRST_POLL_SECONDS)
        except (Error, OSError) as error:
            _log.warning(
                "'%s': the last steps may not be on disk, because the daemon was lost while it wrote them: %s",
                self._name,
                error,
            )


def tell_at_exit(cause: str) -> None:
    """Says why the user's own daemon could not write its runs, unless a trainer has said so when it closed."""
    if any(told in cause for told in _causes_at_close):
        return
    _causes_at_exit.add(cause)
    retries = "The daemon keeps them in memory and tries again for an hour, unless it is killed; then they are lost"
    print(f"emad: the EMAs are not on disk yet: {cause}. {retries}. {_ADVICE}", file=sys.stderr)
