"""Trains a small network on handwritten digits while a second process evaluates its EMA. Halfway, the trainer is killed with SIGKILL
and resumes from its checkpoint; the evaluator, the scores and the best version carry on.

Starts a daemon of its own in a private directory, and stops it at the end. Writes accuracy.png, and the last and the best version as
safetensors files. Needs torch, scikit-learn and matplotlib.
"""

from __future__ import annotations

import argparse
import contextlib
import json
import os
import queue
import statistics
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Iterator
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "client" / "python"))

import emad
from network import BATCH, digits

MODEL = "demo/digits"
READY_SECONDS = 240  # only a daemon that hangs takes as long: one that cannot start exits


@contextlib.contextmanager
def daemon_running(directory: Path) -> Iterator[str]:
    """Runs a daemon in a directory, and yields its address."""
    program = os.environ.get("EMAD_DAEMON", str(ROOT / "build" / os.environ.get("BUILD", "release") / "emad"))
    url = f"ipc://{directory}/emad.sock"
    with open(directory / "log", "wb") as log:
        command = [program, "--runtime-dir", str(directory), "--state-dir", str(directory)]
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    try:
        deadline = time.monotonic() + READY_SECONDS
        while not answers(url):
            if process.poll() is not None or time.monotonic() > deadline:
                sys.exit(f"the daemon did not become ready: {(directory / 'log').read_text()}")
            time.sleep(0.1)
        yield url
    finally:
        process.terminate()
        process.wait()


def answers(url: str) -> bool:
    try:
        with emad.Client(url, timeout=1) as client:
            client.ping()
    except emad.Error:
        return False
    return True


class Scripts:
    """The trainer and the evaluator as processes, and what they print as one queue."""

    def __init__(self, url: str) -> None:
        self.events: queue.Queue[dict[str, Any]] = queue.Queue()
        self._environment = {**os.environ, "EMAD_SOCKET": url}
        self._processes: list[subprocess.Popen[str]] = []

    def start(self, script: str, *arguments: object) -> subprocess.Popen[str]:
        command = [sys.executable, str(Path(__file__).with_name(script)), MODEL, *map(str, arguments)]
        process = subprocess.Popen(command, env=self._environment, stdout=subprocess.PIPE, text=True)
        self._processes.append(process)
        threading.Thread(target=self._forward, args=(script, process), daemon=True).start()
        return process

    def _forward(self, script: str, process: subprocess.Popen[str]) -> None:
        for line in process.stdout or ():
            self.events.put(json.loads(line))
        self.events.put({"exited": process, "script": script, "status": process.wait()})

    def close(self) -> None:
        for process in self._processes:
            process.kill()
            process.wait()


@dataclass
class Results:
    accuracy: dict[str, dict[int, float]] = field(default_factory=lambda: {"ema": {}, "raw": {}})  # by profile and step
    killed_at: int = 0
    difference: float = 0  # between emad's final EMA and the one in the trainer's process


def run(scripts: Scripts, epochs: int, epoch_steps: int, checkpoint: Path) -> Results:
    """Starts the evaluator and the trainer, kills the trainer once, and returns when both have finished."""
    results, trainer, killed, finished = Results(), None, None, 0
    kill_step = epochs // 2 * epoch_steps + epoch_steps // 2
    scripts.start("evaluator.py", epoch_steps, epochs * epoch_steps)
    while finished < 2:
        event = scripts.events.get()
        if "ready" in event or ("exited" in event and event["exited"] is killed):
            trainer = scripts.start("training.py", epochs, checkpoint)
        elif "exited" in event:
            if event["status"]:
                sys.exit(f"{event['script']} exited with status {event['status']}")
            finished += 1
        elif trainer and not killed and event.get("trained", 0) >= kill_step:
            trainer.kill()
            killed, results.killed_at = trainer, event["trained"]
            print(f"killed the trainer at step {results.killed_at}; starting it again", flush=True)
        elif "resumed" in event:
            print(f"the trainer resumed from its checkpoint of step {event['resumed']}", flush=True)
        elif "difference" in event:
            results.difference = event["difference"]
        elif "evaluated" in event:
            step = event["evaluated"]
            results.accuracy[event["profile"]][step] = event["accuracy"]
            if event["profile"] == "raw":  # the second of the two
                ema = results.accuracy["ema"][step]
                print(
                    f"epoch {step // epoch_steps:2}, step {step:4}: EMA {ema:6.2%}, raw {event['accuracy']:6.2%}",
                    flush=True,
                )
    return results


