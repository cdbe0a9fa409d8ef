"""Registers an EMA together with an estimate of the memory that the first training step will allocate.

That step allocates the gradients and the optimizer state. If they would not fit next to the EMA within a container's
memory limit, the daemon refuses the registration. Without this check, the kernel would kill the training process when
it runs out of memory in that step.
"""

from __future__ import annotations

import functools
from collections.abc import Mapping
from typing import Any

from .._client import Client
from .._errors import OutOfMemoryError
from .._models.optimizers import FirstStep, bytes_here
from .._warn import DaemonWarning, warn
from .trainer import EngineTrainer

_TIMES_MAX = 255  # The largest multiple of a tensor's size that Client.trainer accepts in `trained`.


def open_trainer(
    client: Client, name: str, start: Mapping[str, Any], made: FirstStep | None, **options: Any
) -> EngineTrainer:
    """Registers an EMA with the options of Client.trainer.

    `made` is the host memory that the first training step will allocate, or None if that is unknown or on a GPU. Raises
    OutOfMemoryError if the EMA leaves less than `made.sure` bytes, and warns if it leaves less than `made.likely`.
    """
    register = functools.partial(EngineTrainer, client, name, start, **options)
    if made is None:
        return register()
    sizes = _sizes_of(start, options)
    if made.likely == made.sure:
        return register(trained=in_sizes(made.sure, sizes))
    try:
        return register(trained=in_sizes(made.likely, sizes))
    except OutOfMemoryError as error:
        doubt = str(error)
    opened = register(trained=in_sizes(made.sure, sizes))
    text = "training may run out of memory in its first step, when the optimizer allocates its state"
    warn(f"'{name}': {text}. By emad's estimate, {doubt}", DaemonWarning)
    return opened


def _sizes_of(start: Mapping[str, Any], options: Mapping[str, Any]) -> dict[str, int]:
    """Returns the size in bytes of this process's shard of each parameter."""
    without = {*options["buffers"], *(name for name, boxes in options.get("pieces", {}).items() if boxes == [])}
    return {name: bytes_here(tensor) for name, tensor in start.items() if name not in without}


def in_sizes(count: int, sizes: Mapping[str, int]) -> dict[str, int]:
    """Expresses `count` bytes as multiples of the tensors' sizes, for the `trained` argument of Client.trainer.

    For example, 250 bytes with the sizes {"a": 100, "b": 10} give {"a": 2, "b": 5}. If all multiples would be 0, the
    smallest tensor gets 1, because the daemon takes all zeros to mean that it should make its own estimate.
    """
    found: dict[str, int] = {}
    for name in sorted(filter(sizes.get, sizes), key=sizes.__getitem__, reverse=True):
        found[name] = min(count // sizes[name], _TIMES_MAX)
        count -= found[name] * sizes[name]
    if found and not any(found.values()):
        found[name] = 1
    return found
