"""Combines what the daemons of several nodes have stored into one description of the job's run.

No single daemon speaks for the job: it may be behind, be empty, or have a shard of an earlier launch or of another
experiment. The job's lineage (see _group/lineage.py) tells these apart.
"""

from __future__ import annotations

import contextlib
import math
from collections import ChainMap, Counter
from collections.abc import Mapping, Sequence
from dataclasses import replace
from typing import NamedTuple

import torch

from ..._errors import Error
from ..._group import lineage
from ..._models import resemblance
from ..._ranks.node_boxes import STEPS, NodeBox, Parts, box_of, parts_of, values_in
from ..session import Session
from ..source import Tensors
from .decision import Facts, Match, Run, weakest

_SAMPLE_COUNT, _SAMPLE_ROWS = 1024, 8  # the number of elements, and of rows, in the sample of a stored tensor


class AtNode(NamedTuple):
    """What one rank has found at its daemon."""

    current: Run
    archived: Run | None
    """The archived run that fits the job better than the current one, if there is one."""
    votes: int
    """How many of this rank's tensors resemble the current run's, minus how many do not."""


def combined(session: Session, facts: Facts, mine: AtNode, loaded: Tensors | None) -> Facts:
    """Returns `facts` with the current run and at most one archived run. This is a collective.

    `loaded` has this rank's shards of a loaded state, under the names that the daemon's views use.
    """
    every = session.topology.gather("list the runs stored on each node", mine)
    currents = [one.current for one in every]
    if facts.loaded is None:
        current = _at_common_step(facts, currents)
        current = replace(current, resembles=sum(one.votes for one in every) > 0)
    else:
        similar = set() if loaded is None else _similar_runs(session, mine.current, loaded)
        current = _of_state(facts, currents, similar)
    offers = [one.archived for one in every if one.archived is not None]
    # One node's lineage proves that a state is of an archived run, whereas the weights must match on all nodes.
    is_proven = any(run.shared is not None for run in offers)
    if not (is_proven or len(offers) == len(every)):
        return replace(facts, current=current, archived=())
    if is_proven:  # Only the nodes that have such a run will restore it, so compare it with their current runs.
        theirs = weakest([one.current for one in every if one.archived is not None])
        current = replace(current, lineage=theirs.lineage, shared=theirs.shared)
    own = mine.archived or Run(0)
    return replace(facts, current=current, archived=(replace(weakest(offers), id=own.id, model=own.model),))


def better_archived(current: Run, archived: Sequence[Run]) -> Run | None:
    """Returns the archived run that has more of a loaded state's past than `current`, or else has the weights."""

    def kinship(run: Run) -> int:
        return -1 if run.shared is None else run.shared

    best = max([current, *archived], key=kinship)
    if best.shared is not None:
        return None if best is current else best
    return next((run for run in archived if run.lineage == "same" or run.match is not Match.NONE), None)


def was_read(session: Session, loaded: Tensors, step: int) -> bool:
    """Whether this node's daemon has given out its former shard of a loaded state. This is a collective.

    The daemon cannot tell from the shard that the node has now. See "Branches" in PROTOCOL.md.
    """
    topology, parts = session.topology, parts_of(loaded)
    boxes: list[NodeBox] = []
    rows: list[list[int]] = []
    with contextlib.suppress(Error, LookupError), session.client.view(session.name, part=True) as view:
        reads = session.history()["reads"]
        boxes, rows = [box_of(name, tuple(view.tensor(name).shape)) for name in reads["tensors"]], reads["sums"]
    wanted = set().union(*topology.gather("list the stored shards", boxes if topology.rank == 0 else []))
    mine = {
        box: int(value.float().reshape(1).view(torch.int32)) % 2**32
        for box in wanted
        for _, value in values_in(box.offset, (1,) * len(box.shape), _same_shape(parts, box))
    }
    bits, checksum = ChainMap(*topology.gather("compare the loaded state_dict with the stored shards", mine)), 0
    for box in boxes:
        checksum = (checksum ^ checksum >> 15 ^ bits.get(box, 0)) * 0x9E3779B1 % 2**32
    # Values that other steps have too, such as frozen ones, prove nothing.
    return {at for at, *found in rows if checksum in found} == {step}


