"""Saves an EMA that is sharded across the daemons of several nodes to one file.

Rank 0 writes the file. It receives the other shards piece by piece from the first rank of each node.
"""

from __future__ import annotations

import contextlib
import json
import math
import os
from collections.abc import Collection, Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import torch

from .._base.safetensors import TIED, header_bytes
from .._client import Exported
from .._device.pieces import split
from .._errors import ArgumentError, Error, LimitError, error_from
from .._files.torch_files import create_like, is_torch_name, replace_durably, temporary_for, written_as_called
from .._models.tied import as_attribute
from .._ranks.node_boxes import (
    MARK,
    STEPS,
    NodeBox,
    Parts,
    batches,
    box_of,
    cut,
    within,
)
from .._ranks.transfer import bytes_of
from .._tensors import DTYPES, describe
from .._view import View, stored_in

if TYPE_CHECKING:
    from .shards import Plan

_E4M3_MAX = 464.0  # float8_e4m3fn rounds values up to this to its maximum, 448; larger ones overflow


class _Image(NamedTuple):
    """Describes the shard of the EMA that one node's daemon stores."""

    step: int
    updates: int
    metadata: dict[str, str]
    tensors: dict[str, tuple[tuple[int, ...], str]]
    """Maps the name of each of the daemon's tensors to its shape and dtype."""


class _Tensor(NamedTuple):
    name: str
    shape: tuple[int, ...]
    dtype: str
    parts: list[tuple[int, str, NodeBox]]
    """Each shard's sending rank, its name at that rank's daemon, and its position in the full tensor."""

    @property
    def bytes(self) -> int:
        return int(torch.Size(self.shape).numel()) * int(DTYPES[self.dtype][1])


class _Piece(NamedTuple):
    """A slice of a tensor that takes up a contiguous byte range of the file."""

    box: NodeBox
    byte_count: int
    own: Parts
    """The values that this rank contributes to the piece."""
    overflow_count: int
    refusal: Error | None


def save(plan: Plan, views: tuple[View, View] | None, path: str | os.PathLike[str], tied_once: bool) -> Exported:
    """Writes the EMA of all nodes to one file. This is a collective: all ranks must call it.

    For `views`, the first rank of each node passes two views of its daemon's EMA, and the other ranks pass None. The
    first view is cast to the file's dtype, and is written. The second is not cast, and is used to count the values that
    overflowed in the cast.
    """
    gathered = plan.all_gather("list the tensors to save", views and _image_of(views[0]))
    images: dict[int, _Image] = {rank: image for rank, image in enumerate(gathered) if image}
    first = images[0]
    tensors = _tensors_of(images)
    if tied_once:
        tensors = [tensor for tensor in tensors if tensor.name not in plan.tied]
    file = (
        _File(path, _with_ties(first.metadata, plan.tied, {tensor.name for tensor in tensors}), tensors)
        if plan.is_first
        else None
    )
    failure: Exception | None = None
    overflows: list[tuple[str, int]] = []
    pieces = (piece for tensor in tensors if tensor.bytes for piece in _pieces_of(tensor, plan.number, views))
    for batch in batches(pieces, lambda piece: piece.byte_count):
        overflows += [(piece.box.tensor, piece.overflow_count) for piece in batch if piece.overflow_count]
        failure = failure or next((piece.refusal for piece in batch if piece.refusal), None)
        sent = [] if plan.is_first else [part for piece in batch for part in piece.own]
        parts: dict[str, list[tuple[NodeBox, torch.Tensor]]] = {}
        for part in plan.share(sent, lambda _: plan.is_first):
            parts.setdefault(part[0].tensor, []).append(part)
        if file is not None and failure is None:
            try:
                for box, _, own, *_ in batch:
                    file.write(cut(box.offset, box.extent, [*own, *parts.get(box.tensor, ())]))
            except OSError as error:  # raise it later, because the other ranks keep sending
                failure = error
    try:
        for view in views or ():
            view.check()
    except Exception as error:  # noqa: BLE001  # the other ranks are waiting, and must get the error too
        failure = failure or error
    try:
        plan.raise_if_any_failed(failure, "save the EMA")
        plan.raise_if_any_failed(None if file is None else file.finish(), "save the EMA")
    finally:
        if file is not None:
            file.drop()
    lost = [(name, count) for some in plan.all_gather("the overflows", overflows) for name, count in some if count]
    mine = file and file.byte_count, views and (views[0].version, views[0].decay)
    byte_count, facts = plan.all_gather("the file", mine)[0]
    return Exported(
        facts[0],
        first.step,
        first.updates,
        facts[1],
        byte_count,
        sum(count for _, count in lost),
        lost[0][0] if lost else None,
    )


