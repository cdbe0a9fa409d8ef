"""One job that trains, validates and saves, and prints its node's peaks of memory in bytes per parameter, as JSON.

    memory_job.py DAEMON_PID CHECKPOINT PARAMETERS DTYPE CLASS WAY [RESUME]

WAY says how the job begins: "new", or with the checkpoint's weights and "state", "module" or nothing else ("name").
With RANK in the environment it is one of DDP's replicas. The model and the loaded checkpoint do not count.
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import re
import sys
import threading
import time
import warnings
from pathlib import Path

import emad.torch
import torch
import torch.distributed as dist

M_MMAP_THRESHOLD = -3


def own_bytes(processes: list[int]) -> int:
    texts = (Path(f"/proc/{process}/status").read_text() for process in processes)
    return sum(1024 * int(re.findall(r"RssAnon:\s+(\d+)", text)[0]) for text in texts)


def shared_bytes(processes: list[int]) -> int:
    """The pages of all segments that these processes have open or, as far as root can see, only mapped."""
    found = {}
    for process in processes:
        for folder in f"/proc/{process}/fd", f"/proc/{process}/map_files":
            for name in os.listdir(folder):
                with contextlib.suppress(OSError):
                    if "memfd:" in os.readlink(f"{folder}/{name}"):
                        segment = os.stat(f"{folder}/{name}")
                        found[segment.st_ino] = segment.st_blocks * 512
    return sum(found.values())


class Meter:
    def __init__(self, daemon: int, ranks: list[int], count: int) -> None:
        self.phase, self.peaks = "start", {}
        self._daemon, self._ranks, self._count, self._before = daemon, ranks, count, own_bytes(ranks)
        self._last, self._lock = (0, 0), threading.Lock()

    def sample(self) -> None:
        """A sample takes time, and may see both old and new memory. So a figure counts if the next one confirms it."""
        with self._lock:
            own = own_bytes(self._ranks) - self._before
            before, self._last = self._last, (own + shared_bytes([self._daemon, *self._ranks]), own)
            for key, byte_count in zip((self.phase, f"{self.phase}, trainer"), map(min, before, self._last)):
                self.peaks[key] = max(self.peaks.get(key, 0), byte_count / self._count)

    def sample_until(self, is_over: threading.Event) -> None:
        while not is_over.wait(0.001):
            self.sample()


def main(daemon: str, path: str, count: str, dtype: str, kind: str, way: str, resume: str | None = None) -> None:
    warnings.simplefilter("ignore", emad.EmadWarning)
    ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 2**17)  # A freed tensor leaves the process.
    ranks, barrier = [os.getpid()], lambda: None
    if "RANK" in os.environ:
        dist.init_process_group("gloo")
        ranks, barrier = [0] * dist.get_world_size(), dist.barrier
        dist.all_gather_object(ranks, os.getpid())
    values = (torch.full((int(count) // 8,), time.time() % 1, dtype=getattr(torch, dtype)) for _ in range(8))
    model = torch.nn.ParameterList(map(torch.nn.Parameter, values))
    for parameter in model.parameters():
        parameter.grad = torch.ones_like(parameter)
        if len(ranks) > 1:
            dist.broadcast(parameter.detach(), 0)
    optimizer = torch.optim.SGD(model.parameters(), 0.125)
    weights, state = (None, None) if way == "new" else torch.load(path, weights_only=False)
    with emad.torch.ModelEMA(torch.nn.Linear(1, 1)) as first:  # This loads code, which is no part of the figures.
        first.state_dict()
    barrier()
    meter, is_over = Meter(int(daemon), ranks, int(count)), threading.Event()
    sampler = threading.Thread(target=meter.sample_until, args=[is_over], daemon=True)
    if ranks[0] == os.getpid():
        sampler.start()
    barrier()
    with getattr(emad.torch, kind)(model, decay=0.9, optimizer=optimizer, name="net", resume=resume) as ema:
        is_diffusers = kind == "EMAModel"
        if way != "new":
            model.load_state_dict(weights)
            optimizer.load_state_dict(optimizer.state_dict())
        if way in ("state", "module"):
            (ema.module if way == "module" else ema).load_state_dict(state)
        for _ in range(3):
            barrier()
            optimizer.step()
            (ema.step if is_diffusers else ema.update)(model)
            ema.flush()
        barrier()
        meter.phase = "validation"
        with contextlib.nullcontext() if is_diffusers else ema.average_parameters(model):
            barrier()
            meter.sample()
            meter.sample()
            barrier()
        is_over.set()
        if ranks[0] == os.getpid():
            sampler.join()
            with emad.Client() as client:
                step = client.show("net")["step"]
            print(json.dumps({**meter.peaks, "step": step}))
            torch.save((model.state_dict(), (ema.module if way == "module" else ema).state_dict()), path)
        barrier()


if __name__ == "__main__":
    main(*sys.argv[1:])
