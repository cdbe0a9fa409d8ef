"""The daemon's processor time for each kind of request, with a short history and with one that is ten times as long.

A request may cost more only in proportion to its answer, or to the manifest if it writes a checkpoint. The model is
tiny, so that the history is all that counts.
"""

from __future__ import annotations

import copy
import json
import logging
import statistics
import time
from collections.abc import Callable
from pathlib import Path
from typing import NamedTuple

import emad.torch
import torch
from stand import Daemon, Goal, Row, compared

FACTOR = 10
SLACK = 2  # by which a request may grow faster than its answer
METRICS = ("accuracy", "recall", "precision", "f1", "auroc")


class Job:
    """A training whose run is at a daemon of its own."""

    def __init__(self, daemon: Daemon, name: str, posthoc: int | None) -> None:
        self.daemon, self.client, self.name, self.posthoc = daemon, daemon.client, name, posthoc
        self.model, self.best = torch.nn.Linear(8, 8), 0
        self.ema = self._open()
        self.step()
        self.validate()

    def _open(self, **options: str) -> emad.torch.ModelEMA:
        return emad.torch.ModelEMA(
            self.model,
            schedule="constant:decay=0.9",
            name=self.name,
            client=self.client,
            posthoc=self.posthoc,
            **options,
        )

    def step(self) -> None:
        with torch.no_grad():
            self.model.weight.add_(0.01)
        self.ema.update(self.model)
        self.ema.flush()

    def snapshot(self) -> None:
        """Steps until a snapshot is due, and waits for its files."""
        self.step()
        while self.ema.updates % self.posthoc:
            self.step()
        while self.client.show(self.name)["snapshot_pending"]:
            time.sleep(0.005)

    def validate(self, metrics: tuple[str, ...] = METRICS) -> None:
        self.step()
        self.best += 1
        self.ema.score(dict.fromkeys(metrics, self.best), lower=False)

    def checkpoint(self) -> None:
        self.step()
        self.client.checkpoint(self.name)

    def resume(self) -> None:
        """Saves the job, trains on, and resumes from what it saved, as after a preemption."""
        self.validate()
        weights, state = copy.deepcopy((self.model.state_dict(), self.ema.state_dict()))
        self.step()
        self.ema.close()
        self.model.load_state_dict(weights)
        self.ema = self._open()
        self.ema.load_state_dict(state)
        self.step()

    def rerun(self) -> None:
        """Archives the run, and starts a new one."""
        self.ema.close()
        self.ema = self._open(resume="never")
        self.validate()

    def view(self, **options: str) -> None:
        self.client.view(self.name, **options).close()


# By kind of history: its short length, and what adds the n-th entry.
HISTORIES: dict[str, tuple[int, Callable[[Job, int], None]]] = {
    "validations": (8, lambda job, _: job.validate()),
    "kept versions": (2, lambda job, n: job.validate((f"metric{n}",))),
    "resumes": (10, lambda job, _: job.resume()),
    "archived runs": (10, lambda job, _: job.rerun()),
    "snapshots": (30, lambda job, _: job.snapshot()),
}


def manifest(job: Job) -> str:
    """Returns the newest checkpoint's manifest. It lists the run's scores, branches and recent steps, up to limits."""
    checkpoints = Path(job.client.show(job.name)["checkpoint"]["directory"]).glob("[0-9]*")
    return (max(checkpoints) / "manifest.json").read_text()


class Request(NamedTuple):
    count: int
    """How often it is repeated in a round."""
    send: Callable[[Job], object]
    answer: Callable[[Job], object] | None = None
    """What it has to produce, if `send` does not return that."""


