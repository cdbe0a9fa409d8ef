"""A training whose weights depend only on the step, so that all layouts must give the same EMA."""

import argparse
import time
import zlib

import emad.torch
import torch
import torch.distributed as dist
import torch.distributed.checkpoint as dcp
from torch import nn
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import DTensor, distribute_tensor
from torch.distributed.tensor.parallel import ColwiseParallel, RowwiseParallel, parallelize_module

NAME = "run/net"


def build():
    """Has uneven and empty shards, tied weights, and buffers."""
    model = nn.Module()
    model.embed, model.up, model.down = nn.Embedding(7, 4), nn.Linear(4, 8), nn.Linear(8, 4)
    model.norm, model.value, model.head = nn.BatchNorm1d(4), nn.Linear(4, 1), nn.Linear(4, 7, bias=False)
    model.head.weight = model.embed.weight
    return model


def spread(model, layout):
    if layout == "ddp":
        return nn.parallel.DistributedDataParallel(model)
    if layout == "fsdp":
        return fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
    if layout == "pipeline":
        for index, (name, _) in enumerate(list(model.named_children())):
            if index // 3 != dist.get_rank():
                delattr(model, name)
        return [model]
    mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("outer", "inner"))
    if layout == "hsdp":
        return fully_shard(model, mesh=mesh)
    # Ranks that follow each other share a node, so each node gets half of the columns.
    parallelize_module(model, mesh["outer"], {"up": ColwiseParallel(), "down": RowwiseParallel()})
    return fully_shard(model, mesh=mesh["inner"])


@torch.no_grad()
def set_weights(model, step):
    for name, tensor in (model[0] if isinstance(model, list) else model).state_dict().items():
        seed = zlib.crc32(f"{step} {name.replace('head.', 'embed.').replace('module.', '')}".encode())
        values = (9 * torch.randn(tensor.shape, generator=torch.Generator().manual_seed(seed))).to(tensor.dtype)
        if isinstance(tensor, DTensor):
            values = distribute_tensor(values, tensor.device_mesh, tensor.placements)
        tensor.copy_(values)


def given():
    parser = argparse.ArgumentParser()
    parser.add_argument("layout")
    parser.add_argument("first", type=int)
    parser.add_argument("last", type=int)
    parser.add_argument("former_urls", nargs="*")
    parser.add_argument("--checkpoints", help="where the EMA of every fourth step is saved, and loaded from")
    return parser.parse_args()


def main():
    job = given()
    dist.init_process_group("gloo")
    model = spread(build(), job.layout)
    set_weights(model, job.first - 1)
    options = {"resume": "adapt", "former_urls": job.former_urls} if job.first > 1 else {}
    with emad.torch.ModelEMA(model, decay=0.9, tau=2, name=NAME, posthoc=2, **options) as ema, emad.Client() as client:
        if job.checkpoints and job.first > 1:
            state = ema.state_dict()
            dcp.load(state, checkpoint_id=f"{job.checkpoints}/{job.first - 1}")
            ema.load_state_dict(state)
        for step in range(job.first, job.last + 1):
            set_weights(model, step)
            ema.update(model)
            ema.flush()
            if job.checkpoints and step % 4 == 0:
                dcp.save(ema.state_dict(), checkpoint_id=f"{job.checkpoints}/{step}")
            if step % 2 == 0:
                ema.score(loss=abs(step - 2) + 1.0)
            while client.show(NAME)["snapshot_pending"]:  # or the daemon would skip the next one
                time.sleep(0.01)
            dist.barrier()
    dist.barrier()
    dist.destroy_process_group()


if __name__ == "__main__":
    main()
