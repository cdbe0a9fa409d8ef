"""Computes the offset of each registered tensor in a staging buffer."""

from __future__ import annotations

from collections.abc import Sequence
from typing import NamedTuple

import torch

from .._tensors import DTYPES, Source, torch_dtype


class Layout(NamedTuple):
    """The layout of the tensors in a staging buffer. See "Writing a snapshot" in PROTOCOL.md."""

    offsets: list[int]
    """The byte offset of each tensor, in the order of registration."""
    order: list[int]
    """The indices of the non-empty tensors, sorted by offset."""
    byte_count: int


def layout_of(sources: Sequence[Source]) -> Layout:
    def place(index: int) -> tuple[int, int, int]:
        number, width = DTYPES[sources[index].dtype]
        return -width, number, index

    order = sorted(range(len(sources)), key=place)
    offsets, end = [0] * len(sources), 0
    for index in order:
        offsets[index] = end
        end += sources[index].bytes
    return Layout(offsets, [index for index in order if sources[index].bytes], end)


def view_in(memory: torch.Tensor, offset: int, source: Source) -> torch.Tensor:
    return memory[offset : offset + source.bytes].view(torch_dtype(source.dtype)).view(source.shape)
