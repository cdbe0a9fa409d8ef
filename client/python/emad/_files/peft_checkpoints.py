"""Keeps Hugging Face's Trainer from loading the EMA adapter in a checkpoint as one of the model's adapters.

On resume, the Trainer loads every subdirectory that has an adapter as an extra adapter. Before transformers 5.23 it
then skips the "default" adapter, which PEFT saves in the checkpoint directory itself. The EMA adapter cannot use
another file name, because PEFT looks for the same names as the Trainer.
"""

from __future__ import annotations

import contextlib
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

_DEFAULT = "default"  # PEFT never writes a subdirectory with this name.
_WEIGHTS = ("adapter_model.safetensors", "adapter_model.bin")
_CONFIG = "adapter_config.json"


def has_adapter(directory: Path) -> bool:
    """Returns whether a directory contains a PEFT adapter."""
    return any((directory / name).is_file() for name in _WEIGHTS)


@contextlib.contextmanager
def checkpoint_without(ema: Path) -> Iterator[Path]:
    """Yields a temporary directory of symlinks to a checkpoint's files, without the EMA subdirectory `ema`.

    The checkpoint itself is not modified, because it may be read-only.
    """
    checkpoint = ema.parent.resolve()
    with tempfile.TemporaryDirectory(prefix="emad-") as temporary:
        links = Path(temporary, checkpoint.name)
        links.mkdir()
        for path in checkpoint.iterdir():
            if path.name not in (ema.name, _DEFAULT):
                (links / path.name).symlink_to(path)
        yield links


def link_raw_adapter(ema: Path) -> None:
    """Links the trained adapter into a "default" subdirectory, so that a Trainer without emad's callback loads it."""
    checkpoint, links = ema.parent, ema.with_name(_DEFAULT)
    if not has_adapter(checkpoint):
        return
    shutil.rmtree(links, ignore_errors=True)
    # If there are other adapter subdirectories, the EMA's does not change how the Trainer loads "default".
    if list(filter(has_adapter, checkpoint.iterdir())) != [ema]:
        return
    links.mkdir()
    for name in (_CONFIG, *_WEIGHTS):
        if (checkpoint / name).exists():
            try:
                (links / name).symlink_to(Path("..", name))
            except OSError:  # Mounted buckets do not support symlinks.
                shutil.copyfile(checkpoint / name, links / name)
