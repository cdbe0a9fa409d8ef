"""Tells libemad which parameters are frozen, so that an update does not copy and average them again and again."""

from __future__ import annotations

import secrets
from collections.abc import Callable, Sequence
from ctypes import c_uint64, c_void_p
from typing import Any

import torch

from .. import _library
from .._tensors import Source

_BYTES_MIN = 64 * 1024  # libemad copies smaller tensors anyway.
_PLAIN = torch.Tensor, torch.nn.Parameter


class Frozen:
    """The frozen parameters of one registration. Buffers never count, because forward passes write them unnoticed."""

    def __init__(self, sources: Sequence[Source]) -> None:
        self._count = len(sources)
        self._sizes = {
            index: one.bytes for index, one in enumerate(sources) if one.bytes >= _BYTES_MIN and not one.is_buffer
        }
        self._parameter_bytes = sum(one.bytes for one in sources if not one.is_buffer)
        self._reported: dict[int, int] | None = {}
        self._salt = secrets.randbits(60)  # Keeps the numbers of two registrations apart.

    def expect_write(self) -> None:
        """Called before the script writes to its weights, perhaps in a way that PyTorch does not count."""
        self._salt += 1

    def versions(self, tensors: Sequence[Any], parameter_at: Callable[[int], Any]) -> dict[int, int]:
        """Returns a number for the values of each frozen tensor, by its index.

        `parameter_at` returns the parameter that a tensor is, or is a shard of.
        """
        found, frozen_bytes = {}, 0
        for index, size in self._sizes.items():
            tensor, whole = tensors[index], parameter_at(index)
            # A master weight is trained although it requires no gradient, and so is a shard of a trained parameter.
            is_parameter = isinstance(whole, torch.nn.Parameter) and type(tensor) in _PLAIN
            if is_parameter and not whole.requires_grad and not tensor.is_inference():
                writes = tensor._version, whole._version  # noqa: SLF001
                found[index] = hash((self._salt, writes, tensor.data_ptr())) | 1
                frozen_bytes += size
        # Only a frozen base is left out. Scripts write rows of lesser frozen parameters, such as prototypes, through
        # .data, which non_blocking=True would miss.
        return found if 2 * frozen_bytes > self._parameter_bytes else {}

    def as_array(self, versions: dict[int, int]) -> Any:
        given = (c_uint64 * self._count)()
        for index, version in versions.items():
            given[index] = version
        return given

    def report(self, handle: c_void_p, versions: dict[int, int]) -> None:
        """Must precede each push from the CPU."""
        if versions != self._reported:
            self._reported = None  # After Ctrl-C the next push repeats the call.
            _library.check(_library.load().emad_freeze(handle, self.as_array(versions)))
            self._reported = versions
