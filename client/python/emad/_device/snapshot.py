"""Copies the weights of one GPU into a stage, by way of a full copy on that GPU.

    training stream   ... optimizer | gather | forward, backward, optimizer | gather ...
    copy stream                              | piece, piece, ...            | piece ...

The gather copies all weights into one buffer, with one call for each dtype. After that they may change by any means, and the buffer
goes to the host during the next step. passing.py has the other way, which needs no such buffer.
"""

from __future__ import annotations

import functools
import logging
import os
from collections.abc import Callable, Sequence
from operator import itemgetter
from typing import Any

import torch

from .._push.layout import Layout, view_in
from .._tensors import Source
from .accelerator import copy_each, copy_stream, current_stream, device_bytes, using
from .launches import Launches
from .pieces import in_pieces, piece_bytes_for

_log = logging.getLogger("emad")


class CopyStream:
    """A stream whose copies to the host let other streams' copies, such as that of loss.item(), go between them."""

    def __init__(self, device: torch.device, byte_count: int):
        """byte_count: of all that an update copies from the device."""
        self.stream = copy_stream(device)
        if device.type == "cuda" and os.environ.get("CUDA_DEVICE_MAX_CONNECTIONS", "").strip() == "1":
            _log_one_queue()
        self.piece_bytes = piece_bytes_for(byte_count)
        self._counter = device_bytes(device, 1)
        self._run_bytes = 0  # copied since the stream's last kernel

    def download(self, target: torch.Tensor, value: torch.Tensor, launches: Launches) -> None:
        """Starts a copy to the host. The stream must be the current one."""
        for there, here in in_pieces(target, value, self.piece_bytes if is_plain(value, target.dtype) else None):
            byte_count = there.numel() * there.element_size()
            # A GPU has one copy engine for each direction. It ignores priorities, and stays with a stream until that runs a kernel:
            # https://github.com/meta-pytorch/torchrec/pull/4315
            if self._run_bytes + byte_count > self.piece_bytes:
                self._counter.add_(1)
                self.on_kernel()
            there.copy_(here, non_blocking=True)
            self._run_bytes += byte_count
            launches.add(1)

    def on_kernel(self) -> None:
        """The stream runs a kernel, or waits for one, before its next copy."""
        self._run_bytes = 0


@functools.cache
def _log_one_queue() -> None:
    """With one work queue a GPU starts the kernels of all streams in the order of their launch (CUDA Programming Guide,
    "CUDA Environment Variables"). So the forward pass waits for the kernels between the pieces, and they for the copy.
    """
    _log.warning(
        "with CUDA_DEVICE_MAX_CONNECTIONS=1 all streams share one work queue, so the step after an update may wait for "
        'nearly the whole copy of the weights. every="auto" cannot see that wait: pass a number, such as every=10'
    )


def is_plain(tensor: torch.Tensor, dtype: torch.dtype) -> bool:
    """Whether PyTorch copies a tensor to the host in this dtype without a temporary one on the device."""
    return tensor.dtype == dtype and tensor.is_contiguous()


class Gather:
    """Some tensors, copied into device memory one after the other, in the order of a stage."""

    def __init__(
        self,
        buffer: torch.Tensor,
        sources: Sequence[Source],
        indices: Sequence[int],
        layout: Layout,
        tensors: Sequence[torch.Tensor],
    ):
        self.views: dict[int, torch.Tensor] = {}
        """Where each tensor is in the buffer, by its index."""
        self._buffer = buffer
        self._ranges: list[list[int]] = []  # of neighbours in the stage: offset there, offset here, bytes
        groups: dict[tuple[str, torch.dtype, bool], list[int]] = {}
        end = 0  # the widest elements come first in a stage, so that all are aligned here too
        for index in indices:
            source, offset = sources[index], layout.offsets[index]
            if self._ranges and sum(self._ranges[-1][::2]) == offset:
                self._ranges[-1][2] += source.bytes
            else:
                self._ranges.append([offset, end, source.bytes])
            self.views[index] = view_in(buffer, end, source)
            end += source.bytes
            # One channels_last tensor, or one of another dtype, would make PyTorch launch a kernel for each tensor of its group.
            groups.setdefault((source.dtype, tensors[index].dtype, tensors[index].is_contiguous()), []).append(index)
        self._groups = [(_picker(members), [self.views[index] for index in members]) for members in groups.values()]
        self._kernel_count = sum(
            1 if is_contiguous else len(members) for (_, _, is_contiguous), members in groups.items()
        )

    def gather(self, tensors: Sequence[torch.Tensor], launches: Launches) -> None:
        for pick, views in self._groups:
            copy_each(views, pick(tensors))
        launches.add(self._kernel_count)

    def download(self, stream: CopyStream, host: torch.Tensor, launches: Launches) -> None:
        """Call it after gather()."""
        stream.on_kernel()
        for there, here, length in self._ranges:
            stream.download(host[there : there + length], self._buffer[here : here + length], launches)


class Gathered:
    """The tensors of a device that has a buffer for all of them."""

    read_later: Sequence[int] = ()
    """Indices of the tensors that are still read when take() has returned."""

    def __init__(
        self,
        device: torch.device,
        sources: Sequence[Source],
        indices: Sequence[int],
        layout: Layout,
        tensors: Sequence[torch.Tensor],
    ):
        self.device = device
        buffer = device_bytes(device, sum(sources[index].bytes for index in indices))
        self.copies = CopyStream(device, len(buffer))
        self._all = Gather(buffer, sources, indices, layout, tensors)

    def take(self, tensors: Sequence[torch.Tensor], host: torch.Tensor, launches: Launches) -> Any:
        """Starts a copy of the tensors as they are. Returns the event after it."""
        self._all.gather(tensors, launches)
        self.copies.stream.wait_event(current_stream(self.device).record_event())
        with using(self.copies.stream):
            self._all.download(self.copies, host, launches)
            return self.copies.stream.record_event()


def _picker(indices: Sequence[int]) -> Callable[[Sequence[Any]], Sequence[Any]]:
    """A function that picks the members with these indices from a sequence."""
    return itemgetter(*indices) if len(indices) > 1 else lambda members: [members[index] for index in indices]
