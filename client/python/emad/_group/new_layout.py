"""Reshards an EMA when a run resumes on other nodes, or with its model sharded differently across them.

Each daemon still stores the slices of the old sharding. Before the job's trainers register, the first rank of each node
reads those slices, and the ranks exchange them. Each first rank then sends its daemon the slices of the new sharding,
together with the EMA's step, counts and metadata.

This is a two-phase commit. A daemon publishes a step only once all its ranks have pushed it, so the first rank
registers as two ranks. One pushes the values. The other commits them with an empty push, after all daemons have
received theirs.

Each daemon keeps its old version in memory until the trainers register. If a crash leaves only some daemons committed,
the next launch rolls those back, and so still finds one complete EMA.
"""

from __future__ import annotations

import contextlib
import functools
import math
import shlex
from collections.abc import Iterator, Mapping, Sequence
from typing import TYPE_CHECKING, Any
from urllib.parse import urlsplit

import torch

from .. import _library
from .._base import abi as _abi
from .._client import Client
from .._connection import link_of
from .._errors import (
    AwayError,
    Error,
    ManifestError,
    NoModelError,
    NoVersionError,
    RefusedError,
    error_from,
)
from .._push.arguments import Enclosure, enclosure_of
from .._ranks.meeting import warn_if_slow
from .._ranks.node_boxes import (
    MARK,
    STEPS,
    UNFINISHED,
    LostError,
    NodeBox,
    Shape,
    batches,
    box_of,
    cut,
    within,
)
from .._ranks.standing import Standing, warn_differences
from .._trainer import PushResult, Trainer
from .._view import stored_in
from .._warn import warn
from .whole import (
    RESUME_FROM_STATE,
    Average,
    Node,
    Profile,
    missing_at,
    newest_whole,
    sources_of,
)

if TYPE_CHECKING:
    from .._view import View
    from .shards import Plan


def take_over(
    plan: Plan, client: Client, model: str, resume: str, latest: int | None, former_urls: Sequence[str] = ()
) -> str:
    """Reshards the stored EMA if necessary, and returns the resume mode with which the ranks must register.

    If a shard of the stored EMA is lost, this warns and returns "anew", so that training goes on with a new EMA. With
    resume="must", it raises ManifestError instead.

    If the EMA is or was spread over several daemons, this is a collective: all ranks must call it.

    Args:
        latest: The latest step at which the EMA may resume, or None for any step.
        former_urls: The URLs of further daemons that may store shards of the EMA.
    """
    try:
        _find_and_reshard(plan, client, model, resume, latest, former_urls)
    except LostError as error:
        if resume == "must":
            way = f"name the daemons that had it in former_urls, or start a new EMA with resume='never'; {RESUME_FROM_STATE}"
            raise ManifestError(f"{error}: {way}") from None
        warn(
            f"{error}. A new EMA starts, and the shards of the previous one are archived. To resume that, restore "
            f"them at each daemon with `emactl rollback {shlex.quote(model)} --run ID` (`emactl history` lists the "
            "ids), and start again with the missing one in former_urls"
        )
        return "anew"
    return resume


def _find_and_reshard(
    plan: Plan, client: Client, model: str, resume: str, latest: int | None, former_urls: Sequence[str]
) -> None:
    held = {name: shape for name, (shape, _, _) in plan.tensors.items()}
    own: dict[int, Node] = {}
    failure: Exception | None = None
    with contextlib.ExitStack() as stack:
        clients = {plan.number: client} if plan.rank == 0 or plan.node_count == 1 else {}
        try:
            # Each key of `clients` is the rank that reads that daemon. The daemons in `former_urls` belong to no rank
            # of this job, so they get the keys -1, -2 and so on.
            if plan.is_first:
                clients.update(
                    (-1 - i, stack.enter_context(_former(url, link_of(client).timeout)))
                    for i, url in enumerate(former_urls)
                )
            own = {
                number: Node(_average_of(one, model), held if number >= 0 else {}) for number, one in clients.items()
            }
        except Exception as error:  # noqa: BLE001  # the other ranks are waiting, and must get the error too
            failure = error
        if plan.node_count == 1 and not former_urls:
            average = own[plan.number].average if own else None
            if average is None or average.mark.get("nodes", 1) == 1:
                plan.keep_id(None if average is None else average.mark.get("id"))
                # The EMA is not spread over several daemons, so there is nothing to reshard. If its tensors do not
                # match the model's, the error is reported later, when the trainers register.
                return
        if plan.rank != 0:
            own, clients = {}, {}
        _take_over(plan, clients, own, failure, model, resume, latest)


