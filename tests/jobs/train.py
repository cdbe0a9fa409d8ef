"""A DDP training script for the example of a batch job. Each start resumes from the checkpoint and trains ten more steps.

The checkpoint has no EMA state, so that the EMA can only continue if the job's daemon has kept it.
"""

import os
import sys

import emad.torch
import torch

CHECKPOINT = "checkpoint.pt"

torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.9)
if os.path.exists(CHECKPOINT):
    checkpoint = torch.load(CHECKPOINT)
    model.load_state_dict(checkpoint["model"])
    optimizer.load_state_dict(checkpoint["optimizer"])
ema = emad.torch.ModelEMA(model, decay=0.5, tau=1, optimizer=optimizer, name="run42/net")
for _ in range(10):
    optimizer.zero_grad()
    model(torch.randn(8, 4)).square().mean().backward()
    optimizer.step()
    ema.update(model)
if torch.distributed.get_rank() == 0:
    torch.save({"model": model.state_dict(), "optimizer": optimizer.state_dict()}, CHECKPOINT)
with ema.average_parameters(model):
    sys.stdout.write(f"updates: {ema.updates}\n")  # in one piece, for two ranks write to the same file
torch.distributed.destroy_process_group()
# PyTorch may abort a rank while its interpreter ends (see tests/python/support/warm_python.py), and torchrun then kills the other one.
sys.stdout.flush()
os._exit(0)
