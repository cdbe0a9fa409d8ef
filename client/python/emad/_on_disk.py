"""Tells a script, once, that its run has not reached the disk: when a trainer closes, or else when the program exits."""

from __future__ import annotations

import contextlib
import logging
import sys
import time
from collections.abc import Callable, Mapping
from typing import Any

from ._errors import Error

_log = logging.getLogger("emad")

# A disk that is full, read-only or gone fails within this time. A large write takes longer, and needs no waiting for.
_PATIENCE_SECONDS = 1.0
_FIRST_POLL_SECONDS = 0.002
_ADVICE = "'emactl checkpoint' tries at once"

# Python may run the exit handler before or after it closes the remaining trainers.
_causes_at_close: set[str] = set()
_causes_at_exit: set[str] = set()


class DiskCheck:
    """Follows the checkpoint that the daemon begins when a run's last trainer has closed."""

    def __init__(self, show: Callable[[str, float], Mapping[str, Any]], name: str, rank: int) -> None:
        """show: asks the daemon about a model, with a timeout."""
        self._show, self._name, self._rank = show, name, rank
        self.is_wanted = False
        """False while a registration is incomplete, and for one that another is about to replace."""

    def run(self, epoch: int) -> None:
        """Warns if the checkpoint fails. It raises nothing, and takes about a second at most. epoch: of the closed trainer."""
        if not self.is_wanted:
            return
        with contextlib.suppress(Error, OSError, LookupError, ValueError):  # the daemon is gone, or of an earlier release
            checkpoint = self._await_checkpoint(epoch)
            if checkpoint is None:
                return
            cause = checkpoint["error"] or ""
            last = "no step is on disk" if checkpoint["step"] is None else f"the last step on disk is {checkpoint['step']}"
            if not checkpoint["failures"]:
                _log.info("'%s': the daemon is still writing the EMA; %s", self._name, last)
            elif _log.isEnabledFor(logging.WARNING) and not any(cause in told for told in _causes_at_exit):
                _causes_at_close.add(cause)
                text = "'%s': the EMA is not on disk (%s): %s. The daemon keeps it in memory and tries again; %s"
                _log.warning(text, self._name, last, cause, _ADVICE)

    def _await_checkpoint(self, epoch: int) -> Mapping[str, Any] | None:
        """The checkpoint that has failed or is unfinished. None if there is no such one, or another trainer remains to report it."""
        deadline, pause = time.monotonic() + _PATIENCE_SECONDS, _FIRST_POLL_SECONDS
        while True:
            shown = self._show(self._name, _PATIENCE_SECONDS)
            checkpoint: Mapping[str, Any] | None = shown["checkpoint"]
            attached = {(row["rank"], row["epoch"]) for row in shown["ranks"] if row["attached"]}
            is_leaving = (self._rank, epoch) in attached
            if checkpoint is None or (attached and not is_leaving):
                return None
            is_updating = shown["lag"] and not shown["waits_for"]  # a step that lacks a rank may stay incomplete
            if not (is_leaving or is_updating or checkpoint["writing"]):
                return checkpoint if checkpoint["failures"] else None
            left = deadline - time.monotonic()
            if left <= 0:
                return checkpoint
            time.sleep(min(pause, left))
            pause *= 1.5


def tell_at_exit(cause: str) -> None:
    """Says why the user's own daemon could not write its runs, unless a trainer has said so when it closed."""
    if any(told in cause for told in _causes_at_close):
        return
    _causes_at_exit.add(cause)
    retries = "The daemon keeps them in memory and tries again for an hour, unless it is killed; then they are lost"
    print(f"emad: the EMAs are not on disk yet: {cause}. {retries}. {_ADVICE}", file=sys.stderr)