def _former(url: str, timeout: float | None) -> Client:
    """Connects to a daemon in `former_urls`, which an earlier job used but this job does not.

    If the earlier job started that daemon automatically, it may have exited since, so the error says how to restart it.
    """
    try:
        return Client(url, timeout)
    except AwayError as error:
        host = urlsplit(url).hostname or "its host"
        text = f"{error}. If it was your own daemon, `emactl start` on {host} restarts it with its EMAs"
        raise error_from(error.code, error.name, text, error.reason) from None


def _take_over(
    plan: Plan,
    clients: Mapping[int, Client],
    own: dict[int, Node],
    failure: Exception | None,
    model: str,
    resume: str,
    latest: int | None,
) -> None:
    """Finds the newest EMA of which all shards exist, and reshards it if its sharding differs from this job's.

    `clients` and `own` have an entry for each daemon that this rank reads, keyed by the first rank of its node.
    """
    nodes = _gather_nodes(plan, own, failure)
    whole = newest_whole(nodes)
    if not missing_at(nodes, whole):
        if whole:
            _check_common_step(plan, clients, model, whole)
            plan.keep_id(next(iter(whole.values())).mark.get("id"))
        return
    if whole is None:
        try:
            own = {
                number: node._replace(average=_before_change(clients[number], model, node.average))
                for number, node in own.items()
            }
        except Exception as error:  # noqa: BLE001
            failure = error
        nodes = _gather_nodes(plan, own, failure)
    while True:
        sources = sources_of(plan, nodes, model)
        lacking = missing_at(nodes, sources)
        if lacking and resume != "adapt":
            number, name = lacking[0]
            raise ManifestError(
                f"the average '{model}' was spread over the nodes in another way: {plan.node_of(number)} lacks {name}, which its ranks hold "
                "now; resume='adapt' resumes it, resume='never' starts a new one"
            )
        steps = {average.step for average in sources.values()}
        step = min(steps if latest is None else steps | {latest})
        if steps == {step}:
            break
        try:
            for number, client in clients.items():
                if number in sources and sources[number].step > step:
                    client.rollback(model, step)
                    own[number] = own[number]._replace(average=_average_of(client, model))
        except NoVersionError as error:
            failure = LostError(f"the nodes have no step of '{model}' in common: {error}")
        except Exception as error:  # noqa: BLE001
            failure = error
        nodes = _gather_nodes(plan, own, failure)
    warn_differences(
        model, [Standing(plan.node_of(rank), one.step, one.updates, one.steps) for rank, one in sources.items()]
    )
    plan.keep_id(next(iter(sources.values())).mark.get("id"))
    _Move(plan, clients, model, nodes, sources).carry_out()


def _check_common_step(plan: Plan, clients: Mapping[int, Client], model: str, whole: Mapping[int, Average]) -> None:
    """Raises LostError if the daemons have no common step to roll back to.

    This is a collective: all ranks must call it.
    """
    own = {number: whole[number].step for number in clients if number in whole}
    steps = {average.step for average in whole.values()}
    failure: Exception | None = None
    # Until all daemons report the same step, ask those that are ahead for their newest version at or before the lowest
    # reported step. These are dry runs, so nothing is rolled back yet.
    while len(steps) > 1:
        common = min(steps)
        try:
            for number, step in own.items():
                if step > common:
                    own[number] = clients[number].rollback(model, common, dry_run=True).step
        except NoVersionError as error:
            failure = LostError(f"the nodes have no step of '{model}' in common: {error}")
        except Exception as error:  # noqa: BLE001  # the other ranks are waiting, and must get the error too
            failure = error
        plan.raise_if_any_failed(failure, "look for a step that all nodes have")
        steps = {step for of_rank in plan.all_gather("the stored steps", list(own.values())) for step in of_rank}


