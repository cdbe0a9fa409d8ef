"""Lets a process read its own latest validation when the answer comes from other nodes' files.

A daemon serves the scores that were handed over to it from memory. On a shared home, however, a sharded run is read
from all nodes' state directories, and a DDP node's copy from rank 0's. Those lack a validation until it is written.
"""

from __future__ import annotations

import os
import re
import threading
import time
from collections.abc import Callable
from typing import Any, NamedTuple

from .. import _scores
from .._connection import DIRECTORY_SCHEME
from .._errors import ManifestError, NoModelError, NoVersionError

# Another node's progress cannot be seen from here, and its write may have failed. So a read waits for as long as a slow
# disk would take, and then returns what is there.
_SECONDS_MIN = 30.0
_BYTES_PER_SECOND = 20e6
_POLL_SECONDS = 0.1


class _Validation(NamedTuple):
    step: int
    is_copy: bool
    """Whether this node's own daemon answers from rank 0's files."""
    wait_for_own: Callable[[], object]
    deadline: float


# The latest validation of each run, by the process and thread that has handed it over, and the run's name.
_validations: dict[tuple[int, int, str], _Validation] = {}


def expect(model: str, step: int, size: int, is_copy: bool, wait_for_own: Callable[[], object]) -> None:
    """Notes a validation of a model of `size` bytes. `wait_for_own` returns when this node has written it."""
    deadline = time.monotonic() + _SECONDS_MIN + size / _BYTES_PER_SECOND
    _validations[_key(model)] = _Validation(step, is_copy, wait_for_own, deadline)


def forget(model: str) -> None:
    _validations.pop(_key(model), None)


def wait(client: Any, model: str) -> None:
    """Waits until `client` can read the latest validation of a model, if it reads that from files."""
    validation = _validations.get(_key(model)) if _validations else None
    if validation is None or not (validation.is_copy or (client.url or "").startswith(DIRECTORY_SCHEME)):
        return
    forget(model)
    begun = time.monotonic()
    validation.wait_for_own()
    deadline = max(validation.deadline, 2 * time.monotonic() - begun)
    while not _is_readable(client, re.sub(r"@\d+$", "", model), validation.step) and time.monotonic() < deadline:
        time.sleep(_POLL_SECONDS)


def _key(model: str) -> tuple[int, int, str]:
    return os.getpid(), threading.get_ident(), re.sub(r"(\+rank\d+)?(@\d+)?$", "", str(model))


def _is_readable(client: Any, model: str, step: int) -> bool:
    try:
        metrics = _scores.read(client, model).values()
        bests = (best for metric in metrics for best in (metric["best"], *metric.get("extremes", ())) if best)
        for version in {best["model"] for best in bests if best["step"] == step and best["model"]}:
            client.view(version, tensors=[]).close()
    except (NoModelError, NoVersionError, ManifestError):
        return False
    return any(metric["scores"][-1]["step"] >= step for metric in metrics)
