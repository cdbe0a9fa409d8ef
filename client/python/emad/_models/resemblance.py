"""Tells whether two sets of weights are equal, equal but for rounding, or of the same network.

The last is told from a sample whose size does not depend on the model's.
Training moves a matrix, but leaves it correlated with its earlier values and with their EMA. That of another initialization is not.
Biases, the scales of norms, frozen layers and fixed tables are alike for every seed, so trained matrices are preferred, and vote.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from typing import Literal

import torch

from .._device.pieces import split, to_cpu

_16_BITS = torch.float16, torch.bfloat16
_TENSOR_COUNT = 32
_SIDE = 32  # a sample has about as many rows and columns
_CORRELATION_MIN, _CORRELATION_MAX = 0.25, 0.8
_COUNT_MIN = 6  # fewer values are often correlated by chance

Likeness = Literal["same", "rounded", "other"]


def likeness(triples: Sequence[tuple[torch.Tensor, torch.Tensor, torch.dtype]]) -> Likeness:
    """Compares stored tensors with loaded ones. Rounding to the third item, the model's own dtype, leaves them the same."""

    def are_equal(dtype: torch.dtype | None) -> bool:
        return all(
            torch.equal(to_cpu(kept, dtype or own).double(), to_cpu(given, torch.float64))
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
    """Whether float32 weights look as if a checkpoint had stored them in 16 bits."""
    wide = [
        one.detach()[next(split(one.shape, 4))].flatten()[:64].cpu()
        for one in [one for one in weights if one.dtype is torch.float32][:16]
    ]
    return bool(wide) and any(all(torch.equal(one.to(dtype).float(), one) for one in wide) for dtype in _16_BITS)


def has_16_bits(state: Sequence[torch.Tensor], weights: Sequence[torch.Tensor]) -> bool:
    """Whether a state was saved in 16 bits. Loading may have widened that of a 16-bit model since."""
    in_state, in_model = (
        any(one.is_floating_point() and one.element_size() < 4 for one in tensors) for tensors in (state, weights)
    )
    return in_state or (in_model and are_rounded(state))


def choose(parameters: Mapping[str, torch.Tensor]) -> list[str]:
    """The names of the tensors to compare."""
    names = [name for name, value in parameters.items() if value.is_floating_point() and value.numel()]
    names = [name for name in names if parameters[name].requires_grad] or names
    names = [name for name in names if parameters[name].dim() > 1] or names
    return names[:: len(names) // _TENSOR_COUNT + 1]


def vote(one: torch.Tensor, other: torch.Tensor) -> int:
    """1 if two tensors resemble each other, and -1 if not. 0 if their shapes differ, or both are zero, as new adapters are."""
    if one.shape != other.shape:
        return 0
    first, second = _sample(one), _sample(other)
    size = max(float(first.norm()), float(second.norm()))
    centered = first - first.mean(), second - second.mean()
    spread = float(centered[0].norm() * centered[1].norm())
    if len(first) < _COUNT_MIN or not spread:
        return 0 if not size else 1 if (first - second).norm() <= size / 2 else -1
    by_chance = 3 / len(first) ** 0.5  # three standard deviations
    return 1 if centered[0].dot(centered[1]) / spread > min(max(by_chance, _CORRELATION_MIN), _CORRELATION_MAX) else -1


def _sample(tensor: torch.Tensor) -> torch.Tensor:
    index: list[slice] = []
    room = _SIDE * _SIDE
    for extent in tensor.shape:
        count = min(extent, room if index else _SIDE)
        index.append(slice(0, extent // count * count, extent // count))
        room //= count
    return to_cpu(tensor.detach()[tuple(index)], torch.float64).flatten()
