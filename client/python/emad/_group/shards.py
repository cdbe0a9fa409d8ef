"""Shards: a model that several processes hold together, each pushing a part of it.

Once, when the average is made, the processes tell each other which boxes of which tensors they hold. What several of them
hold, one pushes. From then on each does so by itself.

Those who talk to one daemon are a node. Where there are several, each node averages all that its processes hold, and what it
does not have as a whole has another name there (node_boxes.py).
"""

from __future__ import annotations

import math
import secrets
import socket
from collections.abc import Callable, Collection, Iterator, Mapping
from operator import sub
from typing import Any, NamedTuple

import torch

from .._base.safetensors import TIED
from .._errors import Error, ManifestError
from .._models.modules import Place, Places
from .._models.tied import as_attribute, further_names, names_alike, ties_of
from .._push.pieces import box_name
from .._ranks import transfer
from .._ranks.boxes import Box, whole_box
from .._ranks.held import Held, by_key, held_of
from .._ranks.meeting import Meeting
from .._ranks.node_boxes import (
    MARK,
    STEPS,
    STEPS_SHAPE,
    LostError,
    NodeBox,
    Parts,
    gap_in,
    joined,
    steps_at,
)
from .._ranks.placement import Placement
from .._ranks.shard_values import has_boxes, value_of, whole_of
from .._tensors import Piece
from .replica_check import ReplicaCheck
from .split import Split, refusal

_SAMPLE_COUNT = 8


class _Told(NamedTuple):
    """What a process tells the others."""

    name: str
    """That the average is to have if nobody has given one."""
    error: str
    tensors: dict[str, tuple[tuple[int, ...], torch.dtype, bool, list[tuple[Any, Any]]]]
    """By name: the whole shape, the dtype, whether it is a buffer, (offset, extent) of the boxes."""
    daemon: int
    """The one that it talks to; 0: none."""
    mark: str
    host: str
    has_ranges: bool
    """Of flat parameters: what it has of a tensor may not show how the rest is spread."""
    alike: list[list[str]]
    """The names of each tensor that has several."""
    known: set[str]
    """Those of them that its daemon has already."""
    split: dict[str, int]
    """Which shard it has of each parameter that is split into plain tensors."""


Daemon = Callable[[], tuple[int, Collection[str]]]
"""Says which one this process talks to, and the names of what that has already of the average."""


def _hear_all(
    places: Places, group: Any, name: str, daemon: Daemon, split: Split | None, placement: Placement | None
) -> list[_Told]:
    """A collective: what all processes hold. The arguments are those of Plan."""
    error: Exception | None = None
    held: dict[str, Held] = {}
    instance = 0
    known: Collection[str] = ()
    try:
        instance, known = daemon()
        held = held_of(places, placement)
    except Exception as caught:  # noqa: BLE001  # the others wait, and must hear of it
        error = caught
    tensors = _told(held)
    has_ranges = any(one.is_flat for one in held.values())
    alike = names_alike(places.places) if placement is None else []  # a placement gives tied weights one key
    mine = _Told(
        name, "" if error is None else str(error), tensors, instance, secrets.token_hex(8), socket.gethostname(), has_ranges,
        alike, {name for names in alike for name in names if name in known}, dict.fromkeys(split.names, split.shard) if split else {},
    )  # fmt: skip
    every: list[Any] = [None] * torch.distributed.get_world_size(group)
    start = Meeting.at_start(group)
    with start.collective():
        torch.distributed.all_gather_object(every, mine, group=group)
    start.leave()
    if error is not None:
        raise error
    for other, told in enumerate(every):
        if told.error and not told.daemon:
            raise Error(f"rank {other} could not register its part of the model on {told.host}: {told.error}")
        if told.error:
            raise TypeError(f"rank {other} cannot average its part of the model on {told.host}: {told.error}")
    return every


