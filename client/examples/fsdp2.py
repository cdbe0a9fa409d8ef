"""An EMA of a model that FSDP2 shards: `torchrun --standalone --nproc-per-node 2 fsdp2.py`."""

import emad.torch
import torch
import torch.distributed as dist
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.fsdp import fully_shard

dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Sequential(torch.nn.Linear(8, 16), torch.nn.ReLU(), torch.nn.Linear(16, 2))
fully_shard(model, mesh=init_device_mesh("cpu", (dist.get_world_size(),)))
opt = torch.optim.SGD(model.parameters(), lr=0.05)
torch.manual_seed(dist.get_rank())

# On all ranks, after sharding.
with emad.torch.ModelEMA(model, decay=0.99, tau=20, optimizer=opt, name="examples/fsdp2") as ema:
    for _ in range(50):
        opt.zero_grad()
        (model(torch.randn(4, 8)) - torch.randn(4, 2)).square().mean().backward()
        opt.step()
        ema.update(model)  # each rank copies its own shard, without a collective
    with ema.average_parameters(model), torch.no_grad():
        print(f"rank {dist.get_rank()}: {model(torch.ones(1, 8)).sum().item()}\n", end="")
    ema.save("fsdp2-ema.safetensors")  # all ranks call it; the file is unsharded
dist.destroy_process_group()
