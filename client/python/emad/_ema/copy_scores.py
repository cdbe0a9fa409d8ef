"""Keeps the nodes of a DDP job from each storing the same best version in a state directory that they share.

A node's copy of the EMA lists the scores of rank 0's run as its own (see client/runs/run_report.c). So it stores only
the metrics that rank 0 does not.
"""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterator, Mapping
from typing import Any

from .. import _scores
from .._view import View, mark_of
from .session import Session
from .topology import OTHERS_SECONDS

_LATE_SECONDS = 10.0  # how much later than this rank rank 0 may begin to store the same score
_POLL_SECONDS = 0.1
_STORE_POLL_SECONDS = 0.005


class CopyScores:
    def __init__(self, session: Session) -> None:
        self._session = session
        self._own: set[str] = set()  # The metrics that rank 0 did not store last time, and that are not waited for.

    @contextlib.contextmanager
    def storing(self, view: View, scores: Mapping[str, Any]) -> Iterator[Mapping[str, Any]]:
        """Yields the scores of `view` that this rank has to store in the with block."""
        topology = self._session.topology
        mark = mark_of(view) if topology.replicas is not None else None
        if topology.replicas is not None and mark and topology.is_first:
            with topology.replicas.scoring():
                yield scores
        else:
            yield self._await_rank_0(view, _scores.as_floats(scores)) if mark and mark.get("copy") else scores

    def to_hand_over(self, view: View, scores: Mapping[str, float]) -> list[str]:
        """Returns the metrics of `view` that this rank has to hand over. It waits for nobody's disk."""
        topology = self._session.topology
        replicas, mark = topology.replicas, mark_of(view)
        if replicas is not None and mark and topology.is_first:
            replicas.announce_scores(view.step, [f"{view.profile}/{name}" for name in scores])
        if replicas is None or topology.is_first or not mark.get("copy"):
            return list(scores)
        deadline = time.monotonic() + (_LATE_SECONDS if scores.keys() - self._own else 0.0)
        while not replicas.has_scored(view.step) and time.monotonic() < deadline:
            time.sleep(_STORE_POLL_SECONDS)
        missing = {name for name in scores if not replicas.has_scored(view.step, f"{view.profile}/{name}")}
        self._own = (self._own - scores.keys()) | missing
        return [name for name in scores if name in missing]

    def _await_rank_0(self, view: View, scores: Mapping[str, float]) -> dict[str, float]:
        """Returns the scores that rank 0 does not store. The others can be read when this returns."""
        session, replicas, version = self._session, self._session.topology.replicas, (view.step, view.profile)
        assert replicas is not None
        start, patience = time.monotonic(), _LATE_SECONDS if scores.keys() - self._own else 0.0
        is_over = False
        while True:
            rows = ((name, row) for name, one in session.client.scores(session.name).items() for row in one["scores"])
            missing = scores.keys() - {name for name, row in rows if (row["step"], row["profile"]) == version}
            if is_over or not missing:
                self._own = (self._own - scores.keys()) | missing
                return {name: value for name, value in scores.items() if name in missing}
            # Rank 0 may take minutes to write a large version.
            is_over = time.monotonic() - start >= (OTHERS_SECONDS if replicas.is_scoring() else patience)
            time.sleep(0 if is_over else _POLL_SECONDS)
