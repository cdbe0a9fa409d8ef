"""Describes how the model is distributed: in one process, as DDP replicas that share one EMA, or in shards."""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Sequence
from typing import TypeVar

import torch

from .._base.interrupts import finish
from .._client import Client
from .._group import new_layout, shared_copy, together
from .._group.copies import Copies
from .._group.replica_check import ReplicaCheck
from .._group.shards import Plan
from .._models.optimizers import FirstStep
from .._ranks.node_boxes import MARK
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
    """The names of helper tensors that emad registers besides the model's. With several nodes, one tracks the steps."""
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
        """Runs `work` so that Ctrl-C cannot leave it half done.

        With several ranks it simply runs `work`: Ctrl-C ends the job, and one rank cannot repeat a collective.
        """
        return finish(work) if self.is_alone else work()

    def gather(self, label: str, mine: T) -> list[T]:
        """All-gathers `mine` over the ranks that hold shards. Raises if the ranks pass different labels."""
        return [mine]

    def together(self, work: Callable[[], T], what: str) -> T:
        """Runs `work` on each rank. If it raises on one rank, it raises on all. All ranks must call it."""
        return work()

    def share(self, values: Tensors) -> tuple[Tensors, Sequence[str]]:
        """Copies values into memory that the processes of a node share. This is a collective.

        Returns the values of all these processes, and the address at which others can map this process's copy.
        """
        return {}, ()

    def share_start(self, weights: Tensors) -> Tensors | None:
        """Like share(), for the model's weights at the time when the EMA is constructed.

        DDP replicas get rank 0's copy, or None if it has been freed.
        """
        return {} if self.has_other_nodes else self.share(weights)[0]

    def agree_on_every(self, mine: int, timeout: float) -> int:
        """Returns the interval that all processes use for every="auto". This is a collective."""
        return max(self.gather("every", mine))

    def first_step(self, mine: FirstStep) -> FirstStep:
        """Returns the first training step's memory need, as reported to the daemon. This is a collective."""
        return mine

    def registered(self, trainer: EngineTrainer, timeout: float) -> None:
        """Called each time the job has registered with the daemon."""

    def take_over(self, client: Client, name: str, resume: str, latest: int | None) -> bool:
        """Finds the stored run's shards on all nodes, and returns whether one is lost. This is a collective.

        Raises ManifestError if the run is sharded differently.
        """
        return False


class Replicated(Topology):
    """Each process has the whole model, as with DDP. Only the first process at each daemon pushes its weights."""

    replicas: Copies

    def __init__(self, replicas: Copies, local_count: int) -> None:
        self.replicas, self.check, self._local_count = replicas, replicas.check, local_count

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

    def agree_on_every(self, mine: int, timeout: float) -> int:
        return self.replicas.of_first("every", mine, timeout)

    def first_step(self, mine: FirstStep) -> FirstStep:
        return FirstStep(mine.sure * self._local_count, mine.likely * self._local_count)


class Sharded(Topology):
    """Each rank pushes its own shard to the daemon of its node."""

    plan: Plan

    def __init__(self, plan: Plan, former_urls: Iterable[str]) -> None:
        self.plan, self.check, self.further, self.is_first = plan, plan.check, plan.further, plan.is_first
        self.rank, self.world, self.has_other_nodes = self.plan.rank, self.plan.world, self.plan.node_count > 1
        self._former_urls = list(former_urls)

    def share(self, values: Tensors) -> tuple[Tensors, Sequence[str]]:
        return shared_copy.of_all(values, self.gather), ()

    def gather(self, label: str, mine: T) -> list[T]:
        return self.plan.all_gather(label, mine)

    def together(self, work: Callable[[], T], what: str) -> T:
        try:
            result = work()
        except Exception as error:
            self.plan.raise_if_any_failed(error, what)
            raise
        self.plan.raise_if_any_failed(None, what)
        return result

    def first_step(self, mine: FirstStep) -> FirstStep:
        """Returns the mean over the node's ranks. The daemon assumes equal needs, but pipeline stages differ."""
        node = self.plan.attributes[MARK]["node"]
        here = [other for its_node, other in self.gather("the first step", (node, mine)) if its_node == node]
        return FirstStep(*(sum(parts) // len(here) for parts in zip(*here)))

    def registered(self, trainer: EngineTrainer, timeout: float) -> None:
        # A new registration makes the daemon forget that other nodes have shards, so notify it again.
        if self.has_other_nodes:
            self.together(lambda: together.begin(self.plan, trainer, timeout), "register its part of the model")

    def take_over(self, client: Client, name: str, resume: str, latest: int | None) -> bool:
        return new_layout.take_over(self.plan, client, name, resume, latest, self._former_urls) == "anew" != resume
