"""Writes outputs named *.pt, *.ckpt and so on in torch.save() format, since users open them with torch.load()."""

from __future__ import annotations

import contextlib
import importlib
import math
import mmap
import os
from collections import OrderedDict
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any, BinaryIO

from .._base.safetensors import SIZE_BYTES, add_tied, header_of, header_size
from .._errors import ArgumentError
from .._tensors import torch_dtype

if TYPE_CHECKING:
    import torch

_ENDINGS = (".pt", ".pth", ".ckpt", ".bin")

METADATA = "emad_metadata"
"""The attribute of the saved dict that holds the equivalent of safetensors metadata."""


def is_torch_name(path: Path) -> bool:
    """Returns whether the file extension suggests the torch.save() format."""
    return path.suffix in _ENDINGS


def is_torch_checkpoint(path: Path) -> bool:
    """Returns whether a path looks like a torch.save() file or a distributed checkpoint.

    Keep this in sync with torch_merge_is() in client/emactl/files/torch_merge.c.
    """
    if os.path.isdir(path):
        return any(path.glob("*.distcp"))
    if not (os.path.isfile(path) and os.access(path, os.R_OK)):
        return False
    with open(path, "rb") as file:
        first = file.read(SIZE_BYTES + 1)
    return first.startswith((b"PK\3\4", b"\x80\2", b"\x80\3", b"\x80\4", b"\x80\5")) and first[SIZE_BYTES:] != b"{"


@contextlib.contextmanager
def written_as_called(path: str | bytes | os.PathLike[str]) -> Iterator[str]:
    """Yields the path to which the caller should write a safetensors file, so that the output ends up at `path`.

    Usually that is `path` itself. If `path` ends in .pt or similar, it is a temporary file, which is converted to the
    torch.save() format and saved as `path` when the with block ends.
    """
    target = Path(os.fsdecode(path))
    if not is_torch_name(target):
        yield os.fsdecode(path)
        return
    try:
        importlib.import_module("torch")
    except ImportError:
        raise ArgumentError(
            f"PyTorch is needed to write '{target}': install it, or name the output {target.stem}.safetensors"
        ) from None
    written = target.with_name(f"{target.name}.{os.getpid()}.safetensors")
    try:
        yield str(written)
        convert(written, target)
    finally:
        written.unlink(missing_ok=True)


def replace_durably(source: str | os.PathLike[str], target: str | os.PathLike[str]) -> None:
    """Renames a file that has been synced, and syncs its directory, so that the new name survives a power cut."""
    os.replace(source, target)
    with contextlib.suppress(OSError):  # Some file systems cannot sync a directory, and some users cannot read it.
        directory = os.open(os.path.dirname(target) or ".", os.O_RDONLY | os.O_DIRECTORY)
        try:
            os.fsync(directory)
        finally:
            os.close(directory)


@contextlib.contextmanager
def replacing(target: Path) -> Iterator[BinaryIO]:
    """Yields a temporary file, which is synced and atomically renamed to `target` when the with block succeeds."""
    partial = target.with_name(f"{target.name}.{os.getpid()}.partial")
    try:
        with open(partial, "x+b") as file:
            yield file
            file.flush()
            os.fsync(file.fileno())
        replace_durably(partial, target)
    except OSError as error:
        if error.errno and error.filename in (None, str(partial)):
            raise OSError(error.errno, error.strerror, str(target)) from error
        raise
    finally:
        partial.unlink(missing_ok=True)


def map_safetensors(path: Path) -> tuple[OrderedDict[str, Any], dict[str, str]]:
    """Maps a safetensors file copy-on-write. Returns its tensors, including tied aliases, and its metadata."""
    import torch

    with open(path, "rb") as file:
        image = memoryview(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY))
    begin = SIZE_BYTES + header_size(image)
    header, metadata = header_of(bytes(image[SIZE_BYTES:begin]))
    state: OrderedDict[str, torch.Tensor] = OrderedDict()
    for name, fields in header.items():
        dtype, count = torch_dtype(fields["dtype"]), math.prod(fields["shape"])
        if dtype is None:
            raise ArgumentError(
                f"tensor '{name}' is {fields['dtype']}, which torch {torch.__version__} does not have: upgrade PyTorch"
            )
        offset = begin + fields["data_offsets"][0]
        values = (
            torch.frombuffer(image, dtype=dtype, count=count, offset=offset) if count else torch.empty(0, dtype=dtype)
        )
        state[name] = values.reshape(fields["shape"])
    add_tied(state, metadata)
    return state, metadata


def convert(written: Path, target: Path) -> None:
    """Saves the tensors and metadata of a safetensors file with torch.save, atomically."""
    import torch

    state, metadata = map_safetensors(written)
    setattr(state, METADATA, metadata)
    with replacing(target) as file:
        try:
            torch.save(state, file)
        except RuntimeError as error:  # torch.save() hides write errors, such as a full disk, behind a RuntimeError.
            raise (error.__context__ if isinstance(error.__context__, OSError) else error) from None
