"""Finds, when a job starts, the daemons whose shards together form a complete EMA."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from .._ranks.node_boxes import STEPS, UNFINISHED, LostError, NodeBox, Shape, box_of, gap_in
from .lineage import first_branch, shared_step

if TYPE_CHECKING:
    from .shards import Plan


class Profile(NamedTuple):
    specification: str
    updates: int
    calls: float | None


class Average(NamedTuple):
    """Describes a version of the EMA at one node's daemon."""

    mark: dict[str, Any]
    attributes: dict[str, Any]
    metadata: dict[str, Any]
    step: int
    updates: int
    steps: list[float]
    """The EMA of the STEPS tensor, a fingerprint of which steps were averaged. Empty for a single-node run."""
    profiles: dict[str, Profile]
    tensors: dict[str, Shape]
    lineage: str = ""
    """The job's lineage of this version (see lineage.py)."""
    published: float = 0.0


class Node(NamedTuple):
    """Describes which slices of the EMA a node's daemon has stored, and which slices it needs for the current job.

    The first rank of each node sends this description to all ranks.
    """

    average: Average | None
    held: dict[str, Shape]
    """The shapes of the slices that the node's ranks hold now, and that its daemon therefore needs."""


def missing_at(nodes: Mapping[int, Node], whole: Mapping[int, Average] | None) -> list[tuple[int, str]]:
    """Returns (node, name) for each slice that a daemon needs but lacks. Tensors that no daemon has are skipped.

    If `whole` is given, only the daemons in it count as having valid slices.
    """
    known = _tensors_of([node.average for node in nodes.values() if node.average is not None])
    found = []
    for number, node in nodes.items():
        is_right = (
            node.average is not None and UNFINISHED not in node.average.metadata and (whole is None or number in whole)
        )
        here = node.average.tensors if node.average is not None and is_right else {}
        found += [
            (number, name)
            for name, shape in node.held.items()
            if name not in here and box_of(name, shape).tensor in known
        ]
    return found


def whole_shapes(shards: Iterable[Mapping[str, Shape]]) -> dict[str, Shape]:
    """Returns the names and shapes of the model's full tensors, given those of their slices."""
    boxes = (box_of(name, shape) for shapes in shards for name, shape in shapes.items() if name != STEPS)
    return {box.tensor: box.shape for box in boxes}


def _tensors_of(averages: Iterable[Average]) -> set[str]:
    """Returns the names of the full tensors that these EMA shards have slices of."""
    return {box_of(name, shape).tensor for average in averages for name, shape in average.tensors.items()}


def _held_tensors(nodes: Mapping[int, Node]) -> set[str]:
    """Returns the names of the full tensors of the current model."""
    return {box_of(name, shape).tensor for node in nodes.values() for name, shape in node.held.items()}


def _groups(nodes: Mapping[int, Node]) -> list[dict[int, Average]]:
    """Groups the daemons that store shards of the same EMA. Daemons with an unfinished resharding are left out."""
    groups: dict[Any, dict[int, Average]] = {}
    for number, node in nodes.items():
        if node.average is not None and UNFINISHED not in node.average.metadata:
            run = node.average.mark.get("id") or first_branch(node.average.lineage) or number
            groups.setdefault(run, {})[number] = node.average
    return list(map(_without_abandoned_steps, groups.values()))


def _without_abandoned_steps(group: Mapping[int, Average]) -> dict[int, Average]:
    """Lowers the step of each daemon that took no part in the last launch to the last one that the run still has."""
    last = max(group.values(), key=lambda average: average.published).lineage
    shared = {number: shared_step(average.lineage, last, average.step) for number, average in group.items()}
    return {
        number: group[number] if step is None else group[number]._replace(step=step) for number, step in shared.items()
    }


def newest_whole(nodes: Mapping[int, Node]) -> dict[int, Average] | None:
    """Returns the daemons that together store the newest complete EMA, or None if there is no complete one.

    Other daemons may have stale shards from an earlier launch.
    """
    best: dict[int, Average] | None = None
    held = _held_tensors(nodes)
    for group in _groups(nodes):
        needed = _tensors_of(group.values()) & held
        for step in sorted({average.step for average in group.values()}, reverse=True):
            since = {number: average for number, average in group.items() if average.step >= step}
            if needed <= _tensors_of(since.values()) and _gap_of(since) is None:
                best = max(best or since, since, key=_standing)
                break
    return best


def _standing(group: Mapping[int, Average]) -> tuple[int, int]:
    return min((average.step, average.updates) for average in group.values())


def sources_of(plan: Plan, nodes: Mapping[int, Node], model: str) -> dict[int, Average]:
    """Returns the daemons that together store the newest complete EMA, or raises LostError if a shard is missing."""
    whole = newest_whole(nodes)
    group = whole or max(_groups(nodes), key=_standing, default={})
    gap = _gap_of(group)
    if not whole:
        # Keep only the daemons at the newest step. The others were not part of the job that last trained this EMA.
        latest = max((average.step for average in group.values()), default=0)
        group = {number: average for number, average in group.items() if average.step == latest}
    if not group:
        raise LostError(
            f"this job's nodes have only an incomplete copy of '{model}', because an earlier job was interrupted "
            "while it moved the EMA here from other nodes"
        )
    marks = [average.mark for average in group.values()]
    count = max(mark.get("nodes", 1) for mark in marks)
    missing = sorted(set(range(count)) - {mark.get("node", 0) for mark in marks})
    if missing and gap is None:
        # _gap_of() sees only tensors of which some slice is stored. Also look for tensors that are absent altogether,
        # because a missing node may have been the only one to hold them.
        gap = min(_held_tensors(nodes) - _tensors_of(group.values()), default=None)
    if gap is None:
        return group
    which = (f"node {missing[0]} of the {count} that ran the earlier job") if missing else ("a node of the earlier job")
    lost = [plan.node_of(number) for number, node in nodes.items() if node.average is None and number >= 0]
    raise LostError(
        f"no daemon of this job has the EMA's shard {gap}, which was stored on {which}. Either that node is not in "
        f"this job, or its state directory has lost the EMA{f' ({lost[0]} has no shard)' if lost else ''}"
    )


def _gap_of(group: Mapping[int, Average]) -> str | None:
    """Returns the name of the first slice that none of these daemons stores, or None if nothing is missing."""
    boxes: dict[tuple[str, Shape], list[tuple[Shape, Shape]]] = {}
    for average in group.values():
        for name, shape in average.tensors.items():
            box = box_of(name, shape)
            boxes.setdefault((box.tensor, box.shape), []).append((box.offset, box.extent))
    for (tensor, shape), parts in boxes.items():
        gap = gap_in(shape, tuple(parts))
        if gap is not None:
            return NodeBox(tensor, shape, *gap).name
    return None
