"""Extends the timeout of a wait for other ranks as long as a daemon is making progress for any of them.

A late rank may be waiting for a daemon on another node that is loading, adapting or writing a large model. A rank that
logs such progress also increments a counter in the store, and waiting ranks check that counter before they time out.
"""

from __future__ import annotations

import time

from .._base import waiting as _waiting
from . import rendezvous

_KEY = "progress"
_ANSWER_SECONDS = 1.0


class Patience:
    """The deadline of one wait for other ranks."""

    def __init__(self, seconds: float, is_renewed: bool = True):
        """Pass `is_renewed=False` for a timeout that the user has set, which must not be extended."""
        self._seconds, self._is_renewed = seconds, is_renewed
        self._count = _add(0) if is_renewed else None
        self.deadline = time.monotonic() + seconds

    def renew(self) -> bool:
        """Restarts the timeout if any rank has reported progress since the last check. Returns whether it did."""
        before, self._count = self._count, _add(0) if self._is_renewed else None
        if self._count in (None, before or 0):
            return False
        self.deadline = time.monotonic() + self._seconds
        return True

    def is_over(self) -> bool:
        return time.monotonic() >= self.deadline and not self.renew()


def _add(amount: int) -> int | None:
    """Adds to the progress counter and returns it, or None if there is no store or it does not answer."""
    return rendezvous.ask(lambda store: store.add(_KEY, amount), _ANSWER_SECONDS)


def _announce() -> None:
    _add(1)


_waiting.listeners.append(_announce)
