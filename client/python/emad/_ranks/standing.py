"""Warns readers of a multi-node EMA if its shards have not averaged the same steps."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

from .._warn import warn

_APART = 0.01
"""Two shards count as having averaged the same steps if their `Standing.steps` differ by at most this much.

A smaller difference affects the EMA by under 1%.
"""


class Standing(NamedTuple):
    """The status of one node's shard of an EMA, as reported by its daemon."""

    node: str
    step: int = 0
    updates: int = 0
    steps: Sequence[float] = ()
    """A fingerprint of which steps were averaged, or () if the run has none.

    It is the EMA of an extra tensor, node_boxes.STEPS, that is pushed with the weights and holds a hash of the step.
    """
    refusal: str = ""
    """The reason why the daemon refused or skipped weights, if it did."""


def warn_differences(model: str, parts: Sequence[Standing]) -> None:
    """Warns about each shard that has fewer updates than the others, lags behind, or has refused weights."""
    oldest, latest = max(parts, key=lambda part: part.updates), max(part.step for part in parts)
    for part in parts:
        if any(abs(a - b) > _APART for a, b in zip(part.steps, oldest.steps)):
            warn(
                f"'{model}': the shard at {part.node} covers fewer updates than the rest of the EMA: it was lost, "
                f"and restarted {part.updates} updates ago. The difference fades as training continues"
            )
        if part.step < latest:
            warn(
                f"'{model}': {part.node} has averaged step {part.step}, and others step {latest}, so this node's "
                "shard of the EMA lags behind. Check that node's daemon and its log"
            )
        if part.refusal:
            warn(f"'{model}' at {part.node}: {part.refusal}")
