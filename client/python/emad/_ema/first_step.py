"""First step: in a container with limited memory the daemon refuses an average beside which the training's first step has no room.

The gradients come with that step, and what the optimizer keeps. Without the refusal the kernel would end the training there.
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

_TIMES_MAX = 255  # that Client.trainer counts a tensor


def open_trainer(
    client: Client, name: str, start: Mapping[str, Any], made: FirstStep | None, **options: Any
) -> EngineTrainer:
    """Registers an average, with the options of Client.trainer. made: None where nobody knows, or the memory is an accelerator's.

    What the first step is only likely to need is no reason for a refusal: then there is a warning.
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
    text = "the training may run out of memory in its first step. What its optimizer keeps is guessed"
    warn(f"'{name}': {text}: {doubt}", DaemonWarning)
    return opened


def _sizes_of(start: Mapping[str, Any], options: Mapping[str, Any]) -> dict[str, int]:
    """The bytes that this process has of each tensor that is no buffer."""
    without = {*options["buffers"], *(name for name, boxes in options.get("pieces", {}).items() if boxes == [])}
    return {name: bytes_here(tensor) for name, tensor in start.items() if name not in without}


def in_sizes(count: int, sizes: Mapping[str, int]) -> dict[str, int]:
    """So many bytes as multiples of tensors' sizes, for Client.trainer. They are at least one, because the daemon would guess for none."""
    found: dict[str, int] = {}
    for name in sorted(filter(sizes.get, sizes), key=sizes.__getitem__, reverse=True):
        found[name] = min(count // sizes[name], _TIMES_MAX)
        count -= found[name] * sizes[name]
    if found and not any(found.values()):
        found[name] = 1
    return found