class Plan:
    """Who pushes what."""

    def __init__(
        self, places: Places, group: Any, name: str, daemon: Daemon, split: Split | None, placement: Placement | None
    ):
        """A collective of the group; None: of all processes."""
        every = _hear_all(places, group, name, daemon, split, placement)
        self.placement = placement
        _check_split(every)
        rank = torch.distributed.get_rank(group)
        instance = every[rank].daemon
        self.name: str = every[0].name
        self.replicated = _replicated(every, rank)
        self.check = ReplicaCheck(f"emad/{every[0].mark}" if self.replicated else None)
        nodes = list(dict.fromkeys(told.daemon for told in every))
        self.node_count = len(nodes)
        self.attributes: dict[str, dict[str, Any]] = {MARK: _mark_of(every, nodes, instance)}
        self.is_marked = len(nodes) > 1
        """Whether the daemon gets the mark. A single one needs it only to continue a run of several nodes."""
        hosts = [next(told.host for told in every if told.daemon == node) for node in nodes]
        self._node_by_rank = [nodes.index(told.daemon) for told in every]
        self._nodes = [f"node {node} ({host})" for node, host in enumerate(hosts)]
        self.ballot = int(every[0].mark, 16)
        self._steps = torch.zeros(STEPS_SHAPE, dtype=torch.float64, device="cpu")
        self.further: dict[str, Held] = {}
        """What is averaged besides the module's tensors."""
        if len(nodes) > 1:
            one = Held(STEPS, STEPS_SHAPE, torch.float64, False, [whole_box(STEPS_SHAPE)], lambda: self._steps)
            self.further[STEPS] = one
            for told in every:
                told.tensors.update(_told(self.further))
        all_tied = _tied_in(every, ())
        self.tied = _tied_in(every, {name for told in every for name in told.known})
        """The further names of tied weights, each with the name that the daemons have."""
        for tied in self.tied:
            for told in every:
                told.tensors.pop(tied, None)
        here = [told for told in every if told.daemon == instance]
        self.rank, self.world = sum(told.daemon == instance for told in every[:rank]), len(here)

        whole = _all_tensors(every)
        self.boxes = _boxes_at(here, whole, len(nodes) > 1)
        """What the daemon's tensors are of the whole ones, by its names."""
        self.tensors = {key: (box.extent, *whole[box.tensor][1:]) for key, box in self.boxes.items()}
        self.own = _owned(here, self.boxes, whole, self.rank)
        """Offset and extent of the boxes that this rank pushes, by the daemon's names."""
        # Names under which the daemon has tied weights once more.
        self._twice = {name: first for name, first in all_tied.items() if {name, first} <= whole.keys()}
        self._name_tied()

        self._group, self._all, self.number = group, len(every), rank
        self._meeting = Meeting(
            every[0].mark, rank, [f"rank {one} at {self.node_of(one)}" for one in range(len(every))]
        )
        self.has_ranges = any(told.has_ranges for told in every)
        """Whether tensors are in flat parameters, as with FSDP1 and ZeRO-3."""
        self.is_whole_module = every[rank].tensors.keys() == whole.keys() and placement is None
        """Whether this rank's module has every tensor of the model. A stage of a pipeline does not."""

    def whole_shapes(self) -> dict[str, tuple[int, ...]]:
        """The tensors of which this node has shards, by the names that rules and marks refer to."""
        return {self.boxes[key].tensor: self.boxes[key].shape for key in self.tensors}

    def _name_tied(self) -> None:
        if self.tied:
            boxes = [
                (name, key, box)
                for name, first in self.tied.items()
                for key, box in self.boxes.items()
                if box.tensor == first
            ]
            self.attributes[TIED] = as_attribute(
                {box._replace(tensor=name).name: key for name, key, box in boxes}, self.boxes
            )

    def reset(self) -> None:
        """A new average has tied weights once, though the former one may have them under several names."""
        self.tied.update(self._twice)
        for key in [key for key, box in self.boxes.items() if box.tensor in self._twice]:
            del self.boxes[key], self.tensors[key]
            self.own.pop(key, None)
        self._twice = {}
        self._name_tied()

    def node_of(self, rank: int) -> str:
        """What the node of a process is called in messages; below 0: one of an earlier start."""
        return "a former node" if rank < 0 else self._nodes[self._node_by_rank[rank]]

    def await_all(self, what: str, step: int, seconds: float, is_renewed: bool = True) -> None:
        """Before collectives that a script may begin on some ranks alone: TimeoutError for all of these, and no hang."""
        self._meeting.await_all(what, step, seconds, is_renewed)

    def tell_all(self, label: str, mine: Any) -> list[Any]:
        """A collective: what each process says. It is not for weights, because its buffers have no limit.

        label: what the exchange is about. With different labels each rank would misread what the others say.
        """
        every: list[Any] = [None] * self._all
        with self._meeting.collective():
            torch.distributed.all_gather_object(every, (label, mine), group=self._group)
        labels = [one[0] if isinstance(one, tuple) and len(one) == 2 else "something else" for one in every]
        for rank, other in ((rank, other) for rank, other in enumerate(labels) if other != label):
            raise Error(
                f"rank {self.number} has come to the exchange '{label}', and rank {rank} to '{other}'. All ranks must "
                "load, read and update a sharded EMA in the same order"
            )
        return [told for _, told in every]

    def share(self, own: Parts, is_wanted: Callable[[NodeBox], bool]) -> list[tuple[NodeBox, torch.Tensor]]:
        """A collective for weights, as transfer.share()."""
        with self._meeting.collective():
            return transfer.share(own, self._group, is_wanted)

    def exchange(self, sent: Mapping[int, Parts]) -> list[tuple[NodeBox, torch.Tensor]]:
        """A collective for weights, as transfer.exchange()."""
        with self._meeting.collective():
            return transfer.exchange(sent, self._group)

    def keep_id(self, average: str | None) -> None:
        """The parts stay those of the same average, so that those of before fit the new ones."""
        if average is not None:
            self.attributes[MARK]["id"] = average
            self.is_marked = True

    @property
    def is_first(self) -> bool:
        """Of all processes."""
        return self.number == 0

    def hear_failures(self, error: Exception | None, what: str) -> None:
        """A collective: a failure of one process is one of all."""
        every = self.tell_all(what, error and (str(error), isinstance(error, LostError)))
        if error is not None:
            raise error
        for rank, (text, is_lost) in ((rank, told) for rank, told in enumerate(every) if told is not None):
            raise LostError(text) if is_lost else Error(f"rank {rank} could not {what} at {self.node_of(rank)}: {text}")

    def named_by_any(self, names: list[str]) -> list[str]:
        """A collective: what the processes name, in the same order everywhere."""
        return sorted({name for named in self.tell_all("names of tensors", names) for name in named})

    @property
    def has_scattered(self) -> bool:
        """Whether several nodes have flat parameters."""
        return self.node_count > 1 and self.has_ranges

    def scattered(self, shapes: Mapping[str, tuple[int, ...]]) -> list[str]:
        """Those tensors that not all nodes have as a whole. A collective where several nodes have flat parameters."""
        if not self.has_scattered:
            return []
        boxes: dict[str, list[tuple[Any, Any]]] = {name: [] for name in shapes}
        for box in self.boxes.values():
            if box.tensor in boxes:
                boxes[box.tensor].append((box.offset, box.extent))
        return self.named_by_any([name for name, shape in shapes.items() if gap_in(shape, tuple(boxes[name]))])

    def gathered(
        self, names: list[str], parts: Mapping[str, list[Any]], failure: Exception | None
    ) -> Iterator[tuple[str, list[Any]]]:
        """A collective: of each of these tensors what all processes have."""
        if names:
            self.hear_failures(failure, "read its part of the average")
        for name in names:
            yield name, self.share(parts.get(name, []), lambda _: True)

    def begin_step(self, step: int | None) -> None:
        """What is pushed next is of that step. None: nobody knows of which."""
        if self.further:
            self._steps.copy_(torch.tensor(0 if step is None else steps_at(step), dtype=torch.float64, device="cpu"))

    def options(self) -> dict[str, Any]:
        """What the registration says of it."""
        pieces: dict[str, Any] = {}
        for name, (shape, _, _) in self.tensors.items():
            begin = self.boxes[name].offset
            boxes = [Piece(shape, tuple(map(sub, offset, begin))) for offset, _ in self.own.get(name, [])]
            pieces[name] = boxes[0] if len(boxes) == 1 else boxes
        buffers = [name for name, (_, _, is_buffer) in self.tensors.items() if is_buffer]
        return {"rank": self.rank, "world": self.world, "pieces": pieces, "buffers": buffers}

    def start(self, values: Mapping[str, list[torch.Tensor]]) -> dict[str, Any]:
        """What a registration begins with: the values of the boxes that are pushed."""
        start: dict[str, Any] = {}
        for name, (shape, dtype, _) in self.tensors.items():
            boxes = values.get(name, [])
            absent = torch.zeros((), dtype=dtype, device="cpu").expand(shape)
            start[name] = boxes[0] if len(boxes) == 1 else boxes or absent
        return start


