"""Computes the checksum by which the daemon recognizes a model's weights when a job resumes.

The checksum covers a sample of the elements, and only those are copied from the GPU. With a custom avg_fn each push
needs it too, because the daemon gets that function's results instead of the model's weights.
"""

from __future__ import annotations

from collections.abc import Sequence
from ctypes import byref, c_uint32, c_uint64, c_void_p

import torch

from .. import _library
from .._base import abi as _abi

BITS = {1: torch.uint8, 2: torch.int16, 4: torch.int32, 8: torch.int64}  # An integer dtype for each element size.


class Checksum:
    """Computes checksums of the tensors or shards that a trainer has registered."""

    def __init__(self, trainer: c_void_p, manifest: Sequence[_abi.CTensor]) -> None:
        self._indices: dict[int, torch.Tensor] = {}
        self._factors: dict[int, torch.Tensor] = {}
        # A tensor has one entry for each of this rank's shards of it.
        tensors = {name: number for number, name in enumerate(dict.fromkeys(entry.name for entry in manifest))}
        for number, entry in enumerate(one for one in manifest if not one.flags & _abi.EMAD_TENSOR_ABSENT):
            terms = [(c_uint64 * _abi.EMAD_CHECKSUM_TERM_COUNT_MAX)() for _ in range(2)]
            count = c_uint32()
            _library.check(_library.load().emad_checksum_terms(trainer, tensors[entry.name], *terms, byref(count)))
            indices, factors = (torch.frombuffer(one, dtype=torch.int64)[: count.value] for one in terms)
            if entry.offset and count.value:
                indices, factors = _within_shard(entry, indices, factors)
            if len(indices):
                self._indices[number], self._factors[number] = indices, factors

    def indices(self, number: int) -> torch.Tensor | None:
        """Returns the flat indices of a tensor's elements that count, or None if none does."""
        return self._indices.get(number)

    def metadata(self, tensors: Sequence[torch.Tensor]) -> dict[str, str]:
        """Returns the checksum as metadata for a push."""
        return {"emad.weights": f"{self.of(tensors):016x}"}

    def of(self, tensors: Sequence[torch.Tensor]) -> int:
        """Returns the checksum of the tensors, which must be in the registered order."""
        # Group the samples by device and element size, so that each group needs only one transfer to the CPU.
        groups: dict[tuple[torch.device, int], dict[int, torch.Tensor]] = {}
        for number, indices in self._indices.items():
            tensor, size = tensors[number], tensors[number].element_size()
            self._indices[number] = indices = indices.to(tensor.device)
            groups.setdefault((tensor.device, size), {})[number] = tensor.view(BITS[size]).take(indices)
        total = 0
        for (_, size), samples in groups.items():
            bits = torch.cat(list(samples.values())).cpu().long()
            unsigned = bits if size == 8 else bits & ((1 << 8 * size) - 1)
            total += int((unsigned * torch.cat([self._factors[number] for number in samples])).sum())
        return total % (1 << 64)


def _within_shard(
    entry: _abi.CTensor, indices: torch.Tensor, factors: torch.Tensor
) -> tuple[torch.Tensor, torch.Tensor]:
    """Returns those terms of a whole tensor that a shard has, with their indices in the flattened shard."""
    local, is_inside, stride = torch.zeros_like(indices), torch.ones_like(indices, dtype=torch.bool), 1
    for dimension in reversed(range(entry.dimension_count)):
        position = indices % entry.shape[dimension] - entry.offset[dimension]
        is_inside &= (position >= 0) & (position < entry.extent[dimension])
        local += position * stride
        indices, stride = indices // entry.shape[dimension], stride * entry.extent[dimension]
    return local[is_inside], factors[is_inside]
