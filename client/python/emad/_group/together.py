"""Lets the nodes of a job agree on the step at which they read a sharded EMA.

Each daemon averages its own shard and knows nothing of the others, so the ranks exchange their daemons' steps.
"""

from __future__ import annotations

import errno
from typing import TYPE_CHECKING, Protocol

from .._errors import Error, NoVersionError, SystemCallError, TimeoutError
from .._ranks.meeting import warn_if_slow
from .._ranks.node_boxes import STEPS
from .._ranks.standing import Standing, warn_differences

if TYPE_CHECKING:
    from .._client import Client
    from .shards import Plan

_START_SECONDS = 60.0  # how long a daemon may take to publish the first version


class Registration(Protocol):
    """The members of a rank's Trainer that begin() uses."""

    last_step: int

    def flush(self, timeout: float | None = None) -> object: ...

    def waits_for(self) -> str: ...

    def join_ballot(self, ballot: int) -> None: ...


def begin(plan: Plan, trainer: Registration, timeout: float) -> None:
    """Waits until this node's daemon serves the initial EMA, and then tells the daemon that other nodes hold shards.

    From then on the daemon keeps the previous version of the EMA as well as the newest, because other nodes may lag
    behind by a step. All ranks must call this function. Raises RefusedError if the daemon has rejected the initial
    weights.
    """
    with warn_if_slow("the EMA", lambda: trainer.waits_for() or "the daemon of this host"):
        try:
            trainer.flush(max(timeout, _START_SECONDS))
        except TimeoutError:
            trainer.flush()  # keeps waiting as long as the daemon makes progress
    # STEPS is an extra tensor that is pushed with the weights and holds a hash of the step number. Set it to the step
    # at which the run resumes. After a rollback it could otherwise hold a different step, and the weights would not
    # be recognized as those of the resumed step.
    plan.begin_step(trainer.last_step)
    trainer.join_ballot(plan.ballot)


def _standing_of(node: str, client: Client, model: str, profile: str, refusal: str) -> Standing:
    try:
        view = client.view(model, profile, tensors=[STEPS], part=True)
    except SystemCallError as error:
        if error.errno != errno.ENOENT:
            raise
        # The daemon has no STEPS tensor, because only multi-node runs push one. If a single-node run was resumed on
        # several nodes, its original daemon gets the tensor with the next update.
        view = client.view(model, profile, tensors=[], part=True)
    with view:
        steps = tuple(view.tensor(STEPS).tolist()) if STEPS in view else ()
        return Standing(node, view.step, view.updates, steps, refusal)


def choose_step(plan: Plan, client: Client, model: str, profile: str, refusal: str, failure: Exception | None) -> int:
    """Returns the step at which to read the EMA: the newest step that all nodes have reached.

    If this node's daemon is ahead and no longer has that step, the daemon's own newest step is returned instead.

    This is a collective: all ranks must call it. If any rank passes a `failure`, all ranks raise. All ranks warn if a
    daemon has rejected weights, or if the shards have averaged different steps.
    """
    mine = Standing(plan.node_of(plan.number))
    if failure is None:
        try:
            mine = _standing_of(mine.node, client, model, profile, refusal)
        except Exception as error:  # noqa: BLE001  # the other ranks are waiting, and must get the error too
            failure = error
    text = "" if failure is None else str(failure) or type(failure).__name__
    every: list[tuple[Standing, str]] = plan.all_gather("compare the latest EMA step of each node", (mine, text))
    if failure is not None:
        raise failure
    for part, text in every:
        if text:
            raise Error(f"{part.node} cannot read its shard of the EMA '{model}': {text}")
    parts = list(dict.fromkeys(part for part, _ in every))  # the ranks of one node report the same values
    warn_differences(model, parts)
    common = min(part.step for part in parts)
    if mine.step > common:
        try:
            client.view(model, profile, step=common, tensors=[], part=True).close()
        except NoVersionError:
            return mine.step
    return common
