"""What happens when the daemon fails during training: one warning, and training continues."""

from __future__ import annotations

import logging
import time

from .._errors import Error, FencedError, ForkedError
from .._warn import DaemonWarning, warn

# The library keeps pushes from waiting for a stalled daemon twice. Other work of a step, such as a change of the
# schedule, is paused from the second wait in a row on, for 2, 4, 8, ... times as long as the last one took.
_WAIT_SECONDS_MIN = 0.1
_PAUSE_SECONDS_MAX = 60.0

_log = logging.getLogger("emad")


class Trouble:
    """Whether the EMA can be updated at present, and when to try again if not."""

    def __init__(self) -> None:
        self.is_told = False
        """Whether the user knows that the EMA cannot be updated."""
        self.pause_until = 0.0
        self._failed_waits = 0

    def begin(self, name: str, updates: int, error: Exception, waited: float = 0.0) -> None:
        """Notes a failure that took so many seconds."""
        if not self.is_told:
            self.is_told = True
            what = str(error) if isinstance(error, Error) else f"{type(error).__name__}: {error}"
            outlook = "without this EMA" if isinstance(error, (FencedError, ForkedError)) else "and averaging resumes when it can"
            _log.info("'%s' could not be averaged", name, exc_info=error)
            warn(f"at update {updates} '{name}' could not be averaged: {what}; training continues, {outlook}", DaemonWarning)
        if waited < _WAIT_SECONDS_MIN:
            return
        if self._failed_waits:
            self.pause_until = time.monotonic() + min(waited * 2 ** min(self._failed_waits, 16), _PAUSE_SECONDS_MAX)
        self._failed_waits += 1

    def end(self) -> None:
        self.is_told = False
        self.pause_until, self._failed_waits = 0.0, 0