class _Member(NamedTuple):
    """A box that this process pushes."""

    place: Place
    own_name: str
    """The canonical name of the module's tensor that has it."""
    box: Box


class ShardPlaces:
    """As Places, of the boxes that this process pushes."""

    def __init__(self, plan: Plan, whole: Places):
        self.module = whole.module
        self.held = held_of(whole, plan.placement)
        self._plan = plan
        self._whole = whole
        self.left_out, self.all = whole.left_out, whole.all
        self.ties = ties_of(whole.places, plan.tied)
        averaged = {**self.held, **plan.further}
        self._by_key = by_key(averaged)
        missing = [plan.boxes[name].tensor for name in plan.own if plan.boxes[name].tensor not in self._by_key]
        if missing:
            raise ManifestError(f"tensor '{missing[0]}' is no longer in the model")
        self.places: list[Place] = []
        self._members: dict[str, list[_Member]] = {}
        for name, part in plan.boxes.items():
            if part.tensor not in self._by_key:
                continue
            pushed = self._pushed(name, part.tensor)
            self._members[name] = members = []
            for index, (own_name, box) in enumerate(pushed):
                key, held = name if len(pushed) == 1 else box_name(name, index), averaged[own_name]
                members.append(_Member(Place(key, _Table(held, box), key, held.is_buffer), own_name, box))
            self.places += (member.place for member in members)

    def _pushed(self, name: str, tensor: str) -> list[tuple[str, Box]]:
        """Of the boxes that this process holds of a daemon's tensor, those that it pushes."""
        boxes = {(box.offset, box.extent): (own_name, box) for own_name, (_, _, box) in self._by_key[tensor]}
        try:
            return [boxes[key] for key in self._plan.own.get(name, [])]
        except KeyError:
            raise ManifestError(f"tensor '{name}' is spread in another way than when it was registered") from None

    def seem_current(self) -> bool:
        return self._whole.seem_current()

    def tensors(self) -> dict[str, Any]:
        return self._plan.start(
            {name: [place.table[place.key] for place, _, _ in members] for name, members in self._members.items()}
        )

    def replicated(self) -> dict[str, list[torch.Tensor]]:
        """This rank's values of the parameters in Plan.replicated."""

        def values(key: str) -> list[torch.Tensor]:
            boxes = {part.box.offset: (name, part.box) for name, part in self._by_key.get(key, ()) if name in self.held}
            return [box.in_own(self.held[name].own().detach()) for name, box in boxes.values()]

        return {label: [one for key in keys for one in values(key)] for label, keys in self._plan.replicated.items()}

    def values_of(self, state: Mapping[str, torch.Tensor]) -> dict[str, Any]:
        """A collective: a state's values for what this process pushes; the model's own where the state has none."""
        values = {}
        if self._plan.placement is not None:
            self._check_own_shards(state)
        gathered = self._gathered(state)
        for name, members in self._members.items():
            parts = gathered.get(name) or [
                value_of(self.held[own], state[own], box).detach() if own in state else place.table[place.key].detach()
                for place, own, box in members
            ]
            if parts:
                values[name] = parts[0] if len(parts) == 1 else parts
        return values

    def pushed_of(self, state: Mapping[str, torch.Tensor]) -> dict[str, list[torch.Tensor]]:
        """What this process pushes, out of its daemon's tensors."""
        found: dict[str, list[torch.Tensor]] = {}
        for name, members in self._members.items():
            begin = self._plan.boxes[name].offset
            boxes = (box._replace(offset=tuple(map(sub, box.offset, begin))) for _, _, box in members)
            found[name] = [box.in_whole(state[name]) for box in boxes]
        return found

    def _check_own_shards(self, state: Mapping[str, torch.Tensor]) -> None:
        """A collective. Megatron's shards look alike, so only equal values show that all have loaded the same."""
        mine = {}
        for name, held in self.held.items():
            if name in state and len(held.shape) > 1:
                given, own = (one.detach().flatten()[:_SAMPLE_COUNT].tolist() for one in (state[name], held.own()))
                if given != own and len(set(given)) > 1:  # layers may be initialized alike
                    mine[name] = [(part.key, part.box.offset) for part in held.placed], given
        for other in self._plan.tell_all("samples of the shards", mine):
            names = [name for name in mine if name in other and mine[name][0] != other[name][0]]
            if names and all(mine[name][1] == other[name][1] for name in names):
                raise ManifestError(
                    f"several ranks have loaded one rank's shard of '{names[0]}'. Each rank must save and load its own "
                    "state_dict(), in a file of its own: torch.distributed.checkpoint keeps only one of them"
                )

    def _gathered(self, state: Mapping[str, torch.Tensor]) -> dict[str, list[torch.Tensor]]:
        """Values of tensors that the state spreads in another way than the model: all processes put one after the other together."""
        names: dict[str, list[str]] = {}
        for name in self._members:
            names.setdefault(self._plan.boxes[name].tensor, []).append(name)
        others = [
            tensor
            for tensor, own in names.items()
            if tensor in state
            and not has_boxes(state[tensor], [one.box for name in own for one in self._members[name]])
        ]
        found = {}
        for tensor in self._plan.named_by_any(others):
            if hasattr(state.get(tensor), "full_tensor"):
                whole = whole_of(state[tensor])
                for name in names.get(tensor, []):
                    found[name] = [value_of(self.held[tensor], whole, one.box).clone() for one in self._members[name]]
        return found


