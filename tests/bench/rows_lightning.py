"""
What an EMA adds to a whole step under Lightning, with one core training: emad's callback, and Lightning's own.

Lightning runs the forward and backward pass inside optimizer.step(). As a program, this file measures and prints its
rows; it runs with the interpreter that has the frameworks.
"""

import dataclasses
import json
import logging
import subprocess
import sys
import time
import warnings
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "client" / "python"))

import torch
from rows_steps import SIZES, Training, freed_memory_kept, threads
from stand import Daemon, Goal, Row, compared, rounds

WARM_UP_STEPS, STEPS = 5, 6  # emad copies the first updates at once
GOALS = {"no EMA": Goal(most=1.05), "EMAWeightAveraging": Goal(most=1.0)}


def step_milliseconds(training: Training, callbacks: list) -> float:
    from lightning import pytorch as pl

    begins = []

    class Module(pl.LightningModule):
        def __init__(self):
            super().__init__()
            self.model = training.model

        def on_train_batch_start(self, *_):
            begins.append(time.perf_counter())

        def training_step(self, batch):
            return self.model(batch).square().mean()

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 1e-3)

    trainer = pl.Trainer(
        accelerator="cpu", max_epochs=1, callbacks=callbacks, logger=False, enable_checkpointing=False,
        enable_progress_bar=False, enable_model_summary=False,
    )  # fmt: skip
    batches = [training.given] * (WARM_UP_STEPS + STEPS + 1)
    trainer.fit(Module(), torch.utils.data.DataLoader(batches, batch_size=None))
    return 1e3 * (begins[-1] - begins[WARM_UP_STEPS]) / STEPS


def measure(quick: bool) -> list[Row]:
    from emad.lightning import EMACallback
    from lightning.pytorch.callbacks import EMAWeightAveraging

    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
    warnings.filterwarnings("ignore", module="lightning")
    width, batch = (256, 64) if quick else SIZES[0]
    training, taken = Training(width, batch), {peer: [] for peer in (*GOALS, "emad")}
    with Daemon() as daemon, freed_memory_kept(), threads(1):
        for _ in rounds(1 if quick else 9, 120):
            taken["no EMA"].append(step_milliseconds(training, []))
            taken["EMAWeightAveraging"].append(step_milliseconds(training, [EMAWeightAveraging()]))
            taken["emad"].append(step_milliseconds(training, [EMACallback("steps", tau=2, url=daemon.client.url)]))
            daemon.client.remove("steps")
    count = sum(parameter.numel() for parameter in training.model.parameters())
    title = f"one core training, {count / 1e6:.0f} M parameters, batch of {batch}, with Lightning"
    return [compared("lightning", title, "ms", taken["emad"], peer, taken[peer], goal) for peer, goal in GOALS.items()]


def rows(quick: bool) -> list[Row]:
    command = [ROOT / "build/frameworks/bin/python", __file__, *["--quick"] * quick]
    printed = subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout
    return [Row(**fields) for fields in json.loads(printed)]


if __name__ == "__main__":
    print(json.dumps([dataclasses.asdict(row) for row in measure("--quick" in sys.argv)]))
