"""
Host memory for each parameter: what the daemon has allocated for the model, and what the trainer has beyond the model itself.

Each figure is the peak of its phase. The trainer's part is sampled by a thread, as the growth of the process's anonymous memory.
"""

import contextlib
import ctypes
import json
import os
import re
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator
from pathlib import Path

import emad.torch
import torch
from stand import ROOT, Daemon, Goal, Row

GROUP = "host"
SLACK = 1.03  # for headers, and for Python's own objects


def anonymous_bytes() -> int:
    return 1024 * int(re.search(r"RssAnon:\s+(\d+)", Path("/proc/self/status").read_text())[1])


def shared_bytes(daemon: Daemon) -> int:
    """The pages that its segments have, whoever has mapped them."""
    found = {}
    for descriptor in Path(f"/proc/{daemon.pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            if descriptor.readlink().name.startswith("memfd:"):
                facts = descriptor.stat()
                found[facts.st_ino] = facts.st_blocks * 512
    return sum(found.values())


def peak_of(used: Callable[[], int], phase: Callable[[], object]) -> int:
    ctypes.CDLL(None).malloc_trim(0)  # what an earlier phase has freed does not count
    samples, is_over = [], threading.Event()

    def sample() -> None:
        while not is_over.wait(0.002):
            samples.append(used())

    thread = threading.Thread(target=sample)
    thread.start()
    try:
        kept = phase()
        samples.append(used())
    finally:
        is_over.set()
        thread.join()
    del kept
    return max(samples)


def phases(daemon: Daemon, model: torch.nn.Module, folder: str) -> Iterator[tuple[str, float, bool, bool]]:
    """For each phase its name, its bytes, whether a version is held in it, and whether the user has asked for a copy."""
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with emad.torch.ModelEMA(
        torch.nn.Linear(1, 1), client=daemon.client
    ) as first:  # loads code that is no part of the figures
        first.state_dict()
    ctypes.CDLL(None).malloc_trim(0)
    before = anonymous_bytes() + shared_bytes(daemon)

    def used() -> int:
        return anonymous_bytes() + shared_bytes(daemon) - before

    def train() -> None:
        for _ in range(4):
            optimizer.step()
            ema.update(model)
            ema.flush(60)  # as after a step that is longer than the copy and the averaging

    def validate() -> None:
        with ema.average_parameters(model):
            threading.Event().wait(0.02)

    def read() -> None:
        with daemon.client.view(ema.name):
            train()

    with emad.torch.ModelEMA(model, optimizer=optimizer, client=daemon.client) as ema:
        yield "training", peak_of(used, train), False, False
        yield "validation", peak_of(used, validate), False, False
        yield "saving", peak_of(used, lambda: ema.save(f"{folder}/ema.safetensors")), False, False
        yield "training while a reader holds a version", peak_of(used, read), True, False
        for name, copy in (("a state_dict()", ema.state_dict), ("ema.ema", lambda: ema.ema.state_dict())):
            ctypes.CDLL(None).malloc_trim(0)
            resting = used()
            yield f"more for {name}", peak_of(used, copy) - resting, False, True


def rows_of(dtype: torch.dtype, count: int, device: str = "cpu") -> list[Row]:
    model = torch.nn.ParameterList(torch.nn.Parameter(torch.ones(count // 8, dtype=dtype).to(device)) for _ in range(8))
    found = []
    with Daemon() as daemon, tempfile.TemporaryDirectory() as folder:
        for name, byte_count, is_held, is_asked in phases(daemon, model, folder):
            row = Row(GROUP, f"{str(dtype).removeprefix('torch.')}, {name}", "bytes/parameter", byte_count / count)
            if not is_asked:
                most = (12 if is_held else 8) + model[0].element_size()  # versions in float32, and one stage
                goal = Goal(most=most * SLACK, text=str(most))
                row.goal, row.reached = str(goal), goal.reached(row.value)
            found.append(row)
    return found


def job(daemon: Daemon, world: int, *arguments: object) -> dict[str, float]:
    """Runs memory_job.py with a daemon that has just started, and has stored runs on disk only."""
    daemon.process.terminate()
    daemon.process.wait()
    daemon.come_back()
    launcher = ["-m", "torch.distributed.run", "--standalone", f"--nproc-per-node={world}"] if world > 1 else []
    program = Path(__file__).with_name("memory_job.py"), daemon.pid, daemon.folder / "last.pt", *arguments
    environment = {**os.environ, "PYTHONPATH": str(ROOT / "client/python"), "EMAD_SOCKET": daemon.url}
    done = subprocess.run(
        [sys.executable, *launcher, *map(str, program)], env=environment, capture_output=True, text=True, check=True
    )
    return json.loads(done.stdout)


def later_rows(dtype: torch.dtype, count: int) -> list[Row]:
    """Jobs that find a stored run, each in processes of its own."""
    name, found = str(dtype).removeprefix("torch."), []
    most = 12 + dtype.itemsize
    with Daemon(keeps=True) as daemon:
        job(daemon, 1, count, name, "ModelEMA", "new")
        rerun, resume, ranks = (
            job(daemon, world, count, name, "ModelEMA", way) for world, way in ((1, "new"), (1, "state"), (4, "state"))
        )
    for text, figure, limit in (
        ("a rerun", rerun["start"], most),
        ("a resume", resume["start"], 16),
        ("a resume of four DDP ranks", ranks["start"], 16),
        ("validation on four DDP ranks", ranks["validation"], most + 3 * dtype.itemsize),
    ):
        goal = Goal(most=limit * SLACK, text=str(limit))
        found.append(
            Row(GROUP, f"{name}, {text}", "bytes/parameter", figure, goal=str(goal), reached=goal.reached(figure))
        )
    return found


def rows(quick: bool) -> list[Row]:
    dtypes, count = (torch.float32, torch.bfloat16), 1 << (22 if quick else 26)
    return [row for dtype in dtypes for row in (*rows_of(dtype, count), *later_rows(dtype, count))]
