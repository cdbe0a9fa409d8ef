"""
A whole run under Lightning, from the start of the script to its exit, with emad's callback and with Lightning's own.

The run has 30 validations of 20 metrics, saves a checkpoint after each, and is resumed halfway by a second process. One
core trains. emad starts its own daemon, whose disk is limited by checkpoint-bandwidth. As a program, this file is one
of the two processes; it runs with the interpreter that has the frameworks.
"""

from __future__ import annotations

import collections
import contextlib
import itertools
import json
import logging
import os
import random
import re
import subprocess
import sys
import tempfile
import time
import warnings
from collections.abc import Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "client" / "python"))

import torch
from rows_steps import SIZES, Training, freed_memory_kept
from stand import BUILD, Goal, Row, compared

GROUP, PEER = "run", "EMAWeightAveraging"
VALIDATIONS, METRICS, STEPS, BANDWIDTH = 30, 20, 8, "200M"
TRAINING, VALIDATING = "training steps", "validation steps"
PHASES = ("start", "resume", "before validations", "after validations", "saving checkpoints", "exit")
GOALS = {"before validations": Goal(1.0)}


def train(kind: str, directory: Path, epochs: int, quick: bool) -> None:
    """Prints the moment at which each phase begins."""
    from lightning import pytorch as pl

    def begin(phase: str) -> None:
        print(json.dumps([phase, time.monotonic()]), flush=True)

    class Module(pl.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.model = training.model

        def on_train_batch_start(self, *_: object) -> None:
            begin(TRAINING)

        def training_step(self, batch: torch.Tensor) -> torch.Tensor:
            return self.model(batch).square().mean()

        def on_validation_model_zero_grad(self) -> None:
            begin("before validations")

        def validation_step(self, batch: torch.Tensor) -> None:
            begin(VALIDATING)
            self.model(batch)
            # Like the IoU of each class, they rise with noise, so that most validations are the best of some metric.
            draw, level = random.Random(self.current_epoch), 1 - 1 / (self.current_epoch + 2)
            self.log_dict({f"val_iou_{k}": level + draw.gauss(0, 0.03) for k in range(METRICS)}, batch_size=1)
            begin("after validations")

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.SGD(self.parameters(), 1e-3)

    @contextlib.contextmanager
    def saving() -> Iterator[None]:
        begin("saving checkpoints")
        yield
        begin("exit" if trainer.current_epoch >= epochs - 1 else "after validations")

    class Trainer(pl.Trainer):
        save_checkpoint = saving()(pl.Trainer.save_checkpoint)

    class Files(pl.plugins.TorchCheckpointIO):
        # ModelCheckpoint deletes the previous checkpoint after save_checkpoint() has returned.
        remove_checkpoint = saving()(pl.plugins.TorchCheckpointIO.remove_checkpoint)

    logging.getLogger("lightning.pytorch").setLevel(logging.ERROR)
    warnings.simplefilter("ignore")
    torch.set_num_threads(1)
    training = Training(*((64, 8) if quick else SIZES[0]))
    if kind == PEER:
        callback = pl.callbacks.EMAWeightAveraging()
    else:
        from emad.lightning import EMACallback

        callback = EMACallback("net", tau=2)
    trainer = Trainer(
        accelerator="cpu", max_epochs=epochs, default_root_dir=directory, num_sanity_val_steps=0,
        callbacks=[callback, pl.callbacks.ModelCheckpoint(directory / "checkpoints")],
        enable_progress_bar=False, enable_model_summary=False, plugins=[Files()],
    )  # fmt: skip
    data = (torch.utils.data.DataLoader([training.given] * count, batch_size=None) for count in (STEPS, 1))
    with freed_memory_kept():
        trainer.fit(Module(), *data, ckpt_path=next(directory.glob("checkpoints/*.ckpt"), None))


def memory_bytes(home: str) -> int:
    """The anonymous memory of the script and its daemon, and the shared memory that the daemon has allocated."""
    sizes = {}
    for process in Path("/proc").glob("[0-9]*"):
        with contextlib.suppress(OSError, TypeError):  # The process has ended.
            if home.encode() in (process / "cmdline").read_bytes():
                sizes[process] = 1024 * int(re.search(r"RssAnon:\s+(\d+)", (process / "status").read_text())[1])
                segments = (one.stat() for one in (process / "fd").iterdir() if "memfd:" in os.readlink(one))
                sizes.update((one.st_ino, 512 * one.st_blocks) for one in segments)
    return sum(sizes.values())


def disk_bytes(home: str) -> int:
    return sum(path.stat().st_size for path in Path(home).rglob("*") if path.is_file())


def whole_run(kind: str, quick: bool) -> dict[str, float]:
    """Returns the seconds of each phase and of the whole, the peak of memory, and what is left on disk."""
    figures = collections.Counter()
    inherited = {key: value for key, value in os.environ.items() if not re.match("XDG_|EMAD_S", key)}
    with tempfile.TemporaryDirectory(prefix="emad-bench-") as home:
        environment = {"EMAD_DAEMON": str(BUILD / "emad"), **inherited, "HOME": home}
        Path(home, ".config/emad").mkdir(parents=True)
        Path(home, ".config/emad/emad.conf").write_text(f"[checkpoint]\ncheckpoint-bandwidth={BANDWIDTH}\n")
        count = 4 if quick else VALIDATIONS
        for first, epochs in ("start", count // 2), ("resume", count):
            command = [ROOT / "build/frameworks/bin/python", __file__, kind, home, str(epochs), *["--quick"] * quick]
            marks = [(first, time.monotonic())]
            with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE) as job:
                while job.poll() is None:
                    figures["memory"] = max(figures["memory"], memory_bytes(home))
                    with contextlib.suppress(subprocess.TimeoutExpired):
                        job.wait(0.1)
                marks += [*map(json.loads, job.stdout), ("", time.monotonic())]
            if job.returncode:
                raise subprocess.CalledProcessError(job.returncode, command)
            for (phase, begun), (_, ended) in itertools.pairwise(marks):
                figures.update({phase: ended - begun, "whole": ended - begun})
            subprocess.run([BUILD / "emactl", "-q", "stop"], env=environment, check=True)
        figures["disk"] = disk_bytes(home)
    return figures


def rows(quick: bool) -> list[Row]:
    runs = [[whole_run(kind, quick) for kind in ("emad", PEER)] for _ in range(1 if quick else 3)]

    def row(title: str, key: str, unit: str = "s", goal: Goal | None = None) -> Row:
        ours, theirs = ([run[key] / (1 if unit == "s" else 1e6) for run in side] for side in zip(*runs))
        return compared(GROUP, title, unit, ours, PEER, theirs, goal)

    return [
        row(f"one core training, {VALIDATIONS} validations of {METRICS} metrics, one resume", "whole", goal=Goal(1.0)),
        *(row(f"of which {phase}", phase, goal=GOALS.get(phase)) for phase in (TRAINING, VALIDATING, *PHASES)),
        row("peak of host memory", "memory", "MB"),
        row("left on disk, with Lightning's checkpoint", "disk", "MB"),
    ]


if __name__ == "__main__":
    train(sys.argv[1], Path(sys.argv[2]), int(sys.argv[3]), "--quick" in sys.argv)
