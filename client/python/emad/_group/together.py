"""The nodes of a training read their average together. Each daemon averages its own part, and knows nothing of the others. So the
processes tell each other which steps their daemons have.
"""

from __future__ import annotations

import errno
from collections.abc import Collection
from typing import TYPE_CHECKING, Protocol

from .._errors import Error, ManifestError, NoVersionError, SystemCallError, TimeoutError
from .._ranks.meeting import warn_if_slow
from .._ranks.node_boxes import STEPS
from .._ranks.standing import Standing, warn_differences

if TYPE_CHECKING:
    from .._client import Client
    from .shards import Plan

_START_SECONDS = 60.0  # how long a daemon may take to publish the first version


class Registration(Protocol):
    """What begin() needs of a rank's trainer."""

    last_step: int

    def flush(self, timeout: float | None = None) -> object: ...

    def waits_for(self) -> str: ...

    def join_ballot(self, ballot: int) -> None: ...


def begin(plan: Plan, trainer: Registration, timeout: float) -> None:
    """All ranks say that this average is a part: the daemon then keeps the version before the newest one, to which the others may
    have to go back. RefusedError: the start was refused.
    """
    with warn_if_slow("the average", lambda: trainer.waits_for() or "the daemon of this host"):
        try:
            trainer.flush(max(timeout, _START_SECONDS))
        except TimeoutError:
            trainer.flush()  # goes on as long as the daemon makes progress
    plan.begin_step(
        trainer.last_step
    )  # a node that went back may still stand at a later step, and take the first weights for others
    trainer.join_ballot(plan.ballot)


def common_step(steps: Collection[int | None]) -> int | None:
    """The step that all nodes must go back to; None if they agree. steps: of each rank's run, None where it has just started."""
    if len(set(steps)) == 1:
        return None
    if None in steps:
        raise ManifestError(
            "the nodes' averages do not belong together: only some nodes have one; resume='never' starts a new "
            "one on all"
        )
    return min(step for step in steps if step is not None)


def _standing_of(node: str, client: Client, model: str, profile: str, refusal: str) -> Standing:
    try:
        view = client.view(model, profile, tensors=[STEPS], part=True)
    except SystemCallError as error:
        if error.errno != errno.ENOENT:
            raise
        # A run that has grown from one node gets that tensor there only with its next update.
        view = client.view(model, profile, tensors=[], part=True)
    with view:
        steps = tuple(view.tensor(STEPS).tolist()) if STEPS in view else ()
        return Standing(node, view.step, view.updates, steps, refusal)


def choose_step(plan: Plan, client: Client, model: str, profile: str, refusal: str, failure: Exception | None) -> int:
    """A collective: the newest step that all nodes have; where a daemon has that no more, its own newest one.

    failure: why this process cannot read. All hear of it, of refused weights, and of parts that are younger than others.
    """
    mine = Standing(plan.node_of(plan.number))
    if failure is None:
        try:
            mine = _standing_of(mine.node, client, model, profile, refusal)
        except Exception as error:  # noqa: BLE001  # the others wait, and must hear of it
            failure = error
    text = "" if failure is None else str(failure) or type(failure).__name__
    every: list[tuple[Standing, str]] = plan.tell_all("the steps of the nodes", (mine, text))
    if failure is not None:
        raise failure
    for part, text in every:
        if text:
            raise Error(f"{part.node} cannot read its part of the average '{model}': {text}")
    parts = list(dict.fromkeys(part for part, _ in every))  # processes of one node say the same
    warn_differences(model, parts)
    common = min(part.step for part in parts)
    if mine.step > common:
        try:
            client.view(model, profile, step=common, tensors=[]).close()
        except NoVersionError:
            return mine.step
    return common
