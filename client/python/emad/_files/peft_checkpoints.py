"""Keeps Hugging Face's Trainer from loading the EMA adapter in a checkpoint as one of the model's adapters.

PEFT saves the trained ("default") adapter at the top of a checkpoint, and emad saves its EMA in a subdirectory. On
resume, the Trainer loads every subdirectory that has an adapter as an extra adapter. Before transformers 5.23, if there
is such a subdirectory, the Trainer does not load the top-level adapter at all. The EMA adapter cannot be hidden under
another file name, because then PEFT could not load it either.
"""

from __future__ import annotations

import contextlib
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

# PEFT saves the adapter named "default" at the top of a checkpoint, so a subdirectory of this name is always emad's.
_DEFAULT = "default"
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
    """Creates a "default" subdirectory in the checkpoint, with links to the files of the trained adapter.

    Without emad's callback, a Trainer that finds the adapter subdirectory `ema` may load only subdirectories. The links
    make it load the trained adapter too.
    """
    checkpoint, links = ema.parent, ema.with_name(_DEFAULT)
    if not has_adapter(checkpoint):
        return
    shutil.rmtree(links, ignore_errors=True)
    # Add the links only if `ema` is the only subdirectory with an adapter. If there are others, the Trainer treats the
    # "default" adapter just as it would without emad.
    if list(filter(has_adapter, checkpoint.iterdir())) != [ema]:
        return
    links.mkdir()
    for name in (_CONFIG, *_WEIGHTS):
        if (checkpoint / name).exists():
            try:
                (links / name).symlink_to(Path("..", name))
            except OSError:  # Mounted buckets do not support symlinks.
                shutil.copyfile(checkpoint / name, links / name)
