"""Tells libemad which parameters are frozen, so that an update does not copy and average them again and again."""

from __future__ import annotations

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
        self._versions = [0] * len(self._indices)

    def report(self, handle: c_void_p, tensors: Sequence[Any]) -> None:
        """Must precede each push of `tensors`."""
        versions = [_version_of(tensors[index]) for index in self._indices]
        # Only a frozen base is left out. Scripts write rows of lesser frozen parameters, such as prototypes, through
        # .data, which PyTorch does not count.
        if 2 * sum(compress(self._sizes, versions)) <= self._parameter_bytes:
            versions = [0] * len(versions)
        if versions == self._versions:
            return
        given = (c_uint64 * self._count)()
        for index, version in zip(self._indices, versions):
            given[index] = version
        self._versions = []  # After Ctrl-C the next push repeats the call.
        _library.check(_library.load().emad_freeze(handle, given))
        self._versions = versions


def _version_of(tensor: Any) -> int:
    """Returns 0 unless the tensor is frozen. A shard or a master weight is trained although it requires no gradient."""
    if type(tensor) is not torch.nn.Parameter or tensor.requires_grad or tensor.is_inference():
        return 0
    return int(tensor._version) + 1  # noqa: SLF001  # PyTorch has no public counter of writes.
