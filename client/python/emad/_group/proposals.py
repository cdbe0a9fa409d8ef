"""Lets the ranks of a sharded model agree on the interval of every="auto".

They use the store and not the process group, which another thread may be using, as dcp.async_save() does. The store
counts the ranks that are measuring their copies from a GPU. Only those are waited for, so a job on the CPU never waits.
"""

from __future__ import annotations

import time
from typing import Any

from .._push.pace import EVERY_MAX
from .._ranks import rendezvous
from .._ranks.meeting import warn_if_slow

_ANSWER_SECONDS = 10.0  # the time limit for an answer of the store, because the network may be down
_PAUSE_SECONDS_MAX = 0.1


class Proposals:
    """One rank's part in the agreement."""

    def __init__(self, mark: str) -> None:
        """`mark` is a random text that is equal on all ranks of the EMA."""
        self._key, self._is_measuring = f"every/{mark}", False

    def set_measuring(self, is_measuring: bool) -> None:
        """Says whether the other ranks have to wait for this rank's proposal."""
        if is_measuring != self._is_measuring:
            self._is_measuring = is_measuring
            self._add("measuring", 1 if is_measuring else -1)

    def largest(self, mine: int, seconds: float) -> int | None:
        """Returns the largest proposal of all ranks, where 0 is none. Returns None if the store does not answer.

        The rank that stops waiting first sets the result for all, so they agree even if one is over `seconds` late.
        """
        if self._add(str(min(mine, EVERY_MAX)), 1) is None:
            return None
        self.set_measuring(False)
        began = time.monotonic()
        with warn_if_slow('every="auto"', lambda: f"the other ranks to make as many updates, up to {seconds:g} s"):
            while self._add("measuring", 0) and (waited := time.monotonic() - began) < seconds:
                time.sleep(min(waited / 8, _PAUSE_SECONDS_MAX))  # Back off, because many ranks may be polling.
        return rendezvous.ask(self._decide, _ANSWER_SECONDS, is_marked=True)

    def _decide(self, store: Any) -> int:
        largest = next((every for every in range(EVERY_MAX, 0, -1) if store.add(f"{self._key}/{every}", 0)), 0)
        return int(rendezvous.set_default(store, f"{self._key}/decided", str(largest)))

    def _add(self, topic: str, amount: int) -> int | None:
        return rendezvous.ask(lambda store: store.add(f"{self._key}/{topic}", amount), _ANSWER_SECONDS, is_marked=True)