class _Table:
    """Stands for a module's table, where a place is one box of what the process holds."""

    def __init__(self, held: Held, box: Box):
        self._held = held
        self._box = box
        self._is_all = box.flat_start is None and box.extent == tuple(held.own().shape)
        self._own: Any = None
        self._address = 0
        self._part = torch.empty(0)

    def __getitem__(self, _key: str) -> torch.Tensor:
        own = self._held.own()
        if self._is_all:
            return own
        # The same object as long as it is the same memory, so that a second reading need not look closer.
        if self._own is not own or self._address != own.data_ptr():
            self._own, self._address = own, own.data_ptr()
            self._part = self._box.in_own(own.detach())
        return self._part

    def get(self, key: str, default: Any = None) -> Any:
        try:
            return self[key]
        except KeyError:
            return default


def _told(held: Mapping[str, Held]) -> dict[str, tuple[tuple[int, ...], torch.dtype, bool, list[tuple[Any, Any]]]]:
    """As _Told.tensors."""
    found = {}
    for key, parts in by_key(held).items():
        one, shape = (held[parts[0][0]], parts[0][1].shape) if parts else (held[key], held[key].shape)
        boxes = dict.fromkeys((part.box.offset, part.box.extent) for _, part in parts)  # tied weights have the same
        found[key] = shape, one.dtype, one.is_buffer, list(boxes)
    return found


