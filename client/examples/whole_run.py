"""Trains beside an evaluator, resumes from its checkpoint, and at the end finds the best length for the EMA.

Try `python3 whole_run.py 400`, which stops after step 400 as a time limit would, and then `python3 whole_run.py`.
"""

import multiprocessing
import os
import sys
from collections.abc import Mapping
from multiprocessing.synchronize import Event

import emad.torch
import torch

NAME, STEPS = "examples/whole-run", 1000


def error_of(weights: Mapping[str, torch.Tensor]) -> float:
    """Stands in for a validation: the true weights are all 1."""
    return float((weights["weight"] - 1).square().mean().sqrt())


def evaluate(is_watching: Event) -> None:
    """Scores versions of the EMA in a process of its own, until the training job ends."""
    with emad.Client() as client:
        views = client.watch(NAME, every=100, only_new=True, until_end=True, timeout=600, score=True)
        is_watching.set()
        for view in views:
            view.score(error=error_of(view.state_dict()), lower=True)


def train(last_step: int) -> None:
    torch.manual_seed(0)
    model = torch.nn.Linear(8, 1)
    opt = torch.optim.SGD(model.parameters(), lr=0.01)
    context = multiprocessing.get_context("spawn")  # a forked child cannot use emad
    is_watching = context.Event()
    evaluator = context.Process(target=evaluate, args=(is_watching,), daemon=True)

    # posthoc= saves the snapshots that tune() needs.
    with emad.torch.ModelEMA(model, decay=0.99, tau=100, optimizer=opt, name=NAME, posthoc=50) as ema:
        if os.path.exists("last.pt"):
            last = torch.load("last.pt")
            model.load_state_dict(last["model"])
            opt.load_state_dict(last["opt"])
            ema.load_state_dict(last["ema"])
            print(f"resuming at step {ema.updates}")
        if ema.updates >= last_step:
            return
        evaluator.start()
        is_watching.wait(timeout=600)  # this training is over sooner than the evaluator has imported PyTorch
        for step in range(ema.updates + 1, last_step + 1):
            torch.manual_seed(step)  # stands in for a data loader that resumes, too
            batch = torch.randn(4, 8)
            opt.zero_grad()
            (model(batch) - batch.sum(1, keepdim=True) - torch.randn(4, 1)).square().mean().backward()
            opt.step()
            ema.update(model)
            if step % 100 == 0:
                torch.save({"model": model.state_dict(), "opt": opt.state_dict(), "ema": ema.state_dict()}, "last.tmp")
                os.replace("last.tmp", "last.pt")
    evaluator.join()


if __name__ == "__main__":
    stop_at = int(sys.argv[1]) if len(sys.argv) > 1 else STEPS
    train(stop_at)
    if stop_at >= STEPS:
        with emad.Client() as client:
            with client.view(NAME, best="error") as best:
                print(f"the best evaluated version has the error {error_of(best.state_dict()):.4f}")
            tuned = client.tune(NAME, error_of, lower=True, output="tuned.safetensors")
        print(f"the tuned EMA has the error {tuned.best.value:.4f}")
