"""Copies the weights of one GPU into a stage through a small buffer, piece by piece.

    training stream   ... optimizer | forward, backward            | wait | optimizer ...
    copy stream                     | gather, copy, gather, copy ...      |

The parameters are read during the next forward and backward pass, so the next optimizer step has to wait for the copy. The model's
buffers, which a forward pass changes, are copied on the device before that pass.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import Any

import torch

from .._push.layout import Layout, view_in
from .._tensors import Source
from . import pieces
from .accelerator import current_stream, device_bytes, using
from .snapshot import CopyStream, Gather


class Passing:
    """The tensors of a device, of whose memory at most byte_count may be used."""

    def __init__(
        self,
        device: torch.device,
        sources: Sequence[Source],
        indices: Sequence[int],
        layout: Layout,
        tensors: Sequence[torch.Tensor],
        *,
        byte_count: int,
        buffers: Collection[int],
    ):
        self.device = device
        self.copies = CopyStream(device)
        self._sources, self._layout = sources, layout
        kept = _smallest(sources, [index for index in indices if index in buffers], byte_count // 2)
        kept_bytes = sum(sources[index].bytes for index in kept)
        piece_bytes = min(byte_count - kept_bytes, pieces.PIECE_BYTES)
        self.byte_count = kept_bytes + piece_bytes
        """Of the device memory that it takes."""
        self.read_later = [index for index in indices if index not in buffers]
        """Indices of the tensors that are still read after take() has returned and the training stream has continued."""
        self._kept = Gather(device_bytes(device, kept_bytes), sources, kept, layout, tensors)
        memory = device_bytes(device, piece_bytes)
        # A piece is several small tensors, or the index of one that is too large for the buffer and is copied from where it is.
        self._first: list[Gather | int] = []  # with buffers that had no room in _kept: the forward pass waits for these
        self._rest: list[Gather | int] = []
        for members in _runs(sources, indices, piece_bytes):
            is_alone = sources[members[0]].bytes > piece_bytes
            is_urgent = any(index in buffers and index not in self._kept.views for index in members)
            (self._first if is_urgent else self._rest).append(members[0] if is_alone else Gather(memory, sources, members, layout, tensors))

    def take(self, tensors: Sequence[torch.Tensor], host: torch.Tensor) -> Any:
        """Starts a copy of the tensors. Returns the event after it."""
        training, stream = current_stream(self.device), self.copies.stream
        self._kept.gather(tensors)
        tensors = [self._kept.views.get(index, tensor) for index, tensor in enumerate(tensors)] if self._kept.views else tensors
        stream.wait_event(training.record_event())
        with using(stream):
            if self._first:
                self._download(self._first, tensors, host)
                training.wait_event(stream.record_event())
            self._download(self._rest, tensors, host)
            return stream.record_event()

    def _download(self, some: Sequence[Gather | int], tensors: Sequence[torch.Tensor], host: torch.Tensor) -> None:
        for piece in some:
            if isinstance(piece, int):
                self.copies.download(view_in(host, self._layout.offsets[piece], self._sources[piece]), tensors[piece])
            else:
                piece.gather(tensors)
                piece.download(self.copies, host)


def _smallest(sources: Sequence[Source], indices: Sequence[int], byte_count: int) -> list[int]:
    """As many of the tensors as fit into byte_count, in their order."""
    chosen = set()
    for index in sorted(indices, key=lambda index: sources[index].bytes):
        byte_count -= sources[index].bytes
        if byte_count >= 0:
            chosen.add(index)
    return [index for index in indices if index in chosen]


def _runs(sources: Sequence[Source], indices: Sequence[int], byte_count: int) -> Iterator[list[int]]:
    """Groups consecutive tensors that fit into byte_count together. A larger one is a group by itself."""
    run: list[int] = []
    room = byte_count
    for index in indices:
        if run and sources[index].bytes > room:
            yield run
            run, room = [], byte_count
        run.append(index)
        room -= sources[index].bytes
    if run:
        yield run