def _mark_of(every: list[_Told], daemons: list[int], own: int) -> dict[str, Any]:
    """The attribute by which readers match this node's shard with those of the others."""
    held: dict[int, set[tuple[str, Any]]] = {daemon: set() for daemon in daemons}
    for told in every:
        held[told.daemon].update((name, box) for name, (*_, boxes) in told.tensors.items() for box in boxes)
    shards = list(dict.fromkeys(map(frozenset, held.values())))  # replicas hold the same boxes
    launch = every[0].mark
    return {
        "id": launch,  # until keep_id() replaces it
        "node": daemons.index(own),
        "nodes": len(daemons),
        "launch": launch,
        "shard": shards.index(frozenset(held[own])),
        "shards": len(shards),
    }


def _all_tensors(every: list[_Told]) -> dict[str, tuple[tuple[int, ...], torch.dtype, bool]]:
    """Those of all processes, in the same order everywhere: stages of a pipeline hold different ones."""
    found: dict[str, tuple[tuple[int, ...], torch.dtype, bool]] = {}
    for rank, told in enumerate(every):
        for name, (shape, dtype, is_buffer, _) in told.tensors.items():
            if found.setdefault(name, (shape, dtype, is_buffer))[:2] != (shape, dtype):
                raise ManifestError(
                    f"tensor '{name}' is {dtype} {list(shape)} on rank {rank}, but {found[name][1]} "
                    f"{list(found[name][0])} on another one"
                )
    return found


