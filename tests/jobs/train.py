"""A training of several ranks, as torchrun starts them, for the example of a batch job."""

import os
import sys

import emad.torch
import torch

torch.distributed.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
ema = emad.torch.ModelEMA(model, decay=0.5, tau=1, optimizer=optimizer, name="run42/net")
for _ in range(10):
    optimizer.zero_grad()
    model(torch.randn(8, 4)).square().mean().backward()
    optimizer.step()
    ema.update(model)
with ema.average_parameters(model):
    sys.stdout.write(f"updates: {ema.updates}\n")  # in one piece, for two ranks write to the same file
torch.distributed.destroy_process_group()
# PyTorch may abort a rank while its interpreter ends (see tests/python/support/warm_python.py), and torchrun then kills the other one.
sys.stdout.flush()
os._exit(0)
