"""One rank of a training on several nodes. A test tells it what to do next."""

from __future__ import annotations

import ctypes
import itertools
import logging
import os
import traceback
import warnings
from multiprocessing.connection import Connection
from typing import Any, NamedTuple

import emad.torch
import torch
import torch._dynamo  # PyTorch imports it for the first sharded tensor, which takes most of a rank's time
import torch.distributed as dist
from emad._base.restarts import without_waiting
from emad._ema.resume.actions import Actions
from emad._group.new_layout import _Carrier
from emad._group.shards import Plan
from gloo_workers import use_one_worker
from torch import nn
from torch.distributed.tensor import DTensor, Shard, init_device_mesh

NEW_NETWORK = 0x40000000  # CLONE_NEWNET of sched.h
ROWS, COLUMNS = 600, 4000


class Place(NamedTuple):
    rank: int
    world: int
    store: tuple[str, int]
    namespace: str
    """The network namespace; "": that of the tests."""

    def enter(self) -> None:
        if self.namespace:
            with open(f"/run/netns/{self.namespace}") as network:
                if ctypes.CDLL(None, use_errno=True).setns(network.fileno(), NEW_NETWORK):
                    raise OSError(ctypes.get_errno(), f"cannot enter the network {self.namespace}")
            os.environ["GLOO_SOCKET_IFNAME"] = "cable"
        address, port = self.store
        use_one_worker()
        dist.init_process_group("gloo", init_method=f"tcp://{address}:{port}", rank=self.rank, world_size=self.world)


class Training:
    """Each rank has a tensor of its own, and all have the same values at the same step."""

    def __init__(self, rank: int, options: dict[str, Any]):
        self.model = nn.Module()
        self.model.register_parameter(f"part{rank}", nn.Parameter(torch.zeros(3)))
        self.ema = emad.torch.ModelEMA(self.model, group=dist.group.WORLD, **options)

    def update(self, value: float, **options: Any) -> None:
        with torch.no_grad():
            next(self.model.parameters()).fill_(value)
        self.ema.update(self.model, **options)

    def flush(self, timeout: float | None = None) -> None:
        self.ema.flush(timeout)

    def read(self) -> float:
        """The first average of this rank's own tensor. All ranks ask for theirs at the same time."""
        with self.ema.average_parameters(self.model):
            return next(self.model.parameters()).tolist()[0]

    def read_at_once(self) -> float:
        """Like read(), but without the wait for a restart, which would take all of WAIT_SECONDS."""
        return without_waiting(self.read)

    def save(self, path: str) -> int:
        return self.ema.save(path).step

    def close(self) -> None:
        self.ema.close()


class ReplicatedTraining(Training):
    """Each rank has the same weights, on a host of its own."""

    def __init__(self, _rank: int, options: dict[str, Any]):
        os.environ["LOCAL_RANK"] = "0"
        self.model = nn.parallel.DistributedDataParallel(nn.Linear(2, 1, bias=False))
        with torch.no_grad():
            next(self.model.parameters()).fill_(0)
        self.ema = emad.torch.ModelEMA(self.model, **options)

    def read(self) -> float:
        with self.ema.average_parameters(self.model):
            return next(self.model.parameters()).flatten().tolist()[0]