def _same_shape(parts: Mapping[str, Parts], box: NodeBox) -> Parts:
    return [part for part in parts.get(box.tensor, ()) if part[0].shape == box.shape]


def _at_common_step(facts: Facts, runs: Sequence[Run]) -> Run:
    """Describes the run as it will be once all nodes have rolled back to the newest step that they all have."""
    run = replace(weakest(runs), branches=max(runs, key=lambda run: run.published).branches)
    if (step := facts.common_step) is None:
        return run
    if run.match in (Match.NEWEST, Match.EARLIER):
        run = replace(run, match=Match.NEWEST if run.match_step == step else Match.EARLIER)
    return replace(run, step=step, versions=frozenset(one for one in run.versions if one <= step))


def _of_state(facts: Facts, runs: Sequence[Run], similar: set[str]) -> Run:
    """Describes the run that a loaded state may be of, by the nodes that have come furthest in its last launch."""
    related = [run for run in runs if run.lineage != "other"]
    candidates = related or [run for run in runs if lineage.first_branch(run.branches) in similar] or runs
    branches = max(candidates, key=lambda run: run.published).branches
    step = max(run.step for run in candidates if run.branches == branches)
    run = weakest([run for run in candidates if (run.branches, run.step) == (branches, step)])
    run = replace(run, resembles=lineage.first_branch(branches) in similar)
    if facts.is_moved:
        return replace(run, match=Match.UNTRACKED, versions=frozenset())
    # An earlier launch may have had another layout, in which case its versions and checksums do not fit this one.
    fork, of_all = lineage.fork_step(branches), weakest(runs)
    is_earlier_launch = facts.loaded is not None and 0 < (facts.loaded.step or 0) <= fork
    if is_earlier_launch and run.match is Match.NONE:
        run = replace(run, match=Match.UNTRACKED)
    last = step if facts.common_step is None else facts.common_step
    versions = frozenset(one for one in of_all.versions if fork < one <= last)
    return replace(run, versions=versions, values=of_all.values if facts.common_step is None else "other")


def _similar_runs(session: Session, current: Run, loaded: Tensors) -> set[str]:
    """Returns the first branches of the stored runs whose values resemble a loaded state. This is a collective.

    A node's daemon may have the shard that another node has loaded, so the ranks exchange samples.
    """
    topology, parts = session.topology, parts_of(loaded)
    mine = lineage.first_branch(current.branches), _samples(session) if topology.rank == 0 else []
    votes: Counter[str] = Counter()
    for run, samples in topology.gather("compare the loaded state_dict with each node's stored EMA", mine):
        for box, numbers in samples:
            stored = torch.tensor(numbers, dtype=torch.float64, device="cpu")
            for place, values in values_in(box.offset, box.extent, _same_shape(parts, box)):
                votes[run] += resemblance.vote(stored[place], values)
    every = topology.gather("find the stored runs that resemble the model's weights", votes)
    return {run for theirs in every for run in theirs if sum(one[run] for one in every) > 0}


def _samples(session: Session) -> list[tuple[NodeBox, object]]:
    """Returns a corner of each of a few tensors that this node's daemon stores, as nested lists."""
    found = []
    with contextlib.suppress(Error), session.client.view(session.name, part=True) as view:
        for name in resemblance.choose({name: view.tensor(name) for name in view if name != STEPS}):
            box = box_of(name, tuple(view.tensor(name).shape))
            extent: list[int] = []
            for size in box.extent:
                extent.append(min(size, _SAMPLE_COUNT // math.prod(extent) if extent else _SAMPLE_ROWS))
            corner = view.tensor(name)[tuple(map(slice, extent))].double().tolist()
            found.append((box._replace(extent=tuple(extent)), corner))
    return found
