"""Finds out what the daemons of a sharded job have stored under its name, without changing anything.

After a kill the daemons are at different steps. After a requeue a host may have another node's shard, an old one or
none. The job decides what to do about that only once it knows whether the script loads a state.
"""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, TypeVar
from urllib.parse import urlsplit

from .._client import Client, roll_back
from .._connection import link_of
from .._errors import AwayError, NoModelError, NoProfileError, NoVersionError, error_from
from .._ranks.node_boxes import MARK, STEPS, LostError, Shape
from .._view import mark_of, stored_in
from . import lineage
from .whole import Average, Node, Profile, missing_at, newest_whole, sources_of, whole_shapes

if TYPE_CHECKING:
    from .shards import Plan

T = TypeVar("T")

_READING = "read its shard of the EMA"

Clients = Mapping[int, Client]
"""The daemons that this rank reads, by the first rank of their node. Those in `former_urls` have negative keys."""


class StoredShards(NamedTuple):
    """Describes the stored EMA. It is the same on all ranks."""

    nodes: Mapping[int, Node]
    sources: Mapping[int, Average]
    """The version of `step` at each daemon that has a shard of it."""
    step: int = 0
    """The newest step of which all shards exist."""
    loss: str = ""
    """Why there is no such step, or "" if there is one."""

    @property
    def is_in_place(self) -> bool:
        """Whether each node's daemon has the shard that the node needs now."""
        return bool(self.sources) and not missing_at(self.nodes, self.sources)

    @property
    def ahead(self) -> list[int]:
        """The daemons that have to roll back to `step`."""
        newest = {number: self.nodes[number].average for number in self.sources}
        return [number for number, average in newest.items() if average and average.step > self.step]

    def has_other_tensors(self, tied: Mapping[str, str]) -> bool:
        """Whether the stored EMA has a tensor that the model lacks, or has in another shape.

        `tied` is Plan.tied. A stored version lists the aliases of tied weights, but no rank pushes them.
        """
        stored = whole_shapes(average.tensors for average in self.sources.values())
        held = whole_shapes(node.held for node in self.nodes.values())
        return any(held.get(tied.get(name, name)) != shape for name, shape in stored.items())


@contextlib.contextmanager
def connected(plan: Plan, client: Client, former_urls: Sequence[str]) -> Iterator[Clients]:
    """Yields the daemons that this rank reads. This is a collective: all ranks must call it."""
    with contextlib.ExitStack() as stack:

        def connect() -> dict[int, Client]:
            urls, timeout = former_urls if plan.is_first else (), link_of(client).timeout
            return {-1 - index: stack.enter_context(_former(url, timeout)) for index, url in enumerate(urls)}

        yield {**plan.together(connect, _READING), **({plan.number: client} if plan.rank == 0 else {})}


def find(
    plan: Plan, clients: Clients, model: str, latest: int | None, is_repaired: bool = False
) -> StoredShards | None:
    """Looks for the newest complete EMA. This is a collective: all ranks must call it.

    Returns None if nothing is stored, or if both the job and the stored EMA are on one node. An EMA that has to be
    resharded is taken at step `latest` or earlier, because it cannot be rolled back afterwards.

    If a resharding was interrupted, the result has neither sources nor a loss, unless that has been undone already
    (`is_repaired`).
    """
    held = {name: shape for name, (shape, _, _) in plan.tensors.items()}
    averages = _gather(plan, clients, lambda _, client: _average_of(client, model))
    needs = _gather(plan, clients, lambda number, _: held if number >= 0 else {})
    nodes = {number: Node(average, needs[number]) for number, average in averages.items()}
    stored = {number: average for number, average in averages.items() if average is not None}
    is_one_node = len(nodes) == 1 and all(average.mark.get("nodes", 1) == 1 for average in stored.values())
    if not stored or is_one_node:
        return None
    # Under HSDP a replica that is ahead would do as the only source, but a rollback keeps more than a resharding.
    is_one_launch = len({average.lineage for average in stored.values()}) == 1
    if is_one_launch and newest_whole(nodes) and not missing_at(nodes, stored):
        with contextlib.suppress(LostError):
            return _at_common_step(plan, clients, model, StoredShards(nodes, stored), None)
    try:
        newest = StoredShards(nodes, sources_of(plan, nodes, model))
        return _at_common_step(plan, clients, model, newest, None if newest.is_in_place else latest)
    except LostError as error:
        steps = _gather(plan, clients, lambda number, client: resharded_step(client, model, averages[number]))
        step = 0 if is_repaired else max(steps.values())
        return StoredShards(nodes, {}, step, "" if step else str(error))


