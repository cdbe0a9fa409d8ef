"""Read-only queries of the runs that are stored under a name. They are collectives unless they say otherwise."""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, Literal, NamedTuple

import torch

from ..._errors import Error
from ..._files.torch_files import map_safetensors
from ..._models import resemblance
from ..._models.modules import canonical_name
from ..session import Seed, Session
from ..source import Tensors, boxes_in, cpu_copy
from ..state import Header, Incoming
from ..trainer import Recognition, shared_step
from .decision import Facts, Match, Run

# The ways in which the model's weights can match a stored run. If the nodes get different results, the one listed last
# here is used. A good match on one node proves little, because a frozen shard matches every step.
_WEAKEST_LAST = (Match.UNTRACKED, Match.NEWEST, Match.EARLIER, Match.INITIAL, Match.NONE)
_ASKING = "ask the daemon about the run"


class Fingerprint(NamedTuple):
    """A summary of this rank's weights, by which they can be recognized later without a copy."""

    checksum: int
    is_rounded: bool
    """Whether the weights seem to have been rounded to 16 bits by a checkpoint."""


def fingerprint_of(session: Session, weights: Tensors) -> Fingerprint | None:
    """Returns the fingerprint of the weights, or None without a registration. This is not a collective."""
    if session.trainer is None:
        return None
    checksum = session.trainer.checksum_of(session.as_registered(weights))
    return Fingerprint(checksum, resemblance.are_rounded(boxes_in(weights)))


def survey(
    session: Session, facts: Facts, state: Incoming | None, weights: Tensors, fingerprint: Fingerprint | None = None
) -> Facts:
    """Returns a copy of `facts` that describes the current and archived runs stored under the EMA's name.

    Each run is compared with `state`, the EMA state that the script has loaded, and with `weights`, the model's
    weights. If `fingerprint` is given, it is used instead of computing one from `weights`.
    """
    topology, trainer = session.topology, session.trainer
    header = None if state is None else state.header
    values = None if state is None or state.is_own else state.profiles[session.options.profile]
    history = topology.together(session.history, _ASKING)
    given = fingerprint
    fingerprint = topology.together(lambda: given or fingerprint_of(session, weights), "sum up its weights")
    found = former = Recognition()
    can_compare = all(topology.gather("who is registered", trainer is not None)) and trainer is not None and fingerprint
    if can_compare:
        assert trainer is not None and fingerprint is not None
        found = _recognize(session, fingerprint.checksum)
        former = trainer.recognize_archived() if history.get("archived", True) else former
    steps = _steps_in(history)
    newest = max(history.get("versions", ()), key=lambda row: row["version"], default=None)
    step = newest["step"] if newest is not None else max(steps, default=0) if trainer is None else trainer.last_step
    is_readable = session.record.mismatch in ("none", "profiles") and not facts.is_shard_lost
    likeness: resemblance.Likeness = "other"
    current = _run_of({**history, **(history.get("run") or {})}, step, header)
    if values is not None and is_readable:
        # Compare the tensors if run ids cannot tell whether the state came from this run. That is the case if the state
        # has no header, or if both descend from the same original run but share no known history. The latter happens
        # when the run was itself restored from a state whose branch the daemon no longer had.
        is_unplaced = current.lineage == "related" and current.shared is None
        is_due = step and (header is None or (is_unplaced and step == header.step))
        likeness = topology.together(lambda: _compare(session, values) if is_due else "other", "read its EMA")
    # The daemon numbers the initial weights (step 0) as version 1, and each push adds a version. So the newest version
    # is step + 1, unless some steps were never pushed.
    gaps = 0 if newest is None else step + 1 - newest["version"]
    current = replace(current, match=found.match, match_step=found.step, versions=steps, values=likeness)
    # Older daemons do not list archived runs, and have at most one.
    rows = history.get("archived", [{"id": None, "step": former.last_step}] if former.match is not Match.NONE else [])
    archived = [_run_of(row, row["step"] or 0, header) for row in rows]
    archived = [
        replace(run, match=former.match, match_step=former.step) if row["id"] == former.run else run
        for run, row in zip(archived, rows)
    ]
    # A rollback gives the run a new id, and the abandoned steps keep the old one. A state from an earlier release has
    # only that old id and no branch history, so _is_shared() checks whether its step is also part of the current run.
    is_shared = current.lineage == "related" and header is not None and _is_shared(current, rows, header)
    is_same_run = is_shared or (state is not None and state.is_own)
    if is_same_run:
        current = replace(current, lineage="same")
    votes = resemblance_votes(session, values or weights) if is_readable else []
    excludes_gaps = gaps > 0 and state is None and (-1 in votes or _pushed_each_step(session, step))
    is_rounded = values is not None and fingerprint is not None and fingerprint.is_rounded
    mine = replace(current, has_gaps=gaps > 0, excludes_gaps=excludes_gaps), archived, sum(votes), is_rounded
    currents, archives, all_votes, are_rounded = zip(*topology.gather("the runs under the name", mine))
    if topology.plan is not None and not facts.is_shard_lost:
        currents = _with_shared_past(currents)
    return replace(
        facts,
        current=replace(_weakest(currents), resembles=sum(all_votes) > 0),
        archived=tuple(
            replace(_weakest(per_rank), id=row["id"], model=row.get("model"))
            for per_rank, row in zip(zip(*archives), rows)
        ),
        are_weights_rounded=all(are_rounded),
        is_archiving=history.get("directory", "") is not None,
    )