def sharded_module(columns: int = COLUMNS) -> nn.Module:
    """Each rank has some rows of a matrix."""
    world = dist.get_world_size()
    model = nn.Module()
    rows = DTensor.from_local(torch.zeros(ROWS // world, columns), init_device_mesh("cpu", (world,)), [Shard(0)])
    model.register_parameter("weight", nn.Parameter(rows))
    return model


def whole_of(model: nn.Module) -> bytes:
    """The whole weight. All ranks must call this together."""
    return model.weight.detach().full_tensor().numpy().tobytes()


class ShardedTraining(Training):
    columns = COLUMNS

    def __init__(self, rank: int, options: dict[str, Any]):
        self.rank = rank
        self.model = sharded_module(self.columns)
        self.ema = emad.torch.ModelEMA(self.model, **options)

    def update(self, step: int, spoiled: int | None = None) -> None:
        """spoiled: the rank that has a NaN."""
        rows = self.model.weight.detach().to_local()
        rows.normal_(generator=torch.Generator().manual_seed(1000 * step + self.rank))
        if self.rank == spoiled:
            rows[0, 0] = torch.nan
        self.ema.update(self.model)

    def whole(self) -> bytes:
        return whole_of(self.model)


class ContinuedTraining(ShardedTraining):
    """A training that may not be able to go on. It is small, because tests start it often."""

    columns = 40

    def __init__(self, rank: int, options: dict[str, Any]):
        dies_at, self.error = options.pop("dies_at", None), ""
        try:
            super().__init__(rank, options)
        except emad.Error as error:
            self.error = str(error)
        if dies_at is not None:
            reshard = Actions._reshard

            def reshard_and_die(actions: Actions) -> None:
                if rank == dist.get_world_size() - 1:
                    self.die_at(*dies_at)
                try:
                    reshard(actions)
                finally:
                    os._exit(2)  # otherwise other ranks would wait for this one

            Actions._reshard = reshard_and_die
            self.ema.update(self.model)

    @staticmethod
    def die_at(name: str, number: int) -> None:
        """Lets the process die when this function is called for the `number`-th time, from 0 on."""
        owner = _Carrier if hasattr(_Carrier, name) else Plan
        function, calls = getattr(owner, name), itertools.count()

        def call(*arguments: Any) -> Any:
            if next(calls) == number:
                os._exit(1)
            return function(*arguments)

        setattr(owner, name, call)

    def failure(self) -> str:
        return self.error

    def averages(self, profiles: list[str]) -> tuple[int, list[bytes]]:
        found = []
        for profile in profiles:
            with self.ema.average_parameters(self.model, profile):
                found.append(whole_of(self.model))
        return self.ema.updates, found


class MovedTraining(ContinuedTraining):
    """Counts what it gets over the network until it has read its shard of the EMA."""

    columns = COLUMNS

    def __init__(self, rank: int, options: dict[str, Any]):
        before = received()
        super().__init__(rank, options)
        self.ema.state_dict()
        self.count = received() - before

    def received(self) -> int:
        return self.count


class Evaluator:
    """One of several processes that read an average together, each into its own rows."""

    def __init__(self, _rank: int, options: dict[str, Any]):
        self.client = emad.Client(options["url"], options["timeout"])
        self.name = options["name"]
        self.model = sharded_module()

    def read(self, timeout: float | None = None) -> tuple[int, bytes, int]:
        """The step, all of the average, and how many bytes this process has got of it."""
        before = received()
        with self.client.view(self.name, module=self.model, group=dist.group.WORLD, timeout=timeout) as view:
            view.load_into(self.model)
        count = received() - before
        dist.barrier()  # what the others send from here on is not counted
        return view.step, whole_of(self.model), count


def received() -> int:
    """How many bytes have come over the cable."""
    with open("/proc/self/net/dev") as interfaces:
        return next(int(line.split()[1]) for line in interfaces if line.split()[0] == "cable:")


def run(pipe: Connection, kind: type[Any], place: Place, options: dict[str, Any]) -> None:
    place.enter()
    training = kind(place.rank, options)
    logged: list[str] = []
    log = logging.Handler()
    log.emit = lambda record: logged.append(record.getMessage())  # type: ignore[method-assign]
    logging.getLogger("emad").addHandler(log)
    pipe.send(("", []))
    while True:
        try:
            name, arguments, keywords = pipe.recv()
        except EOFError:  # the test has ended
            return
        with warnings.catch_warnings(record=True) as told:
            warnings.simplefilter("always")
            try:
                found = getattr(training, name)(*arguments, **keywords)
            except Exception:  # noqa: BLE001  # the test is to see it
                found = traceback.format_exc()
        waits = [text for text in logged if " waits for " in text]
        logged.clear()
        pipe.send((found or "", [str(warning.message) for warning in told] + waits))
