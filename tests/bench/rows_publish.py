"""Averages for inference engines: how small a difference is, how soon it is written, and what a training pays for it."""

from __future__ import annotations

import contextlib
import itertools
import json
import statistics
import subprocess
import tempfile
import threading
import time
from typing import TYPE_CHECKING, Any

import emad
import emad.torch
import torch
from safetensors.torch import save_file
from stand import BUILD, Daemon, Goal, Row, compared, rounds

if TYPE_CHECKING:
    from collections.abc import Mapping
    from typing import Self

GROUP = "publish"
EVERY = 20  # steps from one version to the next, beside a training
WORDS = 12000  # that the model knows


def model_make() -> torch.nn.Module:
    """25 million parameters."""
    blocks = (
        torch.nn.Sequential(
            torch.nn.LayerNorm(512), torch.nn.Linear(512, 2048), torch.nn.GELU(), torch.nn.Linear(2048, 512)
        )
        for _ in range(9)
    )
    return torch.nn.Sequential(torch.nn.Embedding(WORDS, 512), *blocks)


class Publisher:
    """`emactl publish` of a model whose tensors inference engines read as bfloat16."""

    def __init__(self, daemon: Daemon, name: str, tensors: Mapping[str, torch.Tensor], *options: str) -> None:
        self.like = daemon.folder / f"{name}-like"
        self.like.mkdir()
        (self.like / "config.json").write_text("{}")
        save_file(
            {key: value.detach().to(torch.bfloat16) for key, value in tensors.items()}, self.like / "model.safetensors"
        )
        self._command = [str(BUILD / "emactl"), "--socket", daemon.url]
        self._model = name
        command = [
            *self._command,
            "publish",
            name,
            "--like",
            self.like,
            "--to",
            daemon.folder / f"{name}-to",
            "--json",
            *options,
        ]
        self.process = subprocess.Popen(command, stdout=subprocess.PIPE, text=True)

    def hear(self) -> dict[str, Any]:
        """Of the next version."""
        line = self.process.stdout.readline() if self.process.stdout else ""
        if not line:
            raise RuntimeError(f"emactl publish ended with status {self.process.wait()}")
        event: dict[str, Any] = json.loads(line)
        return event

    def export_us(self) -> int:
        """How long an export of the same version takes."""
        with tempfile.TemporaryDirectory(dir=self.like.parent) as folder:
            command = [*self._command, "export", self._model, "--like", self.like, "-o", f"{folder}/export", "--json"]
            return int(json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)["elapsed_us"])

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.communicate()


def differences(daemon: Daemon, round_count: int) -> list[Row]:
    """Of a model that each step changes as an optimizer with that rate does."""
    model = model_make()
    weights = dict(model.state_dict())
    count = sum(tensor.numel() for tensor in weights.values())
    sizes, wholes, written, exported = [], [], [], []
    with (
        daemon.client.trainer("differences", weights, profiles={"ema": "constant:decay=0.99"}) as trainer,
        Publisher(daemon, "differences", weights, "--whole-every", "1000000") as publisher,
    ):
        whole = publisher.hear()["file_bytes"]
        for step in rounds(round_count, 30):
            for tensor in weights.values():
                tensor.add_(torch.randn_like(tensor).clamp_(-1, 1), alpha=1e-6)
            trainer.push(step + 1, weights, wait=True)
            version = publisher.hear()
            sizes.append(version["file_bytes"] / 1e6)
            wholes.append(whole / 1e6)
            written.append(version["elapsed_us"] / 1e3)
            exported.append(publisher.export_us() / 1e3)
    what = f"{count / 1e6:.0f} M parameters as bfloat16, rate 1e-6, each step"
    return [
        compared(
            GROUP,
            f"size of a difference, {what}",
            "MB",
            sizes,
            "complete",
            wholes,
            Goal(most=0.13 / 50, text="0.13 of 50 MB"),
        ),
        compared(GROUP, f"writing it, {what}", "ms", written, "export", exported, Goal(most=1)),
    ]


def beside_training(daemon: Daemon, round_count: int, words: int) -> Row:
    """Training steps that keep all processors busy, while a version is published now and then.

    The publisher works beside the first steps after a version; those that follow until the next one show what steps take alone.
    """
    model = model_make()
    optimizer = torch.optim.AdamW(model.parameters(), lr=1e-6, foreach=True)
    ids = torch.randint(WORDS, (words,))
    published: list[tuple[float, float]] = []  # when the publisher began with a version, and ended
    steps: list[tuple[float, float]] = []

    def hear(publisher: Publisher) -> None:
        with contextlib.suppress(RuntimeError):  # at the end
            while True:
                seconds = publisher.hear()["elapsed_us"] / 1e6
                published.append((time.monotonic() - seconds, time.monotonic()))

    with emad.torch.ModelEMA(model, name="beside", optimizer=optimizer, client=daemon.client) as ema:
        with Publisher(daemon, "beside", model.state_dict(), "--every", str(EVERY)) as publisher:
            hearing = threading.Thread(target=hear, args=(publisher,))
            hearing.start()
            due = time.monotonic() + 150
            # The first version is a complete one, and a round lies between two others. A busy machine may leave some out.
            while hearing.is_alive() and len(published) < (3 if time.monotonic() > due else round_count + 2):
                begun = time.monotonic()
                optimizer.zero_grad()
                model(ids).square().mean().backward()
                optimizer.step()
                ema.update(model)
                steps.append((begun, time.monotonic()))
        hearing.join()
    beside, alone = [], []
    for (begun, ended), (next_begun, _) in itertools.pairwise(published[1:]):
        between = [step for step in steps if begun < step[1] <= next_begun]
        after = [step for step in between if step[0] > ended]
        if after:
            beside.append(1e3 * statistics.mean(end - begin for begin, end in between))
            alone.append(1e3 * statistics.mean(end - begin for begin, end in after))
    return compared(
        GROUP, f"a training step, published every {EVERY}", "ms", beside, "beside nothing", alone, Goal(most=1.03)
    )


def rows(quick: bool) -> list[Row]:
    with Daemon(slots=4) as daemon:
        return [
            *differences(daemon, 1 if quick else 9),
            beside_training(daemon, 2 if quick else 15, 8 if quick else 512),
        ]