def _before_change(client: Client, model: str, average: Average | None) -> Average | None:
    """Undoes an interrupted resharding at one daemon, and returns the EMA that the daemon has afterwards."""
    if average is None:
        return None
    try:
        if client.rollback(model, average.step, before_change=True, dry_run=True).step != average.step:
            return average  # Training has continued since the resharding, so undoing it would lose steps.
        client.rollback(model, average.step, before_change=True)
        return _average_of(client, model)
    except NoVersionError:  # the daemon has no version from before a resharding
        return average


def _gather_nodes(plan: Plan, own: dict[int, Node], failure: Exception | None) -> dict[int, Node]:
    """Gathers the `own` dicts of all ranks into one. Raises on every rank if any rank passes a `failure`.

    This is a collective: all ranks must call it.
    """
    plan.raise_if_any_failed(failure, "read its part of the average")
    return {number: node for of_rank in plan.all_gather("the former nodes", own) for number, node in of_rank.items()}


def _average_of(client: Client, model: str) -> Average | None:
    try:
        names = [row["name"] for row in client.show(model)["profiles"] if row["has_version"]]
        profiles: dict[str, Profile] = {}
        tensors: dict[str, Shape] = {}
        for name in names:
            with client.view(model, name, part=True) as view:
                facts = view.image_metadata
                rules = "".join(f";{rule}" for rule in facts.get("emad.rules", "").split(";") if rule)
                calls = facts.get("emad.calls")
                profiles[name] = Profile(
                    facts["emad.schedule"] + rules, view.updates, None if calls is None else float(calls)
                )
                tensors.update((key, stored_in(view, key).shape) for key in view)
                attributes, metadata, step, updates = view.attributes, view.metadata, view.step, view.updates
                steps = view.tensor(STEPS).tolist() if STEPS in view else []
    except (NoModelError, NoVersionError):
        return None
    if not profiles:
        return None
    mark = attributes.pop(MARK, None) or {}
    return Average(mark, attributes, metadata, step, updates, steps, profiles, tensors)


