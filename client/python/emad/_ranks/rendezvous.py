"""Gives access to the default process group's store, and picks the device for collectives.

torchrun keeps that store when it restarts the ranks. So the package uses it only through store(), which puts the launch
into every key. A launch is one start of the job's processes.
"""

from __future__ import annotations

import contextlib
import functools
import itertools
import json
import os
import pathlib
import threading
import time
from collections.abc import Callable
from typing import Any, NamedTuple

import torch

_CLOCK_BOOTTIME = 7  # conda's Python may lack time.CLOCK_BOOTTIME.


class _Process(NamedTuple):
    """What a rank can tell about its launch without waiting for another rank."""

    world: int
    restarts: str
    """torchrun's count of restarts. It may differ within a launch, because each node counts only its own failures."""
    boot: str
    """The id of the host's boot. Processes with the same one have the same clock."""
    started: float
    joined: float

    def precedes(self, later: _Process) -> bool:
        """Returns whether this process surely is of an earlier launch than `later`.

        The clocks of two hosts may differ, so they are compared only if there is another sign of a restart.
        """
        is_comparable = self.boot == later.boot or self.restarts != later.restarts
        return self.world != later.world or (is_comparable and self.joined < later.started)


def store(is_marked: bool = False) -> Any:
    """Returns this launch's part of the key-value store, or None for the MPI backend, which has no store.

    Pass `is_marked` if each key will contain a random mark that the ranks have exchanged in this launch.
    """
    whole = _whole_store()
    if whole is None:
        return None
    return torch.distributed.PrefixStore("emad/marked" if is_marked else f"emad/launch/{_launch()}", whole)


@functools.cache
def _launch() -> int:
    try:
        launches = torch.distributed.PrefixStore("emad/launches", _whole_store())
        return _join(launches, torch.distributed.get_rank(), _this_process())
    except RuntimeError:  # The store has exited with rank 0, which the caller's own request will show.
        return 0


def _join(launches: Any, rank: int, process: _Process) -> int:
    """Returns the number of this launch. No rank waits for another, because any of them may never create an EMA.

    A rank joins the newest launch in the store. It begins the next one if an earlier process of the same rank has
    joined that launch, or if the process that began it is older than this launch.
    """
    mine, newest = json.dumps(process), int(launches.add("newest", 0))

    def is_joined(number: int) -> bool:
        first = _Process(*json.loads(set_default(launches, f"{number}/first", mine)))
        return not first.precedes(process) and set_default(launches, f"{number}/{rank}", mine) == mine.encode()

    number = next(filter(is_joined, itertools.count(newest)))
    if number != newest:
        launches.set("newest", str(number))
    return number


@functools.cache
def _this_process() -> _Process:
    now, boot, started = time.time(), "", 0.0
    with contextlib.suppress(OSError):
        boot = pathlib.Path("/proc/sys/kernel/random/boot_id").read_text()
        ticks = int(pathlib.Path("/proc/self/stat").read_bytes().rpartition(b")")[2].split()[19])  # "starttime"
        started = now - time.clock_gettime(_CLOCK_BOOTTIME) + ticks / os.sysconf("SC_CLK_TCK")
    restarts = os.environ.get("TORCHELASTIC_RESTART_COUNT", "")
    return _Process(torch.distributed.get_world_size(), restarts, boot, started, now)


def _whole_store() -> Any:
    distributed = torch.distributed
    if distributed.get_backend() == distributed.Backend.MPI:
        return None
    world: Any = distributed.group.WORLD
    if not hasattr(world, "get_group_store"):  # PyTorch has no public API for this before 2.9.
        return distributed.distributed_c10d._get_default_store()
    return world.get_group_store()


def set_default(store: Any, key: str, value: str) -> bytes:
    """Sets `key` unless an earlier call on any rank has set it, and returns its value, like dict.setdefault()."""
    return bytes(store.compare_set(key, "", value))


def ask(question: Callable[[Any], int], seconds: float, is_marked: bool = False) -> int | None:
    """Returns `question(store(is_marked))`, or None if there is no store or it does not answer within `seconds`.

    The call runs in a thread, because store calls can block forever when the network is down.
    """
    answers: list[int | None] = [None]

    def run() -> None:
        with contextlib.suppress(Exception):  # There may be no process group, or the store may have exited with rank 0.
            answers.append(question(store(is_marked)))

    asking = threading.Thread(target=run, daemon=True)
    with contextlib.suppress(RuntimeError):  # Threads cannot start during interpreter shutdown.
        asking.start()
        asking.join(seconds)
    return answers[-1]


def device(group: Any) -> str:
    """Returns the device type to use for a group's collectives, preferring the CPU."""
    distributed = torch.distributed
    devices = [pair.partition(":")[0] for pair in distributed.get_backend_config(group).split(",")]
    return "cpu" if "cpu" in devices else devices[0]
