"""What the daemon makes of idle CPUs while a trainer waits for it, and what that costs a busy neighbor.

The peer is a daemon with a fixed workers=, as many as the default has while nobody waits. The default takes all of up
to four CPUs anyway, so such a host measures bench_one_worker.c in its place.
"""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path

from stand import BUILD, Daemon, Goal, Pushed, Row, compared, tensors

PROFILE_COUNT = 4  # With one, the trainer's own copy would keep a CPU busy, which a GPU's does not.


@contextlib.contextmanager
def loaders(count: int) -> Iterator[Callable[[], float]]:
    """Keeps so many processes busy, and yields a function that returns the CPU seconds that they have had."""
    busy = [subprocess.Popen([sys.executable, "-S", "-c", "while True: pass"]) for _ in range(count)]

    def seconds() -> float:
        stats = (Path(f"/proc/{one.pid}/stat").read_text().rpartition(")")[2].split() for one in busy)
        return sum(int(fields[11]) + int(fields[12]) for fields in stats) / os.sysconf("SC_CLK_TCK")

    try:
        yield seconds
    finally:
        for one in busy:
            one.kill()
            one.wait()


def rates(pushed: Pushed, parameters: int, loaded: Callable[[], float], seconds: float) -> tuple[float, float]:
    """Pushes for so long, and returns the G parameters a second of the averaging, and the CPUs that the loaders had."""

    def averaging() -> list[float]:
        end, times = time.monotonic() + seconds, []
        while not times or time.monotonic() < end:
            times.append(pushed.push()[0])
        return times

    averaging()  # The daemon finds out how many CPUs are idle.
    began, before = time.monotonic(), loaded()
    times = averaging()
    return PROFILE_COUNT * parameters * len(times) / sum(times) / 1e9, (loaded() - before) / (time.monotonic() - began)


def rows(quick: bool) -> list[Row]:
    parameters, seconds, round_count = (1 << 20, 0.05, 1) if quick else (1 << 25, 0.6, 7)
    weights, cpu_count, found = tensors(parameters, 100), len(os.sched_getaffinity(0)), []
    program = BUILD / "tests/bench/bench_one_worker" if cpu_count <= 4 else None
    with (
        Daemon(program=program) as default,
        Daemon(workers=(fixed_count := default.client.status()["workers"])) as fixed,
    ):
        pair = [Pushed(daemon, "net", weights, PROFILE_COUNT) for daemon in (default, fixed)]
        peer = f"workers={fixed_count}"
        for count in 0, cpu_count // 2, cpu_count:
            with loaders(count) as loaded:
                taken = [[rates(pushed, parameters, loaded, seconds) for pushed in pair] for _ in range(round_count)]
            (ours, our_loaders), (theirs, their_loaders) = (zip(*side) for side in zip(*taken))
            what = f"averaging beside {count} busy processes"
            goal = Goal(least=0.95 if count else 1.3)
            found.append(compared("workers", what, "G parameters/s", ours, peer, theirs, goal))
            if count:
                what = f"those {count} processes meanwhile"
                found.append(compared("workers", what, "CPUs", our_loaders, peer, their_loaders, Goal(least=0.95)))
        for pushed in pair:
            pushed.close()
    return found
