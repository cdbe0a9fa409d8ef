"""Checks whether two sets of weights are equal, equal up to rounding, or from the same training run.

The last check uses a fixed-size sample. A trained matrix stays correlated with its earlier values and with their EMA,
but not with a matrix from another initialization. Biases, norm scales, frozen layers and fixed tables are similar for
every seed, so the check prefers trained matrices, and compares each one separately.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Literal

import torch

from .._device.pieces import in_pieces, split, to_cpu

_16_BITS = torch.float16, torch.bfloat16
_TENSOR_COUNT = 32
_SIDE = 32  # A sample of a matrix has about this many rows and columns.
_CORRELATION_MIN, _CORRELATION_MAX = 0.25, 0.8
_COUNT_MIN = 6  # Fewer values than this are often correlated by chance.
_COMPARED_BYTES = 2**20  # Tensors are compared in pieces, because their float64 copies would be large.

Likeness = Literal["same", "rounded", "other"]


def likeness(triples: Sequence[tuple[torch.Tensor, torch.Tensor, torch.dtype]]) -> Likeness:
    """Compares (stored tensor, loaded tensor, model dtype) triples.

    Returns "same" if they are equal exactly or after rounding to the model dtype, "rounded" if they are equal after
    rounding to 16 bits, and "other" otherwise.
    """

    def are_equal(dtype: torch.dtype | None) -> bool:
        return all(
            kept.shape == given.shape
            and all(
                torch.equal(to_cpu(one, dtype or own).double(), to_cpu(other, torch.float64))
                for one, other in in_pieces(kept, given, _COMPARED_BYTES)
            )
            for kept, given, own in triples
        )

    return (
        "same"
        if any(map(are_equal, (torch.float64, None)))
        else "rounded"
        if any(map(are_equal, _16_BITS))
        else "other"
    )


def are_rounded(weights: Sequence[torch.Tensor]) -> bool:
    """Returns whether float32 weights appear to have been loaded from a 16-bit checkpoint."""
    wide = [
        one.detach()[next(split(one.shape, 4))].flatten()[:64].cpu()
        for one in [one for one in weights if one.dtype is torch.float32][:16]
    ]
    return bool(wide) and any(all(torch.equal(one.to(dtype).float(), one) for one in wide) for dtype in _16_BITS)


def has_16_bits(state: Sequence[torch.Tensor], weights: Sequence[torch.Tensor]) -> bool:
    """Returns whether the EMA tensors in `state` may have been rounded to 16 bits.

    That is the case if any of them has a 16-bit dtype. If the model's `weights` are 16-bit, it is also the case if the
    float32 values in `state` appear to have been upcast from 16 bits.
    """
    in_state, in_model = (
        any(one.is_floating_point() and one.element_size() < 4 for one in tensors) for tensors in (state, weights)
    )
    return in_state or (in_model and are_rounded(state))


def choose(parameters: Mapping[str, torch.Tensor]) -> list[str]:
    """Returns the names of a few tensors to compare, preferring trainable matrices."""
    names = [name for name, value in parameters.items() if value.is_floating_point() and value.numel()]
    names = [name for name in names if parameters[name].requires_grad] or names
    names = [name for name in names if parameters[name].dim() > 1] or names
    return names[::-1][:: len(names) // _TENSOR_COUNT + 1]  # Start at the end, where a fine-tuning has its new head.


def vote(one: torch.Tensor, other: torch.Tensor) -> int:
    """Returns 1 if two tensors are similar and -1 if not.

    Returns 0 if their shapes differ or if both are zero, as new LoRA adapters are.
    """
    if one.shape != other.shape:
        return 0
    first, second = _sample(one), _sample(other)
    size = max(float(first.norm()), float(second.norm()))
    centered = first - first.mean(), second - second.mean()
    spread = float(centered[0].norm() * centered[1].norm())
    if len(first) < _COUNT_MIN or not spread:
        return 0 if not size else 1 if (first - second).norm() <= size / 2 else -1
    by_chance = 3 / len(first) ** 0.5  # This is three standard deviations of the correlation of random values.
    return 1 if centered[0].dot(centered[1]) / spread > min(max(by_chance, _CORRELATION_MIN), _CORRELATION_MAX) else -1


def _sample(tensor: torch.Tensor) -> torch.Tensor:
    index: list[slice] = []
    room = _SIDE * _SIDE
    for extent in tensor.shape:
        count = min(extent, room if index else _SIDE)
        index.append(slice(0, extent // count * count, extent // count))
        room //= count
    return to_cpu(tensor.detach()[tuple(index)], torch.float64).flatten()
