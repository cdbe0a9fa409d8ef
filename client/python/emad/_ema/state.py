"""The EMA state that a checkpoint holds, independent of the state_dict layout of each adapter.

emad stores its own data in the state dict's `_metadata` attribute, because extra keys break loading: third-party EMA
classes reject them, and torch.distributed.checkpoint fails on a checkpoint that lacks them.

torch.distributed.checkpoint drops `_metadata`, which would lose any additional profiles. So an EMA with several
profiles uses the key "emad" instead, if its state dict format tolerates unknown keys.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, MutableMapping
from dataclasses import asdict, dataclass, field, fields, replace
from typing import Any, NamedTuple

from .._files.state_metadata import UNLISTED, attach, attached, metadata_of, unlisted_in
from .._models.loading import with_values
from .._models.modules import canonical_name, is_extra

KEY = "emad"

Values = Mapping[str, Any]


class Count(NamedTuple):
    """The update counters of an EMA."""

    updates: int = 0
    extra: int = 0
    """The part of `updates` that is due to integer `weight` arguments. An update with weight=n adds n - 1."""
    weight: float = 0.0
    """The sum of update()'s `weight` arguments since the model's weights were last pushed."""
    is_weighted: bool = False
    """Whether an update since the last push had a non-integer `weight` argument."""
    uncounted: int = 0
    """The number of updates that the schedule does not count, because the script has reset the schedule."""


@dataclass(frozen=True)
class Header:
    """The metadata that a resume needs in addition to the tensors."""

    count: Count
    step: int
    """The last update that the saved tensors include. With every > 1 it may be less than `count.updates`."""
    every: int | None
    """The interval between copies of the weights, or None while every="auto" has not chosen one."""
    profile: str
    """The name of the main profile."""
    counters: Mapping[str, tuple[int, float]]
    """Each profile's (updates, calls).

    `calls` is the position in the decay schedule. It can differ from `updates`, because update(weight=w) advances the
    schedule by w.
    """
    runs: tuple[str, ...] = ()
    """The run's id at the daemon of each shard. It is empty under DDP on several nodes, where each has its own."""
    origins: tuple[str, ...] = ()
    """The run's original id on each node. Unlike `runs`, these stay the same when the run is rolled back."""
    lineage: str = ""
    """The run's history of rollbacks and resumes on all of its nodes. See _group/lineage.py.

    After a rollback, two different EMAs can have the same `step`. The lineage tells them apart.
    """
    name: str = ""
    """The run's name. Unlike its ids, the name stays the same when the run moves to another state directory."""
    scores: str = ""
    """The validations that the daemon may not have written yet. See background_scores.py."""

    @property
    def spans_nodes(self) -> bool:
        """Whether the run is or was on several nodes."""
        return bool(self.lineage) and len(self.runs) != 1

    def to_json(self, **more: str) -> str:
        members = {key: value for key, value in asdict(self).items() if key != "scores" or value}
        return json.dumps({**members, **more})

    @staticmethod
    def from_json(text: str) -> Header:
        known = {one.name for one in fields(Header)}  # Ignore fields that a later release may have added.
        found = {key: value for key, value in json.loads(text).items() if key in known}
        found["count"] = Count(*found["count"][: len(Count._fields)])
        return Header(**found)


@dataclass(frozen=True)
class State:
    """A copy of an EMA, as it is saved to or loaded from a checkpoint."""

    values: Values
    """The tensors of the main profile."""
    updates: int | None = None
    calls: float | None = None
    """The position in the decay schedule, if it differs from `updates`, as it does after update(weight=0.5)."""
    header: Header | None = None
    """None for states that were saved by third-party classes or by earlier releases."""
    others: Mapping[str, Values] = field(default_factory=dict)
    """The values of the other profiles, by profile name."""
    is_as_saved: bool = True
    """Whether `values` is in the format of the model's own state_dict(), whose hooks may rename or convert tensors.

    If False, the keys are plain attribute paths, such as "encoder.fc.weight". Those of `others` always are.
    """
    is_strict: bool = True
    """If False, tensors that the state lacks take the model's values."""
    placement: str = ""
    """For a Megatron model, where this rank's tensors are in the whole model, encoded by _ranks/parallelism.py."""
    is_rescued: bool = False
    """Whether the daemon was gone, so that the values and the count may be older than the job's. See rescue.py."""
    is_shared: bool = False
    """Whether `values` has the tensors of the averaged module, and so follows later updates."""


