"""Which processes hold the model: one, DDP replicas that share rank 0's EMA, or ranks with a shard each."""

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
"""How late another rank may be, about as in PyTorch's collectives."""


class Topology:
    """One process holds the model. The subclasses say what differs with several."""

    plan: Plan | None = None
    """Which rank has what of a sharded model."""
    further: Collection[str] = ()
    """The names of tensors that are not the model's: several nodes average their steps in one."""
    replicas: Copies | None = None
    check = ReplicaCheck()
    rank = 0
    """Among the processes that push to this process' daemon."""
    world = 1
    has_other_nodes = False
    """Whether other daemons have shards of this EMA."""
    has_other_hosts = False
    """Whether replicas run on other hosts."""
    follows = False
    """Whether another process pushes the weights, and this one only reads the EMA."""
    is_first = True
    """Whether this is the first of all processes that make the EMA."""

    @property
    def is_alone(self) -> bool:
        """Whether no other process takes part in this EMA."""
        return self.plan is None and self.replicas is None

    def finish(self, work: Callable[[], T]) -> T:
        """Does work so that Ctrl-C does not leave half of it. With several ranks Ctrl-C ends the job, and none can repeat a collective."""
        return finish(work) if self.is_alone else work()

    def gather(self, label: str, mine: T) -> list[T]:
        """A collective: what each rank that holds a shard says. Raises if their labels differ."""
        return [mine]

    def together(self, work: Callable[[], T], what: str) -> T:
        """A collective: does the work on each rank. If it fails on one, it fails on all."""
        return work()

    def share(self, values: Tensors) -> tuple[Tensors, Sequence[str]]:
        """A collective: copies values for the processes of a node. Returns those of all, and this one's address."""
        return {}, ()

    def share_start(self, weights: Tensors) -> Tensors | None:
        """The same for the constructor's weights, which replicas get from rank 0. None: that has freed them."""
        return {} if self.has_other_nodes else self.share(weights)[0]

    def agree_on_every(self, mine: int, timeout: float) -> int:
        """A collective: the value of every="auto" for all processes."""
        return max(self.gather("every", mine))

    def first_step(self, mine: FirstStep) -> FirstStep:
        """The memory that the first training step takes, as a registration reports it. A collective."""
        return mine

    def registered(self, trainer: EngineTrainer, timeout: float) -> None:
        """Called after each registration."""

    def take_over(self, client: Client, name: str, resume: str, latest: int | None) -> bool:
        """A collective: finds the run's shards on all nodes. Returns whether one is lost. ManifestError: they are laid out otherwise."""
        return False


class Replicated(Topology):
    """Each process has all of the model. The first one at each daemon averages."""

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
        return self.plan.tell_all(label, mine)

    def together(self, work: Callable[[], T], what: str) -> T:
        try:
            result = work()
        except Exception as error:
            self.plan.hear_failures(error, what)
            raise
        self.plan.hear_failures(None, what)
        return result

    def first_step(self, mine: FirstStep) -> FirstStep:
        """The daemon takes all ranks of its node to need the same. Stages of a pipeline do not, so each reports the mean."""
        node = self.plan.attributes[MARK]["node"]
        here = [other for its_node, other in self.gather("the first step", (node, mine)) if its_node == node]
        return FirstStep(*(sum(parts) // len(here) for parts in zip(*here)))

    def registered(self, trainer: EngineTrainer, timeout: float) -> None:
        if self.has_other_nodes:  # the daemon forgets with each registration that it has a part only
            self.together(lambda: together.begin(self.plan, trainer, timeout), "register its part of the model")

    def take_over(self, client: Client, name: str, resume: str, latest: int | None) -> bool:
        return new_layout.take_over(self.plan, client, name, resume, latest, self._former_urls) == "anew" != resume
