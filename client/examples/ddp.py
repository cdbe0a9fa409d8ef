"""An EMA under DistributedDataParallel: `torchrun --standalone --nproc-per-node 2 ddp.py`."""

import emad.torch
import torch
import torch.distributed as dist
from torch.nn.parallel import DistributedDataParallel

dist.init_process_group("gloo")
torch.manual_seed(dist.get_rank())
model = DistributedDataParallel(torch.nn.Linear(8, 1))
opt = torch.optim.SGD(model.parameters(), lr=0.05)

with emad.torch.ModelEMA(model, decay=0.99, tau=20, optimizer=opt, name="examples/ddp") as ema:  # on all ranks
    for _ in range(50):
        opt.zero_grad()
        (model(torch.randn(4, 8)) - torch.randn(4, 1)).square().mean().backward()
        opt.step()
        ema.update(model)  # one rank on each node copies the weights
    with ema.average_parameters(model), torch.no_grad():  # all ranks get the same version
        print(f"rank {dist.get_rank()}: {model(torch.ones(1, 8)).item()}\n", end="")
    dist.barrier()
dist.destroy_process_group()