@dataclass(frozen=True)
class Incoming:
    """An EMA state that is ready to be sent to the daemon, keyed by the registered tensor names."""

    profiles: Mapping[str, Values]
    updates: int | None = None
    calls: float | None = None
    header: Header | None = None
    is_own: bool = False
    """Whether the state was read from the daemon's current run."""
    is_copy: bool = False
    """Whether the tensors are private copies on the CPU, which need not be copied again."""


def extras_of(state: State) -> dict[str, Any]:
    """Returns the data that emad adds to a state dict, in types that torch.load(weights_only=True) accepts."""
    # With several profiles, the returned dict is saved under a key of the state dict, and torch.distributed.checkpoint
    # then requires each of its entries to be in the checkpoint. Older checkpoints have no "placement" entry, so in that
    # case put the placement inside the "header" string.
    placement = {"placement": state.placement} if state.placement else {}
    return {
        **({} if state.others else placement),
        "updates": state.updates,
        "header": "" if state.header is None else state.header.to_json(**(placement if state.others else {})),
        "profiles": {profile: dict(values) for profile, values in state.others.items()},
    }


def with_extras(values: Values, updates: int | None, calls: float | None, extras: Mapping[str, Any] | None) -> State:
    """Builds a State from values and the result of extras_of().

    `extras` is ignored as stale if its update count differs from `updates`. That happens when a checkpoint is loaded in
    place into an existing state dict: the entries are overwritten, but `_metadata` keeps the old extras.
    """
    if not extras or updates not in (None, extras["updates"]):
        return State(values, updates, calls)
    header = Header.from_json(extras["header"]) if extras["header"] else None
    updates = updates if header is None else header.count.updates
    placement = extras.get("placement") or json.loads(extras["header"] or "{}").get("placement", "")
    return State(values, updates, calls, header, extras.get("profiles", {}), placement=placement)


def unlist(values: Any, others: Mapping[str, Any], prefixes: tuple[str, ...]) -> None:
    """Moves the tensors whose canonical names start with `prefixes` from all profiles into `values._metadata`."""

    def taken(profile: Any) -> dict[str, Any]:
        keys = [key for key in profile if canonical_name(key).startswith(prefixes) and not is_extra(key)]
        return {key: profile.pop(key) for key in keys}

    if not prefixes:
        return
    moved = {"values": taken(values), "profiles": {name: taken(profile) for name, profile in others.items()}}
    if moved["values"]:
        attach(values, moved, values.values(), UNLISTED)


def with_unlisted(state: State) -> State:
    """Undoes unlist(): moves the tensors from the state's `_metadata` back into its profiles."""
    moved = unlisted_in(state.values)
    if not moved["values"]:
        return state
    others = {name: {**moved["profiles"].get(name, {}), **profile} for name, profile in state.others.items()}
    return replace(state, values=with_values(state.values, {**moved["values"], **state.values}), others=others)


def store(layout: MutableMapping[str, Any], carrier: Any, state: State, tensors: Iterable[Any]) -> None:
    """Saves extras_of(state) in the state dict `layout`, whose readers must ignore unknown keys.

    With several profiles, the extras go into `layout["emad"]`. With one profile, they go into `carrier._metadata`,
    along with a fingerprint of `tensors`. `carrier` is an OrderedDict: either `layout` itself or one inside it.
    """
    if state.others:
        layout[KEY] = extras_of(state)
    else:
        attach(carrier, extras_of(state), tensors)


def stored(layout: Mapping[str, Any], carrier: Any, tensors: Iterable[Any]) -> Mapping[str, Any] | None:
    """Returns the extras that store() has added to a state dict, or None."""
    return layout[KEY] if KEY in layout else attached(metadata_of(carrier), tensors)