def plot(results: Results, best: dict[str, Any], epoch_steps: int, path: Path) -> None:
    import numpy as np
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7.5, 3), layout="constrained")
    axes = figure.subplots()
    for profile, color, label in (("raw", "tab:gray", "raw weights"), ("ema", "tab:blue", "EMA")):
        points = sorted(results.accuracy[profile].items())
        axes.plot(
            [step / epoch_steps for step, _ in points],
            [100 * value for _, value in points],
            "o-",
            color=color,
            label=label,
        )
    axes.axvline(results.killed_at / epoch_steps, color="tab:red", linestyle="--", label="trainer killed,\nand resumed")
    axes.plot(
        best["step"] / epoch_steps,
        100 * best["value"],
        "*",
        color="tab:orange",
        markeredgecolor="black",
        markersize=16,
        label=f"best, kept on\ndisk: {best['value']:.1%}",
    )
    axes.set(xlabel="epoch", ylabel="test accuracy, %", title="Evaluated by a second process while training runs")
    # On a linear axis the low values of the first epochs would take most of the height.
    axes.set_yscale("function", functions=(lambda value: -np.log(101 - value), lambda height: 101 - np.exp(-height)))
    axes.set_yticks([0, 50, 80, 90, 95, 98, 99, 100])
    axes.set_ylim(0, 100)
    axes.grid(alpha=0.3)
    axes.legend(loc="center left", bbox_to_anchor=(1, 0.5), frameon=False)
    figure.savefig(path, dpi=100, pil_kwargs={"optimize": True})


def second_half(by_step: dict[int, float]) -> list[float]:
    return [value for step, value in by_step.items() if 2 * step > max(by_step)]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--epochs", type=int, default=30)
    parser.add_argument("--output", type=Path, default=ROOT / "build" / "demo", help="directory for the results")
    arguments = parser.parse_args()
    if arguments.epochs < 2:
        parser.error("--epochs must be at least 2, so that there is a checkpoint to resume from")
    output = arguments.output
    output.mkdir(parents=True, exist_ok=True)
    (_, labels), _ = digits()
    epoch_steps = -(-len(labels) // BATCH)
    print(f"Training with {sys.executable} for about a minute. A second process reports the test accuracy:", flush=True)
    parent = "/tmp" if len(tempfile.gettempdir()) > 70 else None  # a batch job's TMPDIR may be too long for sockets
    temporary = tempfile.TemporaryDirectory(prefix="emad-demo-", dir=parent)
    with temporary as directory, daemon_running(Path(directory)) as url:
        with contextlib.closing(Scripts(url)) as scripts:
            results = run(scripts, arguments.epochs, epoch_steps, Path(directory, "last.pt"))
        with emad.Client(url) as client:
            best = client.scores(MODEL)["accuracy"]["best"]
            client.export(best["model"], best["profile"], output / "best.safetensors")
            client.export(MODEL, "ema", output / "ema.safetensors")
    plot(results, best, epoch_steps, output / "accuracy.png")
    ema, raw = (statistics.mean(second_half(results.accuracy[profile])) for profile in ("ema", "raw"))
    print(f"Mean accuracy in the second half: EMA {ema:.2%}, raw weights {raw:.2%}.")
    print(f"The best version is {best['profile']} at step {best['step']}, with {best['value']:.2%}.")
    print(
        f"emad's final EMA differs by {results.difference:g} from an in-process EMA that was checkpointed and "
        "resumed, too."
    )
    print("With that one, evaluating would have paused the training or needed checkpoint files.")
    print(f"Wrote {output / 'accuracy.png'}, and beside it ema.safetensors and best.safetensors.")


if __name__ == "__main__":
    try:
        main()
    except KeyboardInterrupt:
        sys.exit(130)
