"""Checks a user's state before anything is changed. An error on one rank is raised on all."""

from __future__ import annotations

import dataclasses
from collections.abc import Sequence
from typing import Any

from ..._errors import RefusedError
from ..._models import modules
from ..._models.loading import StateError, tensors_in
from ..._models.selection import action_for
from ..._warn import ResumeWarning, warn
from ..session import Session
from ..source import Tensors, boxes_in, cpu_copy
from ..state import Incoming, State


def incoming_of(session: Session, state: State, is_loaded: bool, is_callback: bool) -> Incoming:
    """A state by the registered names. Raises if the model or the daemon would not take it.

    is_loaded: a copy of the model has loaded the main profile already, so that it has the model's names.
    """
    main, source = session.options.profile, session.source
    told = session.topology.gather((state.header is not None, state.updates is not None))
    if state.header is not None and not all(has_header for has_header, _ in told):
        # A rank whose tensors were edited has lost the header, and all ranks must make the same collectives.
        updates = state.updates if all(has_count for _, has_count in told) else None
        state = dataclasses.replace(state, header=None, others={}, updates=updates)
    given = {main if state.header is None else state.header.profile: state.values, **state.others}
    profiles = {
        name: source.seed_of(modules.by_canonical_names(values))
        if is_loaded and values is state.values
        else _seed_of(session, state, name, values, is_callback)
        for name, values in {main: state.values, **given}.items()
    }
    header = state.header
    if header is not None and main not in given:
        header = dataclasses.replace(header, counters={**header.counters, main: header.counters[header.profile]})
    if state.updates is None or is_loaded:  # they wait for the count, and the shadow model may be refilled
        profiles = {name: cpu_copy(values) for name, values in profiles.items()}
    # The daemon would refuse NaN only when the run has been rolled back already.
    if session.options.guards is None and not session.topology.has_other_nodes and "drop=" not in ";".join(session.profiles(rules=()).values()):
        guarded = (item for values in profiles.values() for item in values.items())
        guarded = (item for item in guarded if modules.canonical_name(item[0]) not in source.infinite)
        boxes = ((name, box) for name, value in guarded for box in boxes_in({name: value}))
        spoiled = (name for name, box in boxes if (any(box.stride()) or box.numel() == 1) and not modules.is_finite(box))  # no placeholders
        for name in filter(None, session.topology.gather(next(spoiled, None))):
            raise RefusedError(f"the state is not loaded into '{session.name}': its tensor '{name}' holds NaN or infinity")
    return Incoming(profiles, state.updates, state.calls, header)


def is_refused(session: Session, problems: Sequence[str]) -> bool:
    """A collective before a load that PyTorch checks. Raises on the ranks where that is not going to raise itself."""
    for rank, theirs in enumerate(session.topology.gather(list(problems[:1]))):
        if theirs and not problems:
            raise StateError(f"rank {rank} cannot load its part of the state: {theirs[0]}")
    return bool(problems)


def _seed_of(session: Session, state: State, profile: str, values: Tensors, is_callback: bool) -> dict[str, Any]:
    """One profile of a state as Trainer.seed takes it."""
    source = session.source
    # Nothing is known of the rules of a profile that a command has added.
    rules, marked = session.profiles(rules=()).get(profile, ";drop=*"), session.options.marked
    dropped = session.dropped(profile)
    needed = [
        name
        for name, keys in source.needed().items()
        if any(key not in dropped and action_for(rules, key, key in marked) not in ("drop", "freeze") for key in keys)
    ]

    def accounted() -> dict[str, Any]:
        found = source.values_in(values, set(needed), is_as_saved=state.is_as_saved and values is state.values)
        lacking = [name for name in needed if name not in found]
        plan = session.topology.plan
        if needed and lacking == needed and (plan is None or plan.is_whole_module):
            modules.check_overlap(tensors_in(values), found.keys() | needed)
        if lacking and state.is_strict and session.options.resume != "adapt":
            _tell_lacking(session.name, lacking, is_callback)
        return found

    found = session.topology.together(accounted, "load its part of the state")
    return session.topology.together(lambda: source.seed_of(found), "load its part of the state")


def _tell_lacking(name: str, lacking: Sequence[str], is_callback: bool) -> None:
    """A framework has accepted its checkpoint by its own rules, so a callback must not end the training."""
    others = f", nor {len(lacking) - 1} other tensors" if len(lacking) > 1 else ""
    text = f"the state has no values for '{lacking[0]}' of the model{others}"
    if not is_callback:
        raise StateError(f"{text}. Pass resume='adapt' to start their EMA from the model's values")
    warn(f"'{name}': {text}, so their EMA starts from the model's values", ResumeWarning)