def as_if_restored(session: Session, facts: Facts, index: int) -> Facts:
    """Returns the facts as they would be if the archived run at `index` were the current one."""
    run, steps = facts.archived[index], frozenset[int]()
    with contextlib.suppress(Error):
        steps = _steps_in(session.client.history(run.model)) if run.model else steps
    steps = frozenset.intersection(*session.topology.gather("the steps of an archived run", steps))
    return replace(facts, current=replace(run, versions=steps), archived=(), mismatch="none")


def version_of(session: Session, run: Run, step: int, profiles: Iterable[str]) -> dict[str, Seed]:
    """Copies the requested profiles of a run at `step`, from the daemon's memory, its checkpoints or snapshot files.

    Profiles that are not available on all ranks are left out.
    """
    found: dict[str, Seed] = {}
    for profile in profiles if step <= run.step else ():
        for read in (_served, _snapshot):
            with contextlib.suppress(Error, LookupError, ValueError, OSError):
                found[profile] = found.get(profile) or read(session, run.model or session.name, profile, step)
    everywhere = set.intersection(*session.topology.gather("the stored profiles", set(found)))
    return {profile: seed for profile, seed in found.items() if profile in everywhere}


def likeness_of(session: Session, stored: Tensors, values: Tensors) -> resemblance.Likeness:
    """Compares loaded `values` with the `stored` ones. This is not a collective.

    Returns "same" if they are equal exactly or in the model's dtype, "rounded" if they are equal after rounding to 16
    bits, and otherwise "other".
    """
    weights = session.source.named()
    return resemblance.likeness(
        [
            (kept, given, weight.dtype)
            for name in weights.keys() - session.topology.further
            if not canonical_name(name).startswith(session.source.unlisted)
            for kept, given, weight in zip(*(boxes_in({name: tensors[name]}) for tensors in (stored, values, weights)))
            if weight.is_floating_point() and _has_values(weight)
        ]
    )


def has_version(session: Session, state: Incoming, step: int) -> bool:
    """Whether a loaded state is the current run's version of `step`. This is not a collective."""
    if state.header is not None:
        shown = session.show() or {}
        shared = shared_step(shown.get("lineage", ""), state.header.lineage, step)
        return shared == step and step <= (shown.get("step") or 0)
    with contextlib.suppress(Error, LookupError):
        is_reached = step <= ((session.show() or {}).get("step") or 0)
        return is_reached and _compare(session, state.profiles[session.options.profile], step) != "other"
    return False


def resemblance_votes(session: Session, values: Tensors) -> list[int]:
    """Samples this rank's tensors, and returns 1 for each that resembles the run's EMA, and -1 for each that does not.

    This is not a collective.
    """
    names = resemblance.choose({name: boxes[0] for name, boxes in parameters_of(session).items()})
    only = list(map(canonical_name, names)) if session.topology.plan is None else None
    with (
        contextlib.suppress(Error, LookupError, ValueError),
        session.client.view(session.name, tensors=only if session.client.is_remote else None, part=True) as view,
    ):
        ours = session.source.seed_of_view({name: view.tensor(name) for name in only or view if name in view})
        votes = [
            resemblance.vote(*(boxes_in({name: one[name]})[0] for one in (ours, values)))
            for name in names
            if canonical_name(name) in view
        ]
        ours.clear()  # Closing the view would copy any tensors that are still referenced.
        return votes
    return []


def _pushed_each_step(session: Session, step: int) -> bool:
    """Whether the step before the run's newest was averaged, refused or lost too. This is not a collective."""
    with contextlib.suppress(Error):
        shown = session.client.show(session.name)
        is_single = any(row["step"] == step and row["calls"] == 1 for row in shown.get("slots", ()))
        return is_single or shown.get("missed_step") == step - 1
    return False


def parameters_of(session: Session) -> dict[str, list[torch.Tensor]]:
    """Returns this rank's shards of each parameter. This is not a collective."""
    others = {place.name for place in session.source.places if place.is_buffer}.union(session.topology.further)
    found = ((name, boxes_in({name: value})) for name, value in session.source.named().items() if name not in others)
    return {name: boxes for name, boxes in found if any(boxes[0].stride()) or not boxes[0].dim()}


