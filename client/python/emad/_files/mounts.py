"""Writes directories on file systems that can only create, read and delete files, such as mounted buckets."""

from __future__ import annotations

import contextlib
import shutil
import tempfile
from collections.abc import Callable
from pathlib import Path


def move_directory(source: Path, target: Path) -> None:
    """Renames a directory, or else moves its files one by one. The target must not exist."""
    target.parent.mkdir(parents=True, exist_ok=True)
    try:
        source.replace(target)
    except OSError:
        _transfer(source, target, _move_file)
        shutil.rmtree(source, ignore_errors=True)


def on_any_mount(directory: Path, write: Callable[[Path], None]) -> None:
    """Calls `write(directory)`. If that raises OSError, calls it on a local copy and copies the result back."""
    try:
        write(directory)
    except OSError:
        with tempfile.TemporaryDirectory(prefix="emad-") as temporary:
            local = Path(temporary, directory.name)
            _transfer(directory, local, shutil.copyfile)
            write(local)
            shutil.rmtree(directory, ignore_errors=True)
            try:
                _transfer(local, directory, shutil.copyfile)
            except OSError:
                shutil.rmtree(directory, ignore_errors=True)  # A resumed run must not find partial files.
                raise


def _transfer(source: Path, target: Path, transfer: Callable[[Path, Path], object]) -> None:
    """Copies or moves a directory tree. Unlike shutil.copytree(), it sets no modes or times, which buckets refuse."""
    target.mkdir(parents=True, exist_ok=True)
    for path in sorted(source.iterdir()):
        if path.is_dir():
            _transfer(path, target / path.name, transfer)
        else:
            transfer(path, target / path.name)


def _move_file(source: Path, target: Path) -> None:
    with contextlib.suppress(OSError):
        source.replace(target)
        return
    shutil.copyfile(source, target)
