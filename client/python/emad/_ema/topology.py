"""Describes how the model is distributed: in one process, as DDP replicas that share one EMA, or in shards."""

from __future__ import annotations

import os
import secrets
from collections.abc import Callable, Collection, Sequence
from typing import Any, TypeVar

import torch

from .._base.interrupts import finish
from .._group import shared_copy, together
from .._group.copies import Copies
from .._group.replica_check import ReplicaCheck
from .._group.shards import Plan
from .._models.optimizers import FirstStep
from .._push.every import Choice
from .source import Tensors
from .trainer import EngineTrainer

T = TypeVar("T")

OTHERS_SECONDS = 600.0
"""How long to wait for another rank. It is about the default timeout of PyTorch's collectives."""


class Topology:
    """The topology of a single process. The subclasses override what differs with several processes."""

    plan: Plan | None = None
    """For a sharded model, which rank has which shard."""
    further: Collection[str] = ()
    """The names of tensors that emad registers in addition to the model's.

    With several nodes there is one, "emad.steps", which reveals whether all nodes have averaged the same steps.
    """
    replicas: Copies | None = None
    check = ReplicaCheck()
    rank = 0
    """This process's rank among those that push to the same daemon."""
    world = 1
    has_other_nodes = False
    """Whether other daemons have shards of this EMA."""
    has_other_hosts = False
    """Whether replicas run on other hosts."""
    follows = False
    """Whether another process pushes the weights, and this one only reads the EMA."""
    is_first = True
    """Whether this is rank 0 among the processes on all nodes that take part in this EMA."""

    @property
    def is_alone(self) -> bool:
        """Whether no other process takes part in this EMA."""
        return self.plan is None and self.replicas is None

    def finish(self, work: Callable[[], T]) -> T:
        """Runs `work`, and runs it again if Ctrl-C interrupts it, so that it is not left half done.

        With several ranks, `work` is not repeated. It may contain a collective, which one rank cannot repeat alone, and
        Ctrl-C ends such a job anyway.
        """
        return finish(work) if self.is_alone else work()

    def gather(self, label: str, mine: T) -> list[T]:
        """All-gathers `mine` over the ranks that hold shards. Raises if the ranks pass different labels."""
        return [mine]

    def together(self, work: Callable[[], T], what: str) -> T:
        """Runs `work` on each rank. If it raises on one rank, it raises on all. All ranks must call it."""
        return work()

    def share(self, values: Tensors) -> tuple[Tensors, Sequence[str]]:
        """Copies `values` into memory that the processes of a node share. This is a collective.

        Returns (tensors, address). For a sharded model, the tensors include the shards of the node's other ranks. Under
        DDP only the rank that pushes makes a copy, which the other ranks can map by passing the address to
        shared_copy.attach(). A single process copies nothing.
        """
        return {}, ()

    def share_start(self, weights: Tensors) -> Tensors | None:
        """Copies the model's weights into shared memory when the EMA is constructed, and returns the copy.

        Under DDP only the first rank at each daemon makes a copy. The other ranks map that copy, or get None if it has
        already been freed. The result is empty for a single process, and for a model that is sharded over several
        nodes.
        """
        return {} if self.has_other_nodes else self.share(weights)[0]

    @property
    def takes_every(self) -> bool:
        """Whether this rank takes the interval of every="auto" from rank 0, and has no say in it."""
        return self.replicas is not None and not self.is_first

    def report_choice(self, choice: Choice) -> None:
        """Lets the other ranks know how far this one is with every="auto", without waiting for them."""

    def choice_of_rank_0(self, waits: bool) -> Choice:
        """Returns what rank 0 has reported. Call it only if `takes_every` is set."""
        assert self.replicas is not None
        return self.replicas.choice_of_rank_0(waits)

    def agree_on_every(self, mine: int) -> int | None:
        """Returns the largest proposal of the ranks that hold shards, where 0 is none, or None if they cannot meet."""
        return mine

    def first_step(self, mine: FirstStep) -> FirstStep:
        """Returns the memory to report to the daemon as needed by the first training step. This is a collective.

        `mine` is what this process will allocate for gradients and optimizer state.
        """
        return mine

    def registered(self, trainer: EngineTrainer, timeout: float) -> None:
        """Called each time the job has registered with the daemon."""

    def spans_nodes(self) -> bool:
        """Whether other daemons have shards or copies of this EMA."""
        return self.has_other_nodes

    def launch(self) -> int:
        """Returns a random number that is the same on all ranks, and new at each start of the job."""
        return secrets.randbits(63)

    def mark(self, lineage: str) -> dict[str, Any]:
        """Returns the `emad.nodes` attribute of a run with this lineage."""
        return {"lineage": lineage}

    def disk_factors(self) -> tuple[float, float]:
        """Returns how many times as much all nodes store as this one: of checkpoints, and of other versions."""
        return 1, 1