class _Move:
    """Moves the slices of the EMA from the daemons that store them to the daemons that need them."""

    def __init__(
        self,
        plan: Plan,
        clients: Mapping[int, Client],
        model: str,
        nodes: Mapping[int, Node],
        sources: Mapping[int, Average],
    ):
        self._plan, self._model = plan, model
        self._client = clients.get(plan.number)
        self._source = next(iter(sources.values()))
        held = nodes[plan.number].held if plan.number in nodes else {}
        self._held = {name: box_of(name, shape) for name, shape in held.items()}
        self._wanted: dict[str, list[tuple[int, NodeBox]]] = {}
        """Maps each full tensor's name to the slices that are needed, each with the rank that receives it."""
        for rank, node in nodes.items():
            for name, shape in node.held.items():
                box = box_of(name, shape)
                self._wanted.setdefault(box.tensor, []).append((rank, box))
        self._is_source = plan.number in sources
        self._read_here = {number: client for number, client in clients.items() if number in sources}
        here: dict[str, list[tuple[int, str, NodeBox]]] = {}
        """Maps each full tensor's name to its stored slices, as (sending rank, name at the daemon, position)."""
        for rank, average in sources.items():
            for name, shape in average.tensors.items():
                box = box_of(name, shape)
                parts = here.setdefault(box.tensor, [])
                if not any(other.has(box.offset, box.extent) for _, _, other in parts):
                    parts.append((rank, name, box))
        self._parts = here

    def carry_out(self) -> None:
        """Reshards every profile of the EMA. This is a collective: all ranks must call it."""
        plan, profiles = self._plan, self._source.profiles
        values = {profile: dict(self._read(profile)) for profile in profiles}
        carrier: _Carrier | None = None
        failure: Exception | None = None
        try:
            if self._client is not None:
                carrier = _Carrier(self._client, self._model, plan, self._source, values, self._is_source)
        except Exception as error:  # noqa: BLE001
            failure = error
        try:
            plan.raise_if_any_failed(failure, "register for its part of the average")
            rounds = max(plan.all_gather("the rounds", 0 if carrier is None else carrier.round_count))
            for number in range(rounds):
                for act in ("push", "follow"):
                    try:
                        if carrier is not None:
                            getattr(carrier, act)(number)
                    except Exception as error:  # noqa: BLE001
                        failure = error
                    plan.raise_if_any_failed(failure, "take over its part of the average")
        finally:
            if carrier is not None:
                carrier.close()

    def _read(self, profile: str) -> Iterator[tuple[str, torch.Tensor]]:
        """Yields the tensors of one profile that this node's daemon needs. All ranks must call it."""
        failure: Exception | None = None
        views: dict[int, View] = {}
        try:
            for number, client in self._read_here.items():
                views[number] = client.view(self._model, profile, part=True)
        except Exception as error:  # noqa: BLE001
            failure = error
        for batch in batches(self._parts, lambda tensor: 8 * math.prod(self._parts[tensor][0][2].shape)):
            sent: dict[int, list[tuple[NodeBox, torch.Tensor]]] = {}
            try:
                for number, name, box in (part for tensor in batch for part in self._parts[tensor]):
                    if number in views and name in views[number]:
                        for rank, wanted in self._wanted.get(box.tensor, []):
                            sent.setdefault(rank, []).extend(_shared(box, views[number].tensor(name), wanted))
            except Exception as error:  # noqa: BLE001
                failure = error
            parts: dict[str, list[tuple[NodeBox, torch.Tensor]]] = {}
            for box, values in self._plan.exchange(sent):
                parts.setdefault(box.tensor, []).append((box, values))
            for name, box in self._held.items():
                if box.tensor in parts:
                    yield name, cut(box.offset, box.extent, parts[box.tensor])
        try:
            for view in views.values():
                view.check()
                view.close()
        except Exception as error:  # noqa: BLE001
            failure = error
        self._plan.raise_if_any_failed(failure, "read its part of the average")


def _shared(part: NodeBox, values: torch.Tensor, wanted: NodeBox) -> list[tuple[NodeBox, torch.Tensor]]:
    """Returns the overlap of `part` and `wanted`. If `wanted` is empty, returns an empty tensor to convey the dtype."""
    if 0 in wanted.extent:
        return [(wanted, values.new_empty(wanted.extent))]
    shared = part.shared_with(wanted.offset, wanted.extent)
    if shared is None:
        return []
    return [(NodeBox(part.tensor, part.shape, *shared), values[within(shared, part.offset)].clone())]


class _Rank(Trainer):
    """A Trainer that sends already averaged values to the daemon, and no initial weights."""

    def join_ballot(self, ballot: int) -> None:
        self._join_ballot(ballot)

    def push_average(
        self, step: int, values: Mapping[str, torch.Tensor], enclosure: Enclosure | None, wait: bool
    ) -> PushResult:
        """Pushes the EMA values of one profile. `enclosure` carries the profile's name and update counts."""
        handle = self._begin(values)
        with (
            self._enclosing(handle, enclosure),
            warn_if_slow("the average", lambda: "the daemon of this host to take over its part"),
        ):
            return self._push(handle, step, _abi.EMAD_PUSH_WAIT if wait else 0, None)

    def close(self) -> None:
        # Do not check whether the daemon has saved the EMA to disk. This trainer is temporary, and the job's real
        # trainer makes that check when it closes.
        self._disk_check.is_wanted = False
        super().close()

    def _start(self, *_arguments: Any) -> None:
        self._note(self.info())

    def _tell_warning(self, more: str = "") -> None:
        # Trainer would warn about tensors for which the daemon has no stored EMA. That is expected here, because
        # their values are about to be pushed.
        pass


def _widest(dtypes: set[torch.dtype]) -> torch.dtype:
    """Returns a dtype that can represent all the given dtypes.

    torch.promote_types() rejects float8, so float8 is left out: every wider float type can represent it.
    """
    wide = [dtype for dtype in dtypes if "float8" not in str(dtype)]
    return functools.reduce(torch.promote_types, wide) if wide else dtypes.pop() if len(dtypes) == 1 else torch.float32