def resharded_step(client: Client, model: str, average: Average | None) -> int:
    """Returns the daemon's step if it still has that step in the layout from before a resharding, and otherwise 0."""
    with contextlib.suppress(NoVersionError):
        if average and roll_back(client, model, average.step, before_change=True, dry_run=True).step == average.step:
            return average.step
    return 0


def steps_in(history: Mapping[str, Any]) -> frozenset[int]:
    """Returns the steps to which a daemon can roll a run back, given the result of Client.history()."""
    stored = (row for row in history.get("generations", ()) if row["state"] == "whole" and history["owned"])
    return frozenset(row["step"] for row in (*history.get("versions", ()), *stored))


def _at_common_step(plan: Plan, clients: Clients, model: str, newest: StoredShards, latest: int | None) -> StoredShards:
    """Returns `newest` at the last step that all of its sources have, or raises LostError."""
    sources = newest.sources
    bound = min(average.step for average in sources.values())
    found = newest._replace(step=bound if latest is None else min(bound, latest))
    if not found.ahead:
        return found
    clients = {number: client for number, client in clients.items() if number in sources}
    steps = _gather(plan, clients, lambda _, client: steps_in(client.history(model)))
    step = max((step for step in frozenset.intersection(*steps.values()) if step <= found.step), default=None)
    if step is not None:
        earlier = _gather(plan, clients, lambda _, client: _average_of(client, model, step))
        # A daemon cannot roll back to a version that it has stored in another layout.
        kept = {number: one for number, one in earlier.items() if one and one.tensors == sources[number].tensors}
        if len(kept) == len(sources):
            return newest._replace(sources=kept, step=step)
    places = ", ".join(f"{plan.node_of(number)} is at step {average.step}" for number, average in sources.items())
    raise LostError(f"the nodes have no step of '{model}' in common, so their shards cannot be combined: {places}")


def _gather(plan: Plan, clients: Clients, query: Callable[[int, Client], T]) -> dict[int, T]:
    """Queries each daemon, and returns all answers on all ranks. This is a collective: all ranks must call it."""
    own = plan.together(lambda: {number: query(number, client) for number, client in clients.items()}, _READING)
    return {number: answer for theirs in plan.all_gather("the daemons", own) for number, answer in theirs.items()}


def _former(url: str, timeout: float | None) -> Client:
    """Connects to a daemon in `former_urls`, which an earlier job used but this job does not.

    If the earlier job started that daemon automatically, it may have exited since, so the error says how to restart it.
    """
    try:
        return Client(url, timeout)
    except AwayError as error:
        host = urlsplit(url).hostname or "its host"
        text = (
            f"{error}. If the earlier job started that daemon, run `emactl start` on {host} with that job's "
            "environment variables"
        )
        raise error_from(error.code, error.name, text, error.reason) from None


def _average_of(client: Client, model: str, wanted: int | None = None) -> Average | None:
    """Describes a daemon's version of the step `wanted`, by default its newest, or returns None if it has none."""
    try:
        shown = link_of(client).show(model)
        names = [row["name"] for row in shown["profiles"] if row["has_version"]]
        profiles: dict[str, Profile] = {}
        tensors: dict[str, Shape] = {}
        for name in names:
            with client.view(model, name, step=wanted, part=True) as view:
                facts = view.image_metadata
                rules = "".join(f";{rule}" for rule in facts.get("emad.rules", "").split(";") if rule)
                calls = facts.get("emad.calls")
                profiles[name] = Profile(
                    facts["emad.schedule"] + rules, view.updates, None if calls is None else float(calls)
                )
                tensors.update((key, stored_in(view, key).shape) for key in view)
                attributes, metadata, step, updates = view.attributes, view.metadata, view.step, view.updates
                steps, published = view.tensor(STEPS).tolist() if STEPS in view else [], view.published
                mark = mark_of(view)
    except (NoModelError, NoProfileError, NoVersionError):
        return None
    if not profiles:
        return None
    attributes.pop(MARK, None)
    branches = lineage.of_job(mark, shown.get("lineage"), step)
    return Average(mark, attributes, metadata, step, updates, steps, profiles, tensors, branches, published)
