"""Checkpoints every 50 steps and resumes from the last checkpoint. The final EMA is that of an uninterrupted run.

Try `python3 resume.py 130`, which kills itself at step 130, and then `python3 resume.py`.
"""

import os
import signal
import sys
from pathlib import Path

import emad.torch
import torch

kill_at = int(sys.argv[1]) if len(sys.argv) > 1 else None
torch.manual_seed(0)
model = torch.nn.Linear(8, 1)
opt = torch.optim.SGD(model.parameters(), lr=0.05, momentum=0.5)
ema = emad.torch.ModelEMA(model, decay=0.99, tau=20, optimizer=opt, name="examples/resume")

start, path = 0, Path("last.pt")
if path.exists():
    last = torch.load(path, weights_only=False)
    model.load_state_dict(last["model"])
    opt.load_state_dict(last["opt"])
    ema.load_state_dict(last["ema"])  # after the model's weights
    start = last["step"]
    print(f"resuming at step {start}")

for step in range(start + 1, 201):
    torch.manual_seed(step)  # stands in for a data loader that resumes, too
    opt.zero_grad()
    (model(torch.randn(4, 8)) - torch.randn(4, 1)).square().mean().backward()
    opt.step()
    ema.update(model)
    if step % 50 == 0:
        torch.save(
            {"model": model.state_dict(), "opt": opt.state_dict(), "ema": ema.state_dict(), "step": step}, "last.tmp"
        )
        os.replace("last.tmp", path)
    if step == kill_at:
        os.kill(os.getpid(), signal.SIGKILL)

with ema.average_parameters(model):
    print("EMA:", model.weight.tolist())
