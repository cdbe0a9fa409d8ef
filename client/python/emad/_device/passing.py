"""Copies the weights of one GPU into a staging buffer piece by piece, through a small GPU buffer.

    training stream   ... optimizer | forward, backward            | wait | optimizer ...
    copy stream                     | gather, copy, gather, copy ...      |

With non_blocking=True, the parameters are read during the next forward and backward pass, so the next optimizer step
has to wait for the copy. Module buffers, such as BatchNorm statistics, change in the forward pass, so they are copied
before it starts. By default the training stream waits for the whole copy at once.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from typing import Any

import torch

from .._push.layout import Layout, view_in
from .._tensors import Source, torch_dtype
from .accelerator import copy_stream, current_stream, device_bytes, using
from .launches import Launches
from .snapshot import CopyStream, DeviceBuffer, Gather, is_plain


class Passing:
    """Copies the tensors of one device, using at most `byte_count` bytes of its memory."""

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
        self.copies = CopyStream(device, copy_stream(device), sum(sources[index].bytes for index in indices))
        self._sources, self._layout = sources, layout
        kept = _smallest(sources, [index for index in indices if index in buffers], byte_count // 2)
        kept_bytes = sum(sources[index].bytes for index in kept)
        piece_bytes = min(byte_count - kept_bytes, self.copies.piece_bytes)
        self.byte_count = kept_bytes + piece_bytes
        """The device memory that is actually allocated."""
        self.read_later = [index for index in indices if index not in buffers]
        """The indices of the tensors that the copy still reads after take() has returned."""
        self._kept = Gather(device_bytes(device, kept_bytes), sources, kept, layout, tensors)
        self.buffer = DeviceBuffer(device, self.copies.stream, piece_bytes)
        # The copy is split into pieces: either a Gather, which packs small tensors together, or the index of one tensor
        # that is copied directly. The forward pass modifies module buffers, so take() first saves as many as fit in
        # `_kept`, on the GPU. Pieces with any other module buffer go in `_first`, and the forward pass waits for them.
        self._first: list[Gather | int] = []
        self._rest: list[Gather | int] = []
        for members in _runs(sources, indices, piece_bytes):
            source = sources[members[0]]
            is_alone = len(members) == 1 and (
                source.bytes > piece_bytes or is_plain(tensors[members[0]], torch_dtype(source.dtype))
            )
            is_urgent = any(index in buffers and index not in self._kept.views for index in members)
            (self._first if is_urgent else self._rest).append(
                members[0] if is_alone else Gather(self.buffer.tensor, sources, members, layout, tensors)
            )

    def take(self, tensors: Sequence[torch.Tensor], host: torch.Tensor, launches: Launches) -> Any:
        """Starts copying the tensors to `host`, and returns an event that marks the end of the copy."""
        training, stream = current_stream(self.device), self.copies.stream
        self._kept.gather(tensors, launches)
        tensors = (
            [self._kept.views.get(index, tensor) for index, tensor in enumerate(tensors)]
            if self._kept.views
            else tensors
        )
        stream.wait_event(training.record_event())
        with using(stream):
            if self._first:
                self._download(self._first, tensors, host, launches)
                training.wait_event(stream.record_event())
            self._download(self._rest, tensors, host, launches)
            return stream.record_event()

    def _download(
        self, some: Sequence[Gather | int], tensors: Sequence[torch.Tensor], host: torch.Tensor, launches: Launches
    ) -> None:
        for piece in some:
            if isinstance(piece, int):
                self.copies.download(
                    view_in(host, self._layout.offsets[piece], self._sources[piece]), tensors[piece], launches
                )
            else:
                piece.gather(tensors, launches)
                piece.download(self.copies, host, launches)


def _smallest(sources: Sequence[Source], indices: Sequence[int], byte_count: int) -> list[int]:
    """Returns the indices of as many of the smallest tensors as fit in `byte_count`, in their original order."""
    chosen = set()
    for index in sorted(indices, key=lambda index: sources[index].bytes):
        byte_count -= sources[index].bytes
        if byte_count >= 0:
            chosen.add(index)
    return [index for index in indices if index in chosen]


def _runs(sources: Sequence[Source], indices: Sequence[int], byte_count: int) -> Iterator[list[int]]:
    """Groups consecutive tensors that together fit in `byte_count`. A tensor over half that size is its own group."""
    run: list[int] = []
    room = byte_count
    for index in indices:
        need = byte_count + 1 if 2 * sources[index].bytes > byte_count else sources[index].bytes
        if run and need > room:
            yield run
            run, room = [], byte_count
        run.append(index)
        room -= need
    if run:
        yield run