def _check_split(every: list[_Told]) -> None:
    """Raises if different shards would be taken for the same box of a tensor."""
    shards: dict[tuple[str, Any], int] = {}
    for told in every:
        for name, shard in told.split.items():
            if name in told.tensors and any(
                shards.setdefault((name, box), shard) != shard for box in told.tensors[name][3]
            ):
                raise refusal(name, "the EMA's process group (group=, by default all ranks) has different shards of it")


def _replicated(every: list[_Told], rank: int) -> dict[str, list[str]]:
    """The parameters of which other ranks hold the same boxes as this one, by a label of those ranks."""
    found: dict[tuple[int, ...], list[str]] = {}
    for name, own in sorted(every[rank].tensors.items()):
        if own[3] and not own[2]:
            found.setdefault(
                tuple(other for other, told in enumerate(every) if told.tensors.get(name) == own), []
            ).append(name)
    return {f"{sum(1 << one for one in ranks):x}": names for ranks, names in found.items() if len(ranks) > 1}


def _tied_in(every: list[_Told], known: Collection[str]) -> dict[str, str]:
    """Names that no daemon needs, each with the one that counts: all processes that hold it say that it is the same tensor."""
    alike = {tuple(names): None for told in every for names in told.alike}

    def agree(name: str, first: str) -> bool:
        return all(any({name, first} <= set(names) for names in told.alike) for told in every if name in told.tensors)

    return {name: first for name, first in further_names(alike, known).items() if agree(name, first)}


def _boxes_at(node: list[_Told], whole: Mapping[str, Any], is_part: bool) -> dict[str, NodeBox]:
    """What a node's daemon has. is_part: others have the rest."""
    found: dict[str, NodeBox] = {}
    for tensor, (shape, _, _) in whole.items():
        holders = [told.tensors[tensor][3] for told in node if tensor in told.tensors]
        held = list(dict.fromkeys(box for boxes in holders for box in boxes))
        begin = (0,) * len(shape)
        if not is_part:
            held = [(begin, shape)]
        elif holders and not held and shape:
            held = [(begin, begin)]  # so that its average has the same dtype everywhere
        for offset, extent in joined(held):
            box = NodeBox(tensor, shape, offset, extent)
            found[box.name] = box
    return found


def _owned(
    node: list[_Told], boxes: Mapping[str, NodeBox], whole: Mapping[str, Any], rank: int
) -> dict[str, list[tuple[Any, Any]]]:
    """What this rank pushes. Those who hold the same weights share them out; buffers are the first one's."""
    load = [0] * len(node)
    own: dict[str, list[tuple[Any, Any]]] = {}
    for name, part in boxes.items():
        holders: dict[tuple[Any, Any], list[int]] = {}
        for holder, told in enumerate(node):
            if part.tensor in told.tensors:
                for box in told.tensors[part.tensor][3]:
                    if part.has(*box):
                        holders.setdefault(box, []).append(holder)
        for box, ranks in holders.items():
            owner = ranks[0] if whole[part.tensor][2] else min(ranks, key=load.__getitem__)
            load[owner] += math.prod(box[1])
            if owner == rank:
                own.setdefault(name, []).append(box)
    return own
