"""Splits large tensors, so that no single copy keeps a GPU's copy engine for long, or needs much temporary memory."""

from __future__ import annotations

import math
from collections.abc import Iterator, Sequence
from typing import Union

import torch

PIECE_BYTES = 32 << 20  # about 1 ms over PCIe 4, which is a hundred times what it costs to start the copy

Index = tuple[Union[int, slice], ...]


def split(shape: Sequence[int], element_bytes: int) -> Iterator[Index]:
    """Indices of views that cover a tensor, in the order of its elements. Each has PIECE_BYTES at most, whatever the strides are."""
    if math.prod(shape) * element_bytes <= PIECE_BYTES:
        yield ()
        return
    rows = PIECE_BYTES // (math.prod(shape[1:]) * element_bytes)
    if rows:
        yield from ((slice(row, row + rows),) for row in range(0, shape[0], rows))
    else:
        yield from ((row, *rest) for row in range(shape[0]) for rest in split(shape[1:], element_bytes))


def in_pieces(target: torch.Tensor, value: torch.Tensor) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
    """Matching views of two tensors of one shape."""
    for index in split(value.shape, max(target.element_size(), value.element_size())):
        yield (target[index], value[index]) if index else (target, value)