def _recognize(session: Session, checksum: int) -> Recognition:
    trainer, topology = session.registered(), session.topology
    # The daemon answers once it has a checksum from every rank, and it remembers those of the previous query. A rank
    # whose weights have not changed, like a frozen pipeline stage, would thus get the old answer at once, and the
    # others would time out waiting for it. So all ranks first send their checksums, and ask only after a barrier.
    if topology.world > 1:
        with contextlib.suppress(Error):
            trainer.recognize(checksum, 0)
    topology.gather("the weights are named", None)
    return topology.together(lambda: trainer.recognize(checksum, None), "ask the daemon about its weights")


def _has_values(weight: torch.Tensor) -> bool:
    """Whether the tensor has real data, and is not a placeholder expanded from one element."""
    return any(weight.stride()) or weight.numel() <= 1


def _steps_in(history: Mapping[str, Any]) -> frozenset[int]:
    stored = (row for row in history.get("generations", ()) if row["state"] == "whole" and history["owned"])
    return frozenset(row["step"] for row in (*history.get("versions", ()), *stored))


def _run_of(row: Mapping[str, Any], step: int, header: Header | None) -> Run:
    """Builds a Run from a row of the daemon's history, with its relation to the loaded state's header."""
    if header is None:
        return Run(step)
    is_related = row.get("origin") in header.origins
    lineage: Literal["same", "related", "other"] = "related" if is_related else "other"
    shared = shared_step(row.get("lineage", ""), header.lineage, min(step, header.step)) if is_related else None
    return Run(step, lineage="same" if row.get("id") in header.runs else lineage, shared=shared)


def _is_shared(current: Run, rows: Iterable[Mapping[str, Any]], header: Header) -> bool:
    is_matched = current.match in (Match.NEWEST, Match.EARLIER) and current.match_step == header.count.updates
    is_matched = is_matched or current.values == "same"
    return is_matched or not any(row["id"] in header.runs and (row["step"] or 0) >= header.step for row in rows)


def _compare(session: Session, values: Tensors, step: int | None = None) -> resemblance.Likeness:
    """Compares loaded values with the run's values at `step`, by default the newest. This is not a collective."""
    client, profile = session.client, session.options.profile
    with contextlib.suppress(LookupError, ValueError), client.view(session.name, profile, step=step, part=True) as view:
        return likeness_of(session, session.source.seed_of_view(view.state_dict()), values)
    return "other"


def _served(session: Session, model: str, profile: str, step: int) -> Seed:
    with session.client.view(model, profile, step=step, part=True) as view:
        seed = _seed_in(session, view.state_dict(), view.image_metadata)
        view.check()
        return seed


def _snapshot(session: Session, model: str, profile: str, step: int) -> Seed:
    shown = session.client.show(model)
    if session.client.is_remote or not shown["snapshot_dir"]:
        raise LookupError(profile)
    tensors, metadata = map_safetensors(Path(shown["snapshot_dir"], profile, f"{step:020d}.safetensors"))
    # Reject a file from another branch of the run, such as one that was abandoned after a crash.
    if shared_step(shown["lineage"], metadata["emad.branch"], step) != step:
        raise LookupError(profile)
    return _seed_in(session, tensors, metadata)


def _seed_in(session: Session, tensors: Tensors, metadata: Mapping[str, str]) -> Seed:
    updates = int(metadata["emad.updates"])
    calls = float(metadata.get("emad.calls", updates))
    return Seed(cpu_copy(session.source.seed_of_view(tensors)), updates, None if calls == updates else calls)


def _with_shared_past(shards: Sequence[Run]) -> tuple[Run, ...]:
    """Copies `lineage` and `shared` from the ranks whose run id is related to the loaded state to the other ranks.

    Resharding can give a node a new run id, so an unrelated id on some ranks does not prove that it is a different run.
    """
    known = [run for run in shards if run.lineage != "other"]
    past = _weakest(known or shards)
    return tuple(run if run in known else replace(run, lineage=past.lineage, shared=past.shared) for run in shards)


def _weakest(runs: Sequence[Run]) -> Run:
    """Merges each rank's description of the same run into one, taking the most cautious value of each field.

    For example, the result has only the versions that all ranks have, and `values` is "same" only if it is on all
    ranks.
    """
    matched = max(runs, key=lambda run: (_WEAKEST_LAST.index(run.match), -run.match_step))
    return replace(
        matched,
        step=min(run.step for run in runs),
        versions=frozenset.intersection(*(run.versions for run in runs)),
        lineage=max((run.lineage for run in runs), key=("same", "related", "other").index),
        values=max((run.values for run in runs), key=("same", "rounded", "other").index),
        shared=None if any(run.shared is None for run in runs) else min(run.shared or 0 for run in runs),
        has_gaps=any(run.has_gaps for run in runs),
        excludes_gaps=any(run.excludes_gaps for run in runs),
    )