def save_parts(
    parts: Mapping[str, Parts], dtype: torch.dtype | None, path: str | os.PathLike[str], metadata: dict[str, str],
    plan: Plan | None,
) -> dict[str, int]:  # fmt: skip
    """Writes tensors from this process's memory, and returns the overflow count of each tensor that has overflows.

    Floating-point tensors are cast to `dtype`. If `plan` is given, this is a collective: all ranks must call it, and
    rank 0 receives all shards and writes the file.
    """
    kinds = {name: (box.shape, values.dtype) for name, ((box, values), *_) in parts.items()}
    if plan is not None:
        kinds = {
            name: kind
            for of_rank in plan.all_gather("list the tensors to save", kinds)
            for name, kind in of_rank.items()
        }
        metadata = _with_ties(metadata, plan.tied, kinds)
    dtypes = {name: dtype if dtype is not None and own.is_floating_point else own for name, (_, own) in kinds.items()}
    likes = ((name, shape, torch.empty(0, dtype=dtypes[name], device="cpu")) for name, (shape, _) in kinds.items())
    tensors = [_Tensor(name, shape, describe(name, like)[0], []) for name, shape, like in likes]
    tensors.sort(key=_file_order)
    file = _File(path, metadata, tensors) if plan is None or plan.is_first else None
    overflows: dict[str, int] = {}
    failure: Exception | None = None
    with contextlib.ExitStack() as stack:
        if file is not None:
            stack.callback(file.drop)
        for tensor in (one for one in tensors if one.bytes):
            own = parts.get(tensor.name, ())
            own = own if plan is None else plan.share(own, lambda _: plan.is_first)
            if file is not None and failure is None:
                before = cut((0,) * len(tensor.shape), tensor.shape, own)
                try:
                    values = before.to(dtypes[tensor.name])
                    overflows[tensor.name] = _overflow_count(tensor, values, before)
                    file.write(values)
                except (OSError, LimitError) as error:  # raise it later, because the other ranks keep sending
                    failure = error
        if failure := failure or (None if file is None else file.finish()):
            raise failure
    return {name: count for name, count in overflows.items() if count}


def _file_order(tensor: _Tensor) -> tuple[int, str]:
    """Returns a sort key that puts the widest dtypes first, so that all tensors in the file are aligned."""
    return -DTYPES[tensor.dtype][1], tensor.name


def _image_of(view: View) -> _Image:
    stored = {name: stored_in(view, name) for name in view if name != STEPS}
    tensors = {name: (one.shape, one.served_dtype) for name, one in stored.items()}
    metadata = view.image_metadata
    attributes = json.loads(metadata.get("emad.attributes") or "{}")
    attributes.pop(MARK, None)
    metadata["emad.attributes"] = json.dumps(attributes, separators=(",", ":"), ensure_ascii=False)
    if view.dtype is not None:
        metadata["emad.dtype"] = view.dtype
    return _Image(view.step, view.updates, metadata, tensors)


def _with_ties(metadata: dict[str, str], tied: Mapping[str, str], names: Collection[str]) -> dict[str, str]:
    """Returns `metadata` with tied weights listed by their full tensors' names, instead of their shards' names."""
    attributes = {key: value for key, value in json.loads(metadata["emad.attributes"]).items() if key != TIED}
    attributes.update({TIED: as_attribute(tied, set(names) - tied.keys())} if tied else {})
    return {**metadata, "emad.attributes": json.dumps(attributes, separators=(",", ":"), ensure_ascii=False)}


