"""Evaluates the EMA of quickstart.py in a process of its own. Start it before, during or after that script."""

import emad
import torch

model = torch.nn.Linear(8, 1)
inputs = torch.randn(1000, 8)

with emad.Client() as client:
    for view in client.watch("run42/net", every=100, until_step=1000, timeout=600, score=True):
        model.load_state_dict(view.state_dict())
        loss = model(inputs).square().mean().item()
        view.score(loss=loss, lower=True)  # the best version stays on disk
        print(f"step {view.step}: loss {loss:.5f}")
    with client.view("run42/net", best="loss") as best:
        print("best step:", best.step)
