"""What a checkpoint holds of an EMA, whatever layout an adapter gives it.

The originals load these states strictly, and torch.distributed.checkpoint refuses a checkpoint that lacks a key of the template. So
what the original's layout has no key for travels in `_metadata`, PyTorch's own place for that, and older checkpoints load as before.
torch.distributed.checkpoint drops `_metadata`; layouts that allow it therefore get the key "emad" if there are further profiles.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, MutableMapping
from dataclasses import asdict, dataclass, field, fields, replace
from typing import Any, NamedTuple

import torch

from .._files.state_metadata import UNLISTED, attach, attached, metadata_of, unlisted_in
from .._models.loading import with_values
from .._models.modules import canonical_name, is_extra
from .._warn import UsageWarning, warn

KEY = "emad"

LOADS_ONLY_TENSORS = torch.__version__.startswith("2.3.")
"""Whether torch.distributed.checkpoint.load() leaves the numbers and strings of a plain dict as they were."""
_TEMPLATE = "emad.template"  # in `_metadata`: a fingerprint that shows such a load

Values = Mapping[str, Any]


class Count(NamedTuple):
    """How far training has come."""

    updates: int = 0
    extra: int = 0
    """What updates with whole weights have counted beyond one each."""
    weight: float = 0.0
    """The sum of the weights of the updates since the last copy."""
    is_weighted: bool = False
    """Whether one of these weights was not a whole number."""
    uncounted: int = 0
    """Updates that the schedule does not count, because the script has reset it."""


@dataclass(frozen=True)
class Header:
    """All that a resume needs beside the values."""

    count: Count
    step: int
    """The update that the values belong to."""
    every: int | None
    """None while every="auto" has not been chosen."""
    profile: str
    """The name of the main profile."""
    counters: Mapping[str, tuple[int, float]]
    """The updates and the calls of each profile's schedule."""
    runs: tuple[str, ...] = ()
    """The run's id at the daemon of each node."""
    origins: tuple[str, ...] = ()
    """The ids with which it began there. They outlive a resume that abandons steps."""
    lineage: str = ""
    """The branches in the past of the values, at this node's daemon. With the step they name the version."""
    name: str = ""
    """Of the run. It stays the same when the run moves to another state directory, where it gets other ids."""

    def to_json(self, **more: str) -> str:
        return json.dumps({**asdict(self), **more})

    @staticmethod
    def from_json(text: str) -> Header:
        known = {one.name for one in fields(Header)}  # a later release may add members
        found = {key: value for key, value in json.loads(text).items() if key in known}
        found["count"] = Count(*found["count"][: len(Count._fields)])
        return Header(**found)


@dataclass(frozen=True)
class State:
    """An EMA outside the daemon."""

    values: Values
    """The main profile."""
    updates: int | None = None
    calls: float | None = None
    """How far the schedule has come, if that is not the count of updates."""
    header: Header | None = None
    """None in the originals' states and those of earlier releases."""
    others: Mapping[str, Values] = field(default_factory=dict)
    """The further profiles."""
    is_as_saved: bool = True
    """Whether the model's own state_dict() has made `values`. The further profiles have the tensors by their paths."""
    is_strict: bool = True
    """False: tensors that it lacks take the model's values."""
    placement: str = ""
    """Of a Megatron model: where this rank's tensors lie in the whole model, as _ranks/parallelism.py records it."""


@dataclass(frozen=True)
class Incoming:
    """An EMA state by the registered names."""

    profiles: Mapping[str, Values]
    updates: int | None = None
    calls: float | None = None
    header: Header | None = None
    is_own: bool = False
    """It was read from the current run."""
    is_copy: bool = False
    """Nobody else has its tensors, and they are on the CPU."""


def extras_of(state: State) -> dict[str, Any]:
    """What the original's layout has no place for, in types that torch.load(weights_only=True) reads."""
    # With further profiles these are keys of the layout, which must stay the same. The header then has the placement.
    placement = {"placement": state.placement} if state.placement else {}
    return {
        **({} if state.others else placement),
        "updates": state.updates,
        "header": "" if state.header is None else state.header.to_json(**(placement if state.others else {})),
        "profiles": {profile: dict(values) for profile, values in state.others.items()},
    }


def with_extras(values: Values, updates: int | None, calls: float | None, extras: Mapping[str, Any] | None) -> State:
    """The state of these values and extras. Extras of another count are ignored: they are left over from a template."""
    if not extras or updates not in (None, extras["updates"]):
        return State(values, updates, calls)
    header = Header.from_json(extras["header"]) if extras["header"] else None
    updates = updates if header is None else header.count.updates
    placement = extras.get("placement") or json.loads(extras["header"] or "{}").get("placement", "")
    return State(values, updates, calls, header, extras.get("profiles", {}), placement=placement)


def unlist(values: Any, others: Mapping[str, Any], prefixes: tuple[str, ...]) -> None:
    """Moves tensors of all profiles into the `_metadata` of the main one, by how their canonical names begin."""

    def taken(profile: Any) -> dict[str, Any]:
        keys = [key for key in profile if canonical_name(key).startswith(prefixes) and not is_extra(key)]
        return {key: profile.pop(key) for key in keys}

    moved = {"values": taken(values), "profiles": {name: taken(profile) for name, profile in others.items()}}
    if moved["values"]:
        attach(values, moved, values.values(), UNLISTED)


def with_unlisted(state: State) -> State:
    """The state with what unlist() has moved, if it still has that."""
    moved = unlisted_in(state.values)
    if not moved["values"]:
        return state
    others = {name: {**moved["profiles"].get(name, {}), **profile} for name, profile in state.others.items()}
    return replace(state, values=with_values(state.values, {**moved["values"], **state.values}), others=others)


def store(layout: MutableMapping[str, Any], carrier: Any, state: State, tensors: Iterable[Any]) -> None:
    """Adds the extras to a layout whose readers ignore unknown keys. carrier: the OrderedDict whose `_metadata` is used."""
    if LOADS_ONLY_TENSORS:
        tensors = list(tensors)
        attach(carrier, {}, tensors, _TEMPLATE)
    if state.others:
        layout[KEY] = extras_of(state)
    else:
        attach(carrier, extras_of(state), tensors)


def stored(layout: Mapping[str, Any], carrier: Any, tensors: Iterable[Any]) -> Mapping[str, Any] | None:
    """The extras that store() has added."""
    if LOADS_ONLY_TENSORS and (template := metadata_of(carrier, _TEMPLATE)):
        tensors = list(tensors)
        if attached(template, tensors) is None:
            warn(
                "the tensors of this state were changed in place. If torch.distributed.checkpoint.load() did that, the count of updates "
                "is not the checkpoint's, because PyTorch 2.3 loads only tensors into a dict. Give it the EMA itself: "
                "load({'ema': ema}, ...) reads what save({'ema': ema}, ...) wrote",
                UsageWarning,
            )
    return layout[KEY] if KEY in layout else attached(metadata_of(carrier), tensors)
