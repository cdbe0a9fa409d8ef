"""What is left to others when one user of a shared host takes all that the limits let him have."""

import contextlib
import os
import statistics
import subprocess
import sys
import time
import warnings
from collections.abc import Iterator
from pathlib import Path

import emad
import torch
from stand import ROOT, Daemon, Row, compared, rounds

sys.path += [str(ROOT / "tests" / "python"), str(ROOT / "tests" / "python" / "support")]

from users import as_user

USER_COUNT = 63  # besides the greedy one
GREEDY = 2002
FIRST = 3000
PARAMETERS = 100_000
# Readers may hold updates back for lease-min, whoever they are: 30 s by default.
LIMITS = "connections-max=1024\nlease-min=100ms\nmodels-max-per-user=8\n"
# keepalive: what he has leased in one round is free again in the next.
MORE = "\n[access]\nsocket-mode=0666\n[network]\nkeepalive=1s\n"


class Trainings:
    """A model for each user, pushed in turn."""

    def __init__(self, daemon: Daemon):
        self._step = 0
        self._tensors = {"w": torch.ones(PARAMETERS)}
        self._trainers = {}
        for uid in range(FIRST, FIRST + USER_COUNT):
            with as_user(uid):
                client = emad.Client(daemon.url, timeout=600)
                self._trainers[uid] = client.trainer(f"user{uid}", self._tensors, profiles=["ema=constant:decay=0.999"])

    def push(self) -> list[float]:
        """Milliseconds until each one's snapshot was applied."""
        times = []
        self._step += 1
        for uid, trainer in self._trainers.items():
            with as_user(uid):
                begun = time.perf_counter()
                outcome = trainer.push(self._step, self._tensors, wait=True, timeout=600).outcome
                times.append(1e3 * (time.perf_counter() - begun))
            if outcome != "applied":
                raise RuntimeError(f"step {self._step} of uid {uid} is {outcome}")
        return times


@contextlib.contextmanager
def greedy(daemon: Daemon) -> Iterator[None]:
    program = Path(ROOT, "tests", "python", "support", "greedy.py")
    with subprocess.Popen([sys.executable, program, daemon.folder, str(GREEDY)], stdout=subprocess.PIPE) as process:
        try:
            if process.stdout is None or process.stdout.readline() != b"full\n":
                raise RuntimeError("the greedy user has not come so far")
            yield
        finally:
            process.kill()


def rows(quick: bool) -> list[Row]:
    if os.geteuid() != 0:
        warnings.warn("the rows of a shared host are left out: it takes root to be several users", stacklevel=1)
        return []
    alone, beside = [], []
    with Daemon(limits=LIMITS, more=MORE) as daemon:
        daemon.folder.chmod(0o755)
        trainings = Trainings(daemon)
        trainings.push()
        for _ in rounds(3 if quick else 9, 60):
            daemon.wait_quiet()
            alone.append(trainings.push())
            with greedy(daemon):
                beside.append(trainings.push())
    name = f"push until applied, {USER_COUNT} users beside a greedy one"
    found = [
        compared("shared", f"{name}, {what}", "ms", [figure(times) for times in beside], "without it",
                 [figure(times) for times in alone])
        for what, figure in (("median", statistics.median), ("worst", max))
    ]  # fmt: skip
    found[
        -1
    ].note = "the greedy user also reads all EMAs, and a reader may hold an update back for lease-min, 100 ms here"
    return found
