"""One rank of a sharded training that test_killed_ranks.py kills and starts anew.

Before each update the first rank writes down the whole weights (full_tensor()), so that the averages can be worked out.
"""

from __future__ import annotations

from pathlib import Path
from typing import Any

import emad
import emad.torch
import torch
import torch._dynamo  # which fully_shard would import in each rank
import torch.distributed as dist
from gloo_workers import use_one_worker
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor.parallel import (
    ColwiseParallel,
    RowwiseParallel,
    parallelize_module,
)

STEPS = 6  # of a start that nobody kills
POINTS = 3 + 2 * STEPS  # that each rank passes in a start


class Net(nn.Module):
    def __init__(self) -> None:
        super().__init__()
        self.up, self.down = nn.Linear(6, 10), nn.Linear(10, 5)
        self.register_buffer("seen", torch.zeros((), dtype=torch.int64))

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        self.seen += 1
        return self.down(torch.relu(self.up(x)))


def shards(model: Net, world: int) -> nn.Module:
    return fully_shard(model, mesh=init_device_mesh("cpu", (world,)))


def parallel_shards(model: Net, world: int) -> nn.Module:
    """Layers that two ranks compute together, each of their parts spread over the other ranks."""
    mesh = init_device_mesh("cpu", (world // 2, 2), mesh_dim_names=("shards", "parts"))
    parallelize_module(model, mesh["parts"], {"up": ColwiseParallel(), "down": RowwiseParallel()})
    return fully_shard(model, mesh=mesh["shards"])


class Folder:
    """What the ranks leave behind, each file whole or not there."""

    def __init__(self, path: Path):
        self.path = path

    def put(self, name: str, value: Any) -> None:
        torch.save(value, self.path / f"{name}.new")
        (self.path / f"{name}.new").rename(self.path / name)

    def get(self, name: str) -> Any:
        return torch.load(self.path / name)

    def has(self, name: str) -> bool:
        return (self.path / name).exists()

    def pass_point(self, start: int) -> None:
        with open(self.path / f"points{start}", "ab", buffering=0) as points:
            points.write(b".")

    def points(self, start: int) -> int:
        points = self.path / f"points{start}"
        return points.stat().st_size if points.exists() else 0


def train(folder: Folder, start: int, rank: int, world: int, layout: str, before: str, options: dict[str, Any]) -> None:
    """before: the weights with which the training begins. options: of ModelEMA."""
    use_one_worker()
    dist.init_process_group("gloo", init_method=f"file://{folder.path}/group{start}", rank=rank, world_size=world)
    folder.pass_point(start)
    plain = Net()
    plain.load_state_dict(folder.get(before))
    model = {"shards": shards, "parallel_shards": parallel_shards}[layout](plain, world)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    try:
        ema = emad.torch.ModelEMA(model, optimizer=optimizer, **options)
    except emad.Error as error:  # of all ranks
        if 'rewind="continue"' not in str(error):
            raise
        # The average has gone on too far, or the one with other ranks has taken over its newest version alone.
        options = {key: value for key, value in options.items() if key not in ("updates", "rewind")}
        ema = emad.torch.ModelEMA(model, optimizer=optimizer, **options)
    folder.pass_point(start)
    if rank == 0:
        folder.put(f"begin{start}", ema.updates)
    for _ in range(STEPS):
        optimizer.zero_grad()
        model(torch.full((2, 6), start + 1.0)).square().mean().backward()
        optimizer.step()
        state = model.state_dict().items()
        whole = {name: value.full_tensor() if hasattr(value, "full_tensor") else value for name, value in state}
        if rank == 0:
            folder.put(f"weights{start}-{ema.updates + 1}", {name: value.detach() for name, value in whole.items()})
        folder.pass_point(start)
        ema.update(model, metadata={"start": start})
        folder.pass_point(start)
    ema.flush()
    ema.close()
    dist.barrier()
    dist.destroy_process_group()
    folder.pass_point(start)
