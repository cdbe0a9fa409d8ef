"""Trains with an EMA. The best weights here are zero: the EMA comes closer to them than the noisy raw weights."""

import emad.torch
import torch

model = torch.nn.Linear(8, 1)
opt = torch.optim.SGD(model.parameters(), lr=0.05)
ema = emad.torch.ModelEMA(model, decay=0.99, tau=100, optimizer=opt, name="run42/net")
for _ in range(1000):
    opt.zero_grad()
    (model(torch.randn(4, 8)) - torch.randn(4, 1)).square().mean().backward()
    opt.step()
    ema.update(model)  # the daemon does the averaging
with ema.average_parameters(model):  # swaps the EMA in, and out again
    print("EMA:", model.weight.norm().item())
print("raw:", model.weight.norm().item())
