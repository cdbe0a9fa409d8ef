"""Tells libemad which parameters are frozen, so that an update does not copy and average them again and again."""

from __future__ import annotations

import secrets
from collections.abc import Sequence
from ctypes import c_uint64, c_void_p
from itertools import compress
from typing import Any

import torch

from .. import _library
from .._tensors import Source

_BYTES_MIN = 64 * 1024  # libemad copies smaller tensors anyway.


class Frozen:
    """The frozen parameters of one registration. Buffers never count, because forward passes write them unnoticed."""

    def __init__(self, sources: Sequence[Source]) -> None:
        self._count = len(sources)
        self._indices = [index for index, one in enumerate(sources) if one.bytes >= _BYTES_MIN and not one.is_buffer]
        self._sizes = [sources[index].bytes for index in self._indices]
        self._parameter_bytes = sum(one.bytes for one in sources if not one.is_buffer)
        self._reported: dict[int, int] | None = {}
        self._salt = secrets.randbits(60)  # Keeps the numbers of two registrations apart.

    def expect_write(self) -> None:
        """Called before the script writes to its weights, perhaps in a way that PyTorch does not count."""
        self._salt += 1

    def versions(self, tensors: Sequence[Any]) -> dict[int, int]:
        """Returns a number for the values of each frozen tensor, by its index."""
        are_frozen = [_is_frozen(tensors[index]) for index in self._indices]
        # Only a frozen base is left out. Scripts write rows of lesser frozen parameters, such as prototypes, through
        # .data, which PyTorch does not count.
        if 2 * sum(compress(self._sizes, are_frozen)) <= self._parameter_bytes:
            return {}
        return {
            index: hash((self._salt, tensors[index]._version, tensors[index].data_ptr())) | 1  # noqa: SLF001
            for index in compress(self._indices, are_frozen)
        }

    def as_array(self, versions: dict[int, int]) -> Any:
        given = (c_uint64 * self._count)()
        for index, version in versions.items():
            given[index] = version
        return given

    def report(self, handle: c_void_p, tensors: Sequence[Any]) -> None:
        """Must precede each push of `tensors` from the CPU."""
        if (versions := self.versions(tensors)) != self._reported:
            self._reported = None  # After Ctrl-C the next push repeats the call.
            _library.check(_library.load().emad_freeze(handle, self.as_array(versions)))
            self._reported = versions


def _is_frozen(tensor: Any) -> bool:
    """A shard or a master weight is trained although it requires no gradient."""
    return type(tensor) is torch.nn.Parameter and not (tensor.requires_grad or tensor.is_inference())
