"""Copies tensors into memory that the ranks of a node share. A copy per DDP replica could exhaust host memory."""

from __future__ import annotations

import contextlib
import ctypes
import itertools
import json
import mmap
import os
import secrets
import socket
import weakref
from collections.abc import Callable, Mapping, Sequence
from typing import Any

import torch

from .._device.pieces import in_pieces, memory_key

_ALIGNMENT = 64
_MFD_CLOEXEC = 1

Tensors = dict[str, torch.Tensor]


def create(values: Mapping[str, torch.Tensor], kind: str = "copy") -> tuple[Tensors, Sequence[str]]:
    """Returns the copy, and its address for attach(). Both are empty if shared memory cannot be allocated.

    The memory holds the tensors, followed by a JSON list of their positions. Tied weights are stored once.
    """
    sizes = {memory_key(one): one.numel() * one.element_size() for one in values.values()}
    *starts, end = itertools.accumulate((size + -size % _ALIGNMENT for size in sizes.values()), initial=0)
    spans = {key: (start, start + size) for (key, size), start in zip(sizes.items(), starts)}
    rows = [(name, *spans[memory_key(one)], str(one.dtype), one.shape) for name, one in values.items()]
    layout, label = json.dumps(rows).encode(), f"emad-{kind}-{secrets.token_hex(8)}"
    # Call libc directly, because conda's Python may lack os.memfd_create.
    descriptor = ctypes.CDLL(None, use_errno=True).memfd_create(label.encode(), _MFD_CLOEXEC)
    with contextlib.suppress(OSError), contextlib.ExitStack() as opened:
        os.fchmod(descriptor, 0o600)
        opened.callback(os.close, descriptor)
        os.posix_fallocate(descriptor, 0, end + len(layout))
        memory = mmap.mmap(descriptor, end + len(layout))
        memory[end:] = layout
        copy = _tensors_in(memory, end)
        for name, tensor in values.items():
            for target, value in in_pieces(copy[name], tensor.detach()):
                target.copy_(value)
        address = _scope(), f"/proc/{os.getpid()}/fd/{descriptor}", label, str(end)
        weakref.finalize(memory, opened.pop_all().close)
        return copy, address
    return {}, ()


def attach(address: Sequence[str]) -> Tensors:
    """Maps another process's copy. Raises OSError if it is inaccessible, and LookupError if it has been freed."""
    if not address or address[0] != _scope():
        raise OSError(
            "cannot read the state_dict that another rank loaded, because that rank is on another host or in another "
            "container"
        )
    _, path, label, end = address
    with contextlib.suppress(FileNotFoundError), contextlib.ExitStack() as opened:
        # `path` is /proc/PID/fd/N. If that process has freed its copy, N may now refer to an unrelated file, which must
        # not be opened. O_PATH only takes a reference to the file, so that its label can be checked first.
        descriptor = os.open(path, os.O_PATH)
        opened.callback(os.close, descriptor)
        if label in os.readlink(own := f"/proc/self/fd/{descriptor}"):
            with open(own, "rb") as file:
                return _tensors_in(mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY), int(end))
    raise LookupError("cannot read the state_dict that another rank loaded, because that rank has already freed it")


def of_all(shards: Mapping[str, torch.Tensor], gather: Callable[[str, Any], list[Any]]) -> Tensors:
    """Copies this rank's shards into shared memory, and returns them together with those of the host's other ranks.

    This is a collective: all ranks must call it.
    """
    own, address = create(shards)
    others: Tensors = {}
    for its_address in gather("share where each rank keeps its loaded state_dict", address):
        with contextlib.suppress(OSError, LookupError):
            others.update(attach(its_address))
    gather(
        "wait until all ranks have opened the loaded state_dicts", None
    )  # this barrier keeps each copy alive until all ranks have mapped it
    return {**others, **own}


def _scope() -> str:
    """Returns a string that is equal in processes that can share memory: the host name and the PID namespace."""
    return f"{socket.gethostname()} {os.readlink('/proc/self/ns/pid')}"


def _tensors_in(memory: mmap.mmap, end: int) -> Tensors:
    data = torch.frombuffer(memory, dtype=torch.uint8)
    return {
        name: data[start:stop].view(getattr(torch, dtype.removeprefix("torch."))).view(shape)
        for name, start, stop, dtype, shape in json.loads(memory[end:])
    }
