"""Keeps Hugging Face's Trainer from taking the averaged adapter in a checkpoint for one of the model's.

On a resume the Trainer loads every subdirectory that has an adapter as a further adapter. Before transformers 5.23 it then skips the
adapter "default", which PEFT saves in the checkpoint itself. The averaged adapter cannot hide under another file name, because PEFT
looks for the same names as the Trainer.
"""

from __future__ import annotations

import contextlib
import shutil
import tempfile
from collections.abc import Iterator
from pathlib import Path

_DEFAULT = "default"  # PEFT never writes a subdirectory of this name
_WEIGHTS = ("adapter_model.safetensors", "adapter_model.bin")
_CONFIG = "adapter_config.json"


def has_adapter(directory: Path) -> bool:
    """Whether PEFT has saved an adapter in a directory."""
    return any((directory / name).is_file() for name in _WEIGHTS)


@contextlib.contextmanager
def checkpoint_without(ema: Path) -> Iterator[Path]:
    """Yields a directory of links to what the Trainer has saved beside an EMA's directory. The checkpoint may be read-only."""
    checkpoint = ema.parent.resolve()
    with tempfile.TemporaryDirectory(prefix="emad-") as temporary:
        links = Path(temporary, checkpoint.name)
        links.mkdir()
        for path in checkpoint.iterdir():
            if path.name not in (ema.name, _DEFAULT):
                (links / path.name).symlink_to(path)
        yield links


def link_raw_adapter(ema: Path) -> None:
    """Gives the raw adapter a subdirectory beside the EMA's, so that a Trainer without the callback loads it, too."""
    checkpoint, links = ema.parent, ema.with_name(_DEFAULT)
    if not has_adapter(checkpoint):
        return
    shutil.rmtree(links, ignore_errors=True)
    if list(filter(has_adapter, checkpoint.iterdir())) != [
        ema
    ]:  # the EMA does not change which adapters of the model are loaded
        return
    links.mkdir()
    for name in (_CONFIG, *_WEIGHTS):
        if (checkpoint / name).exists():
            try:
                (links / name).symlink_to(Path("..", name))
            except OSError:  # mounts of object stores have no links
                shutil.copyfile(checkpoint / name, links / name)
