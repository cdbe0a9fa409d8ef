"""Describes to the daemon which slices of the model's tensors one rank pushes. Each slice is a "piece" or "box".

A rank usually has one piece of a tensor. If it has several, the tensor and its pieces are given as lists, and each
entry is treated as a tensor of its own, named w[0], w[1] and so on. An empty list of pieces means that the rank has no
part of the tensor.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from ctypes import c_uint64
from typing import Any, Union

from .. import _library
from .._base import abi as _abi
from .._base.abi import CTensor
from .._tensors import DTYPES, Piece, Source, check_piece, describe

Pieces = Mapping[str, Union[Piece, "list[Piece]"]]


def listed(pieces: Pieces) -> dict[str, list[Piece]]:
    """Returns the entries of `pieces` whose value is a list of Pieces instead of a single Piece.

    A list is used for a tensor of which this rank has several slices, or none.
    """
    return {
        name: boxes
        for name, boxes in pieces.items()
        if isinstance(boxes, list) and all(isinstance(box, Piece) for box in boxes)
    }


def spread(tensors: Mapping[str, Any], lists: Mapping[str, list[Piece]]) -> dict[str, Any]:
    """Flattens the lists of shards in `tensors`, so that each shard has a name of its own, such as w[0]."""
    found = {}
    for name, tensor in tensors.items():
        boxes = lists.get(name)
        if boxes is None:
            found[name] = tensor
        elif boxes:
            if not isinstance(tensor, (list, tuple)) or len(tensor) != len(boxes):
                raise ValueError(
                    f"tensor '{name}' has {len(boxes)} pieces (slices listed in pieces=): pass a list with one tensor "
                    "for each"
                )
            for index, part in enumerate(tensor):
                key = box_name(name, index)
                if key in tensors:
                    raise ValueError(
                        f"cannot split tensor '{name}' into pieces: the name '{key}' is already used by another "
                        "tensor. Rename that tensor"
                    )
                found[key] = part
    return found


def manifest_of(
    tensors: Mapping[str, Any],
    sources: Sequence[Source],
    pieces: Pieces,
    buffers: Iterable[str],
    trained: Mapping[str, int],
    marked: Iterable[str],
) -> tuple[Any, int]:
    """Returns a C array of struct emad_tensor and its length. The array keeps the data that it points to alive."""
    buffers, marked = set(buffers), set(marked)
    for name in [*pieces, *sorted(buffers | marked)]:
        if name not in tensors:
            raise ValueError(
                f"'{name}' is named in pieces=, buffers= or marked=, but there is no tensor of that name: correct the "
                "name, or remove it there"
            )
    lists = listed(pieces)
    by_name = {source.name: source for source in sources}
    entries: list[CTensor] = []
    for name, tensor in tensors.items():
        flags = _abi.EMAD_TENSOR_BUFFER if name in buffers else trained.get(name, 0) * _abi.EMAD_TENSOR_TRAINED
        flags |= _abi.EMAD_TENSOR_MARKED if name in marked else 0
        if name not in lists:
            entries.append(_entry(name, flags, by_name[name], pieces.get(name)))
        elif lists[name]:
            boxes = enumerate(lists[name])
            entries += [_entry(name, flags, by_name[box_name(name, index)], piece) for index, piece in boxes]
        else:
            entries.append(_absent(name, flags, tensor))
    return (CTensor * max(1, len(entries)))(*entries), len(entries)


def box_name(name: str, index: int) -> str:
    return f"{name}[{index}]"


def _entry(name: str, flags: int, source: Source, given: Any) -> CTensor:
    source.is_buffer = bool(flags & _abi.EMAD_TENSOR_BUFFER)
    piece = check_piece(source, given)
    entry = _named(name, flags, source.dtype, piece.shape if piece else source.shape)
    if piece:
        entry.offset = _numbers(piece.offset)
        entry.extent = _numbers(source.shape)
    return entry


def _absent(name: str, flags: int, tensor: Any) -> CTensor:
    return _named(name, flags | _abi.EMAD_TENSOR_ABSENT, *describe(name, tensor))


def _named(name: str, flags: int, dtype: str, shape: Sequence[int]) -> CTensor:
    entry = CTensor()
    entry.name = _library.text(name, "a tensor's name")
    entry.dtype = DTYPES[dtype][0]
    entry.flags = flags
    entry.dimension_count = len(shape)
    entry.shape = _numbers(shape)
    return entry


def _numbers(values: Sequence[int]) -> Any:
    return (c_uint64 * max(1, len(values)))(*values)
