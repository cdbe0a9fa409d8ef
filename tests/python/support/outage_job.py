"""A small job whose per-user daemon is killed, stopped and paused at seeded random moments.

    outage_job.py LOOP SEED COUNT PAUSE_SECONDS

It prints a digest of every EMA that it reads. With a COUNT of 0 it is undisturbed.
"""

from __future__ import annotations

import hashlib
import json
import os
import random
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Mapping
from pathlib import Path
from typing import Any

STEPS, READ_EVERY = 60, 15
EMACTL = Path(os.environ["EMAD_LIBRARY"]).with_name("emactl")


class Disturber:
    """Disturbs the daemon in a thread, shortly after some steps. The kinds take turns."""

    def __init__(self, seed: int, count: int, pause: float, environment: Mapping[str, str] = os.environ) -> None:
        draw = random.Random(seed)
        kinds = draw.sample([self._kill, self._stop, self._pause, self._kill], 4)
        steps = draw.sample(range(1, STEPS + 1), count)
        self._due = {step: (kinds[index % 4], draw.random() / 200) for index, step in enumerate(steps)}
        self._seconds, self._environment = pause, environment
        self._thread: threading.Thread | None = None

    def on_step(self, step: int) -> None:
        if step in self._due:
            self.join()
            kind, delay = self._due[step]
            self._thread = threading.Timer(delay, kind, [self._daemon()])
            self._thread.start()

    def join(self) -> None:
        if self._thread is not None:
            self._thread.join()

    def _daemon(self) -> int:
        """Returns the daemon's process. After a stop, emactl starts the next one unless the job has."""
        while True:
            command = [EMACTL, "--json", "status"]
            asked = subprocess.run(command, env=self._environment, capture_output=True, check=False)
            if asked.returncode == 0:
                return int(json.loads(asked.stdout)["pid"])
            time.sleep(0.01)

    def _kill(self, pid: int) -> None:
        os.kill(pid, signal.SIGKILL)

    def _stop(self, _pid: int) -> None:
        subprocess.run([EMACTL, "--quiet", "stop"], env=self._environment, check=True)

    def _pause(self, pid: int) -> None:
        os.kill(pid, signal.SIGSTOP)
        time.sleep(self._seconds)
        os.kill(pid, signal.SIGCONT)


def show(tensors: Mapping[str, Any]) -> None:
    digest = hashlib.sha256()
    for name, tensor in sorted(tensors.items()):
        digest.update(name.encode() + repr(getattr(tensor, "to_local", lambda own=tensor: own)().tolist()).encode())
    print("ema", digest.hexdigest(), flush=True)


def play_arrays(on_step: Any) -> None:
    import emad
    import numpy as np

    draw = np.random.default_rng(0)
    with emad.Client() as client, client.trainer("net", {"w": np.zeros(64, "f4")}, resume="never") as trainer:
        for step in range(1, STEPS + 1):
            on_step(step)
            (trainer.push if step % 3 else trainer.push_begin)(step, {"w": draw.random(64, "f4")})
            if step % READ_EVERY == 0:
                trainer.flush()
                with client.view("net") as view:
                    show({"w": view["w"]})


def play_torch(loop: str, on_step: Any) -> None:
    import emad.torch
    import torch

    torch.manual_seed(0)
    model = layers = torch.nn.Sequential(torch.nn.Linear(8, 8), torch.nn.Tanh(), torch.nn.Linear(8, 4))
    if loop != "plain":
        torch.distributed.init_process_group("gloo")
    if loop == "replicas":
        model = torch.nn.parallel.DistributedDataParallel(layers)
    elif loop == "shards":
        from torch.distributed.fsdp import fully_shard

        fully_shard(model)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with emad.torch.ModelEMA(model, optimizer=optimizer, schedule="constant:decay=0.99", name="net") as ema:
        for step in range(1, STEPS + 1):
            optimizer.zero_grad()
            (model(torch.randn(4, 8)) - 1).square().mean().backward()
            optimizer.step()
            on_step(step)
            ema.update(model)
            if step % READ_EVERY == 0:
                show(ema.state_dict()["ema"])
        if loop != "plain":
            torch.distributed.barrier()


def play_callback(loop: str, on_step: Any) -> None:
    import emad.lightning
    import emad.transformers
    import lightning
    import torch
    import transformers

    class Net(lightning.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.layer, self.steps = torch.nn.Linear(8, 1), 0

        def forward(self, labels: Any) -> dict[str, Any]:
            self.steps += 1
            on_step(self.steps)
            return {"loss": (self.layer(labels) - 1).square().mean()}

        def training_step(self, batch: Any) -> Any:
            return self(**batch)

        def configure_optimizers(self) -> Any:
            return torch.optim.SGD(self.parameters(), 0.05)

    torch.manual_seed(0)
    model, data = Net(), [{"labels": torch.randn(8)} for _ in range(STEPS)]
    options = {"name": "net", "schedule": "constant:decay=0.99"}
    if loop == "lightning":
        callback = emad.lightning.EMACallback(**options)
        quiet = {"logger": False, "enable_progress_bar": False, "enable_checkpointing": False}
        lightning.Trainer(max_epochs=1, callbacks=[callback], **quiet).fit(model, torch.utils.data.DataLoader(data))
    else:
        arguments = transformers.TrainingArguments(
            os.environ["HOME"], max_steps=STEPS, per_device_train_batch_size=1, learning_rate=0.05, use_cpu=True,
            save_strategy="no", report_to=[], disable_tqdm=True,
        )  # fmt: skip
        trainer = transformers.Trainer(model, arguments, train_dataset=data)
        trainer.add_callback(emad.transformers.EMACallback(trainer, **options))
        trainer.train()
    show(model.state_dict())  # Both callbacks end with the EMA in the model.


def main(loop: str, seed: str, count: str, pause: str) -> None:
    is_first = os.environ.get("RANK", "0") == "0"
    disturber = Disturber(int(seed), int(count) * is_first, float(pause))
    on_step = disturber.on_step
    if loop == "arrays":
        play_arrays(on_step)
    elif loop in ("lightning", "trainer"):
        play_callback(loop, on_step)
    else:
        play_torch(loop, on_step)
    disturber.join()


if __name__ == "__main__":
    main(*sys.argv[1:])