# Those that add to the history come last.
REQUESTS = {
    "status": Request(50, lambda job: job.client.status()),
    "list": Request(50, lambda job: job.client.list()),
    "show": Request(20, lambda job: job.client.show(job.name)),
    "scores": Request(20, lambda job: job.client.scores(job.name)),
    "history": Request(5, lambda job: job.client.history(job.name)),
    "view": Request(50, Job.view),
    "view of the best": Request(20, lambda job: job.view(best=METRICS[0]), lambda job: job.client.scores(job.name)),
    "update": Request(10, Job.step),
    "checkpoint": Request(1, Job.checkpoint, manifest),
    "snapshot": Request(1, Job.snapshot),
    "validation": Request(1, Job.validate, manifest),
    "resume": Request(1, Job.resume, manifest),
    "new run": Request(1, Job.rerun, manifest),
}


def cpu_ns(daemon: Daemon) -> int:
    """Reads the process's CPU clock, as clock_getcpuclockid(3) names it. It also counts threads that have ended."""
    return time.clock_gettime_ns((~daemon.pid << 3) | 2)


def cost(job: Job, request: Request) -> tuple[float, int]:
    """Returns the daemon's milliseconds for one request, with all that it does afterwards, and the answer's size."""
    answer = request.answer and request.answer(job)
    before = cpu_ns(job.daemon)
    replies = [request.send(job) for _ in range(request.count)]
    job.daemon.wait_quiet()
    return (cpu_ns(job.daemon) - before) / request.count / 1e6, len(json.dumps(answer or replies[0]))


def rows_of(history: str, jobs: tuple[Job, Job], round_count: int) -> list[Row]:
    length, found = HISTORIES[history][0], []
    for name, request in REQUESTS.items():
        if name == "snapshot" and history != "snapshots":
            continue
        # A new run ends every other history, so only its first time counts there.
        rounds = 1 if name == "new run" and history != "archived runs" else round_count
        short, long = zip(*([cost(job, request) for job in jobs] for _ in range(rounds)))
        growth = max(1, long[-1][1] / short[-1][1])
        before, after = ([milliseconds for milliseconds, _ in costs] for costs in (short, long))
        what, expected = f"after {FACTOR * length} {history}: {name}", [growth * figure for figure in before]
        peer = f"after {length}, times the answer's growth"
        found.append(compared("history", what, "ms", after, peer, expected, Goal(most=SLACK)))
    return found


def rows_of_full_table(round_count: int) -> list[Row]:
    """Returns what a training pays once its table has the most metrics and scores that a daemon keeps."""
    metrics = (*METRICS, *(f"metric{n}" for n in range(32 - len(METRICS))))
    requests = {
        "a validation": (50, Request(1, lambda job: job.validate(metrics))),
        "new_scores()": (2, Request(20, lambda job: len(job.ema.new_scores()))),
        "state_dict()": (2, Request(20, lambda job: len(job.ema.state_dict()))),
    }
    found = []
    with Daemon(keeps=True) as daemon:
        job = Job(daemon, "run", None)
        for _ in range(512 // len(metrics)):
            job.validate(metrics)
        for name, (most, request) in requests.items():
            figure = statistics.median(cost(job, request)[0] for _ in range(round_count))
            what, goal = f"{name} with 32 metrics and 512 scores", f"at most {most} ms"
            found.append(Row("history", what, "ms", figure, goal=goal, reached=figure <= most, rounds=round_count))
        job.ema.close()
    return found


def rows(quick: bool) -> list[Row]:
    logger = logging.getLogger("emad")
    level = logger.level
    logger.setLevel(logging.ERROR)  # Each resume and each new run would log a line.
    try:
        return all_rows(quick)
    finally:
        logger.setLevel(level)


def all_rows(quick: bool) -> list[Row]:
    found = rows_of_full_table(1 if quick else 9)
    for history, (length, add) in HISTORIES.items():
        with Daemon(keeps=True) as short, Daemon(keeps=True) as long:
            short.quiet_seconds = long.quiet_seconds = 0.03
            posthoc = 10 if history == "snapshots" else None
            jobs = Job(short, "run-a", posthoc), Job(long, "run-b", posthoc)
            for job, count in zip(jobs, (1, 2) if quick else (length, FACTOR * length)):
                for n in range(count):
                    add(job, n)
            found += rows_of(history, jobs, 1 if quick else 3)
            for job in jobs:
                job.ema.close()
    return found
