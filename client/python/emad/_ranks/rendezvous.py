"""Gives access to the default process group's store, and picks the device for collectives."""

from __future__ import annotations

import contextlib
import threading
from collections.abc import Callable
from typing import Any

import torch

# Before PyTorch 2.4, Store.compare_set() creates its result without holding the GIL, which crashes Python 3.12.
_HAS_SAFE_COMPARE_SET = tuple(map(int, torch.__version__.split(".")[:2])) >= (2, 4)


def store() -> Any:
    """Returns the default process group's key-value store, or None for the MPI backend, which has none."""
    distributed = torch.distributed
    if distributed.get_backend() == distributed.Backend.MPI:
        return None
    world: Any = distributed.group.WORLD
    if not hasattr(world, "get_group_store"):  # PyTorch has no public API for this before 2.9.
        return distributed.distributed_c10d._get_default_store()
    return world.get_group_store()


def set_default(store: Any, key: str, value: str) -> bytes:
    """Sets `key` unless an earlier call on any rank has set it, and returns its value, like dict.setdefault()."""
    if _HAS_SAFE_COMPARE_SET:
        return bytes(store.compare_set(key, "", value))
    if store.add(f"{key}/setters", 1) == 1:
        store.set(key, value)
    return bytes(store.get(key))


def ask(question: Callable[[Any], int], seconds: float) -> int | None:
    """Returns `question(store)`, or None if there is no store or it does not answer within `seconds`.

    The call runs in a thread, because store calls can block forever when the network is down.
    """
    answers: list[int | None] = [None]

    def run() -> None:
        with contextlib.suppress(Exception):  # There may be no process group, or the store may have exited with rank 0.
            answers.append(question(store()))

    asking = threading.Thread(target=run, daemon=True)
    with contextlib.suppress(RuntimeError):  # Threads cannot start during interpreter shutdown.
        asking.start()
        asking.join(seconds)
    return answers[-1]


def device(group: Any) -> str:
    """Returns the device type to use for a group's collectives, preferring the CPU."""
    distributed = torch.distributed
    if not hasattr(distributed, "get_backend_config"):  # PyTorch added this function in 2.1.
        return "cuda" if distributed.get_backend(group) == distributed.Backend.NCCL else "cpu"
    devices = [pair.partition(":")[0] for pair in distributed.get_backend_config(group).split(",")]
    return "cpu" if "cpu" in devices else devices[0]