class _Carrier:
    """Sends the new shard of the EMA to one node's daemon, in a two-phase commit.

    A daemon publishes a step only once all registered ranks have pushed it, so this class registers as two ranks.
    Rank 0 sends the values in push(). Rank 1 has no data, and its empty push in follow() is the commit.
    """

    def __init__(
        self,
        client: Client,
        model: str,
        plan: Plan,
        source: Average,
        values: Mapping[str, Mapping[str, torch.Tensor]],
        is_source: bool,
    ):
        self._source, self._values = source, values
        held = {name: tensor for of_profile in values.values() for name, tensor in of_profile.items()}
        dtypes = {  # each dtype must be wide enough for the values of all profiles
            name: _widest({tensors[name].dtype for tensors in values.values() if name in tensors}) for name in held
        }
        absent = {name: torch.zeros((), dtype=dtypes[name]).expand(tensor.shape) for name, tensor in held.items()}
        self._absent = absent
        attributes = {**source.attributes, **plan.attributes}
        if not plan.is_marked:
            del attributes[MARK]
        options: dict[str, Any] = {
            "profiles": {
                name: one.specification for name, one in source.profiles.items() if ",part=" not in one.specification
            },
            "attributes": attributes,
            "resume": "adapt" if is_source else "never",
            "start_step": source.step,
            "guards": "nonfinite=apply",  # accept NaN and infinity, to move the EMA unchanged
            "world": 2,
            "buffers": [name for name in held if plan.tensors[name][2]],
        }
        self._ranks = [_Rank(client, model, absent, rank=0, **options)]
        try:
            if is_source and self._ranks[0].last_step != source.step:
                raise Error(
                    f"'{model}' has gone on to step {self._ranks[0].last_step} meanwhile: end its earlier ranks, "
                    "and start again"
                )
            self._ranks.append(_Rank(client, model, absent, rank=1, pieces={name: [] for name in held}, **options))
            # join_ballot() tells the daemon that it stores only one shard of the EMA. The daemon then keeps the
            # previous version too, so that all daemons can roll back if one of them fails.
            self._ranks[0].join_ballot(plan.ballot)
            stages = len(client.show(model)["ranks"][0]["stages"])
        except BaseException:
            self.close()
            raise
        names = list(source.profiles)
        self._rounds = [names[first : first + stages] for first in range(0, len(names), stages)]

    @property
    def round_count(self) -> int:
        """The number of rounds needed to send all profiles. Each round sends one profile per staging buffer."""
        return len(self._rounds)

    def push(self, number: int) -> None:
        """Sends batch `number` of the profiles to the daemon. Readers see them only after follow() commits them."""
        for name in self._rounds[number]:
            values = self._values[name]
            self._push(
                0,
                name,
                {key: values[key].to(empty.dtype) if key in values else empty for key, empty in self._absent.items()},
            )

    def follow(self, number: int) -> None:
        """Commits the profiles that push(number) has sent.

        The daemon publishes them once both ranks of this carrier have pushed, so this makes an empty push as rank 1.
        """
        for name in self._rounds[number]:
            self._push(1, name, self._absent)

    def _push(self, rank: int, profile: str, values: Mapping[str, torch.Tensor]) -> None:
        trainer, source = self._ranks[rank], self._source
        is_last = profile == list(source.profiles)[-1]
        metadata = source.metadata if is_last else {UNFINISHED: True}
        facts = source.profiles[profile]
        name = _library.text(profile, "profile")
        enclosure = enclosure_of(None, metadata or None, name, facts.updates, facts.calls or None)
        result = trainer.push_average(source.step, values, enclosure, wait=rank == 1)
        if result.outcome not in ("accepted", "applied", "started"):
            raise RefusedError(f"the average '{profile}' was not taken over ({result.outcome}): {result.refusal}")

    def close(self) -> None:
        for trainer in self._ranks:
            trainer.close()