def _tensors_of(images: dict[int, _Image]) -> list[_Tensor]:
    """Returns the full tensors, each with its shards, in the order in which they are written."""
    found: dict[str, _Tensor] = {}
    for rank, image in images.items():
        for key, (shape, dtype) in image.tensors.items():
            box = box_of(key, shape)
            tensor = found.setdefault(box.tensor, _Tensor(box.tensor, box.shape, dtype, []))
            if not any(other.has(box.offset, box.extent) for _, _, other in tensor.parts):
                tensor.parts.append((rank, key, box))
    return sorted(found.values(), key=_file_order)


def _pieces_of(tensor: _Tensor, rank: int, views: tuple[View, View] | None) -> Iterator[_Piece]:
    held = [
        (box, views[0].tensor(key), views[1].tensor(key))
        for sender, key, box in tensor.parts
        if views and sender == rank
    ]
    width = DTYPES[tensor.dtype][1]
    for index in split(tensor.shape, width):
        runs = [range(count) for count in tensor.shape]
        runs[: len(index)] = [run[at if isinstance(at, slice) else slice(at, at + 1)] for run, at in zip(runs, index)]
        piece = NodeBox(tensor.name, tensor.shape, tuple(run.start for run in runs), tuple(map(len, runs)))
        own, overflow_count, refusal = [], 0, None
        for box, values, before in held:
            if shared := box.shared_with(piece.offset, piece.extent):
                place = within(shared, box.offset)
                own.append((NodeBox(tensor.name, tensor.shape, *shared), values[place]))
                try:
                    overflow_count += _overflow_count(tensor, values[place], before[place])
                except LimitError as error:  # raise it later, because the other ranks keep sending
                    refusal = error
        yield _Piece(piece, math.prod(piece.extent) * width, own, overflow_count, refusal)


def _overflow_count(tensor: _Tensor, values: torch.Tensor, before: torch.Tensor) -> int:
    """Counts the finite values that became infinite or were clamped in the cast to the file's dtype.

    Raises LimitError unless all of them are negative, as in masks, which mean the same with minus infinity.
    """
    if before.dtype == values.dtype:
        return 0
    is_clamped = values.dtype == torch.float8_e4m3fn
    lost = before.isfinite() & (before.abs() > _E4M3_MAX if is_clamped else ~values.float().isfinite())
    if (lost & (before > 0)).any():
        text = f"a value in tensor '{tensor.name}' is too large for {tensor.dtype}: choose a wider dtype"
        raise error_from(LimitError.code, LimitError.name, text)
    return int(lost.sum())


class _File:
    """Writes a safetensors file atomically, through a temporary file."""

    def __init__(self, path: str | os.PathLike[str], metadata: dict[str, str], tensors: list[_Tensor]):
        self._path = os.fspath(path)
        self._cleanup = contextlib.ExitStack()
        header, size = header_bytes(((one.name, one.dtype, one.shape, one.bytes) for one in tensors), metadata)
        self.byte_count = len(header) + size
        self._failure: OSError | ArgumentError | None = None
        try:
            is_torch_name(Path(self._path))  # This raises for a format that emad does not write.
            self._temporary = self._cleanup.enter_context(temporary_for(Path(self._path)))
            self._file = self._cleanup.enter_context(create_like(self._temporary, Path(self._path)))
            self._file.write(header)
        except (OSError, ArgumentError) as error:
            self._failure = error

    def write(self, values: torch.Tensor) -> None:
        if self._failure is not None:
            raise self._failure
        self._file.write(bytes_of(values).numpy().data)

    def finish(self) -> Exception | None:
        try:
            if self._failure is not None:
                raise self._failure
            self._file.flush()
            os.fsync(self._file.fileno())
            self._file.close()
            with written_as_called(self._path) as path:
                replace_durably(self._temporary, path)
        except (OSError, ArgumentError) as error:
            return error
        finally:
            self.drop()
        return None

    def drop(self) -> None:
        with contextlib.suppress(OSError):
            self._cleanup.close()
