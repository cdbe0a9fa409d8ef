"""Splits large tensors, so that no single copy keeps a GPU's copy engine for long, or needs much temporary memory."""

from __future__ import annotations

import math
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Any, Union

import torch

PIECE_BYTES = 32 << 20  # about 1 ms over PCIe 4, which is a hundred times what it costs to start the copy
# The host blocks when a CUDA stream has 1,024 operations queued, so the pieces of a large model are larger:
# https://hta.readthedocs.io/en/latest/source/features/augmented_counters.html
_PIECES_PER_UPDATE = 64

Index = tuple[Union[int, slice], ...]


def piece_bytes_for(byte_count: int) -> int:
    """The size of the pieces in which an update copies so many bytes from one GPU."""
    return max(PIECE_BYTES, -(-byte_count // _PIECES_PER_UPDATE))


def split(shape: Sequence[int], element_bytes: int, piece_bytes: int | None = None) -> Iterator[Index]:
    """Indices of views that cover a tensor, in the order of its elements. Each is one piece at most, whatever the strides are."""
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
    """Matching views of two tensors of one shape."""
    for index in split(value.shape, max(target.element_size(), value.element_size()), piece_bytes):
        yield (target[index], value[index]) if index else (target, value)


def to_cpu(tensor: torch.Tensor, dtype: torch.dtype | None = None, *, copy: bool = False) -> torch.Tensor:
    """As ``tensor.detach().to("cpu", dtype, copy=copy)``, but it takes at most one piece of GPU memory, whatever the strides are."""
    tensor = tensor if copy and type(tensor) is torch.Tensor and not tensor.requires_grad else tensor.detach()
    if tensor.is_cpu and dtype in (None, tensor.dtype):
        return tensor.clone() if copy else tensor  # a tensor subclass may turn into a plain tensor in to()
    if tensor.is_cpu or type(tensor) is not torch.Tensor or tensor.layout is not torch.strided or tensor.is_quantized:
        return tensor.to(device="cpu", dtype=dtype, copy=copy)
    made = torch.empty_like(tensor, device="cpu")
    # A tensor with gaps between its elements is gathered on the GPU first.
    for target, value in [(made, tensor)] if made.stride() == tensor.stride() else in_pieces(made, tensor):
        target.copy_(value)
    return made.to(dtype=dtype)


def all_to_cpu(tensors: Mapping[str, Any]) -> dict[str, Any]:
    """The values that Client.trainer takes, on the CPU. Of a sharded tensor a rank may have a list of boxes."""

    def move(value: Any) -> Any:
        if isinstance(value, (list, tuple)):
            return list(map(move, value))
        return to_cpu(value) if isinstance(value, torch.Tensor) and value.device.type != "cpu" else value

    return {name: move(value) for name, value in tensors.items()}


def memory_key(tensor: torch.Tensor) -> tuple[Any, ...]:
    """It is the same for equal views of the same memory."""
    return tensor.data_ptr() or id(tensor), tensor.device, tensor.dtype, tensor.shape, tensor.stride()


def copier(known: Iterable[tuple[torch.Tensor, torch.Tensor]] = ()) -> Callable[[torch.Tensor], torch.Tensor]:
    """Returns a function that copies tensors to the CPU, and equal views of the same memory only once. known: tensors and their copies."""
    made = {memory_key(pair[0]): pair for pair in known}  # with the original, so that no other tensor gets its address

    def copy(tensor: torch.Tensor) -> torch.Tensor:
        key = memory_key(tensor)
        if key not in made:
            made[key] = tensor, to_cpu(tensor, copy=True)
        return made[key][1]

    return copy
