"""Splits large tensors into pieces, so that no copy occupies a GPU's copy engine for long or needs much memory."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any

import torch

PIECE_BYTES = 32 << 20  # A piece takes about 1 ms over PCIe 4, a hundred times the cost of launching the copy.
# The CPU blocks once 1,024 operations are queued on a stream, so large models use larger pieces to limit their number:
# https://hta.readthedocs.io/en/latest/source/features/augmented_counters.html
_PIECES_PER_UPDATE = 64

Index = tuple[int | slice, ...]


def piece_bytes_for(byte_count: int) -> int:
    """Returns the piece size for an update that copies `byte_count` bytes from one GPU."""
    return max(PIECE_BYTES, -(-byte_count // _PIECES_PER_UPDATE))


def split(shape: Sequence[int], element_bytes: int, piece_bytes: int | None = None) -> Iterator[Index]:
    """Yields indices that split a tensor of this shape into views of at most `piece_bytes`, in row-major order."""
    piece_bytes = piece_bytes or PIECE_BYTES
    if math.prod(shape) * element_bytes <= piece_bytes:
        yield ()
        return
    rows = piece_bytes // (math.prod(shape[1:]) * element_bytes)
    if rows:
        yield from ((slice(row, row + rows),) for row in range(0, shape[0], rows))
    else:
        yield from ((row, *rest) for row in range(shape[0]) for rest in split(shape[1:], element_bytes, piece_bytes))


def in_pieces(
    target: torch.Tensor, value: torch.Tensor, piece_bytes: int | None = None
) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
    """Splits two tensors of the same shape into pieces, and yields the pairs of matching views."""
    for index in split(value.shape, max(target.element_size(), value.element_size()), piece_bytes):
        yield (target[index], value[index]) if index else (target, value)


def to_cpu(tensor: torch.Tensor, dtype: torch.dtype | None = None, *, copy: bool = False) -> torch.Tensor:
    """Like ``tensor.detach().to("cpu", dtype, copy=copy)``, but with at most one piece of temporary GPU memory."""
    can_skip_detach = copy and type(tensor) is torch.Tensor and not tensor.requires_grad
    tensor = tensor if can_skip_detach else tensor.detach()
    if tensor.is_cpu and (dtype is None or dtype == tensor.dtype):
        return tensor.clone() if copy else tensor  # Avoid to(), which may turn a tensor subclass into a plain tensor.
    cannot_split = type(tensor) is not torch.Tensor or tensor.layout is not torch.strided or tensor.is_quantized
    if tensor.is_cpu or cannot_split:
        return tensor.to(device="cpu", dtype=dtype, copy=copy)
    made = torch.empty_like(tensor, device="cpu")
    # PyTorch makes a contiguous GPU copy of a non-dense tensor, so copy such a tensor in pieces.
    for target, value in [(made, tensor)] if made.stride() == tensor.stride() else in_pieces(made, tensor):
        target.copy_(value)
    return made.to(dtype=dtype)


def all_to_cpu(tensors: Mapping[str, Any]) -> dict[str, Any]:
    """Moves the tensors for Client.trainer() to the CPU. A value may also be a list of this rank's shards."""

    def move(value: Any) -> Any:
        if isinstance(value, (list, tuple)):
            return list(map(move, value))
        return to_cpu(value) if isinstance(value, torch.Tensor) and value.device.type != "cpu" else value

    return {name: move(value) for name, value in tensors.items()}


def memory_key(tensor: torch.Tensor) -> tuple[Any, ...]:
    """Returns a key that is equal for identical views of the same memory."""
    return tensor.data_ptr() or id(tensor), tensor.device, tensor.dtype, *tensor.shape, *tensor.stride()


def copier(known: Iterable[tuple[torch.Tensor, torch.Tensor]] = ()) -> Callable[[torch.Tensor], torch.Tensor]:
    """Returns a function that copies tensors to the CPU, and copies tied tensors only once.

    `known` holds (tensor, copy) pairs that exist already.
    """
    # The originals are kept alive too, so that their addresses are not reused.
    made = {memory_key(pair[0]): pair for pair in known}

    def copy(tensor: torch.Tensor) -> torch.Tensor:
        key = memory_key(tensor)
        if key not in made:
            made[key] = tensor, to_cpu(tensor, copy=True)
        return made[key][1]

    return copy