class Replicated(Topology):
    """Each process has the whole model, as with DDP. Only the first process at each daemon pushes its weights."""

    replicas: Copies

    def __init__(self, replicas: Copies, local_count: int) -> None:
        self.replicas, self._local_count = replicas, local_count

    @property
    def follows(self) -> bool:  # type: ignore[override]
        return not self.replicas.is_first

    @property
    def is_first(self) -> bool:  # type: ignore[override]
        return self.replicas.is_first and self.replicas.elsewhere is None

    @property
    def has_other_hosts(self) -> bool:  # type: ignore[override]
        return self._local_count < torch.distributed.get_world_size()

    def share(self, values: Tensors) -> tuple[Tensors, Sequence[str]]:
        return ({}, ()) if self.follows else shared_copy.create(values)

    def share_start(self, weights: Tensors) -> Tensors | None:
        return self.replicas.share(weights)

    def report_choice(self, choice: Choice) -> None:
        self.replicas.report_choice(choice)

    def first_step(self, mine: FirstStep) -> FirstStep:
        return FirstStep(mine.sure * self._local_count, mine.likely * self._local_count)

    def spans_nodes(self) -> bool:
        # The other nodes may not have arrived yet, and only some launchers say how many ranks a node has.
        return ("LOCAL_WORLD_SIZE" in os.environ and self.has_other_hosts) or self.replicas.has_other_daemons()

    def launch(self) -> int:
        return self.replicas.launch()

    def mark(self, lineage: str) -> dict[str, Any]:
        return {"lineage": lineage, **({"copy": True} if self.replicas.shares_directory else {})}

    def disk_factors(self) -> tuple[float, float]:
        return self.replicas.daemon_counts()


class Sharded(Topology):
    """Each rank pushes its own shard to the daemon of its node."""

    plan: Plan

    def __init__(self, plan: Plan) -> None:
        self.plan, self.check, self.further, self.is_first = plan, plan.check, plan.further, plan.is_first
        self.rank, self.world, self.has_other_nodes = self.plan.rank, self.plan.world, self.plan.node_count > 1

    def share(self, values: Tensors) -> tuple[Tensors, Sequence[str]]:
        return shared_copy.of_all(values, self.gather), ()

    def gather(self, label: str, mine: T) -> list[T]:
        return self.plan.all_gather(label, mine)

    def together(self, work: Callable[[], T], what: str) -> T:
        return self.plan.together(work, what)

    def report_choice(self, choice: Choice) -> None:
        self.plan.proposals.set_measuring(choice.is_measuring)

    def agree_on_every(self, mine: int) -> int | None:
        return self.plan.proposals.largest(mine, OTHERS_SECONDS)

    def first_step(self, mine: FirstStep) -> FirstStep:
        """Returns the memory that the first training step allocates, averaged over this node's ranks.

        The daemon multiplies one rank's value by the number of ranks, but pipeline stages allocate different amounts.
        """
        node = self.plan.layout["node"]
        here = [other for its_node, other in self.gather("the first step", (node, mine)) if its_node == node]
        return FirstStep(*(sum(parts) // len(here) for parts in zip(*here)))

    def registered(self, trainer: EngineTrainer, timeout: float) -> None:
        # Tell the daemon that other nodes hold shards of this EMA. It forgets this whenever the job registers anew.
        if self.has_other_nodes:
            self.together(lambda: together.begin(self.plan, trainer, timeout), "register its shard of the model")

    def launch(self) -> int:
        return self.plan.ballot

    def mark(self, lineage: str) -> dict[str, Any]:
        return self.plan.mark(lineage)

    def disk_factors(self) -> tuple[float, float]:
        return self.plan.size_ratio, self.plan.size_ratio
