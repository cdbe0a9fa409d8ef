"""Moves shards between ranks through fixed-size buffers, because NCCL needs a collective's buffers on the GPU.

In share(), the shards of all ranks form one byte sequence, which passes through a buffer piece by piece. Each rank
writes its own bytes into a zeroed buffer, and an all-reduce sums the buffers. Unlike a gather, this needs no padding to
the largest shard. Unlike an all-to-all, it needs no pairwise connections, for which NCCL allocates more GPU memory.
"""

from __future__ import annotations

import itertools
import math
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import Any

import torch

from .._device import pieces
from . import rendezvous
from .node_boxes import NodeBox, Parts

_Placed = list[tuple[int, torch.Tensor]]  # The bytes of some shards, each with its offset in the byte sequence.


def share(own: Parts, group: Any, is_wanted: Callable[[NodeBox], bool]) -> list[tuple[NodeBox, torch.Tensor]]:
    """All-gathers the ranks' `own` shards, and returns on the CPU the shards that `is_wanted` accepts.

    This is a collective: all ranks must call it. A slice that several ranks hold is sent only once.
    """
    here = {box: pieces.to_cpu(values).contiguous() for box, values in own}
    offers: list[Any] = [None] * torch.distributed.get_world_size(group)
    torch.distributed.all_gather_object(offers, {box: values.dtype for box, values in here.items()}, group=group)
    senders: dict[NodeBox, tuple[int, torch.dtype]] = {}
    for rank, offer in enumerate(offers):
        for box, dtype in offer.items():
            senders.setdefault(box, (rank, dtype))
    sent: _Placed = []
    received: _Placed = []
    found, end, own_rank = [], 0, torch.distributed.get_rank(group)
    for box, (rank, dtype) in senders.items():
        if rank == own_rank:
            sent.append((end, bytes_of(here[box])))
        if is_wanted(box):
            if rank != own_rank:
                here[box] = torch.empty(box.extent, dtype=dtype, device="cpu")
                received.append((end, bytes_of(here[box])))
            found.append((box, here[box]))
        end += _byte_count(box, dtype)
    _transmit(sent, received, end, group)
    return found


def exchange(sent: Mapping[int, Parts], group: Any) -> list[tuple[NodeBox, torch.Tensor]]:
    """Sends the CPU shards `sent[rank]` to each rank, and returns the shards addressed to this rank.

    This is a collective: all ranks must call it. Unlike in share(), a rank receives only the bytes meant for it.
    """
    own_rank, ranks = torch.distributed.get_rank(group), range(torch.distributed.get_world_size(group))
    others = {rank: parts for rank, parts in sent.items() if parts and rank != own_rank}
    offers: list[Any] = [None] * len(ranks)
    torch.distributed.all_gather_object(
        offers, {rank: [(box, one.dtype) for box, one in parts] for rank, parts in others.items()}, group=group
    )
    sizes = {
        (source, target): sum(itertools.starmap(_byte_count, boxes))
        for source in ranks
        for target, boxes in offers[source].items()
    }
    found = [
        [(box, torch.empty(box.extent, dtype=dtype, device="cpu")) for box, dtype in offer.get(own_rank, ())]
        for offer in offers
    ]
    outgoing, incoming = [_placed(others.get(rank, ())) for rank in ranks], list(map(_placed, found))
    peer_count = max(1, *map(len, offers), *Counter(target for _, target in sizes).values())
    step = max(1, pieces.PIECE_BYTES // 2 // peer_count)  # The bytes that each pair of ranks exchanges per round.
    for begin in range(0, max(sizes.values(), default=0), step):
        counts = Counter({pair: min(step, size - begin) for pair, size in sizes.items() if size > begin})
        _send_pieces(
            outgoing,
            incoming,
            begin,
            [counts[own_rank, rank] for rank in ranks],
            [counts[rank, own_rank] for rank in ranks],
            group,
        )
    return [*sent.get(own_rank, ()), *itertools.chain(*found)]


def bytes_of(values: torch.Tensor) -> torch.Tensor:
    """Returns a flat uint8 view of a contiguous tensor.

    as_strided() is needed because a one-element tensor is contiguous with any stride, but view() requires stride 1.
    """
    return values.as_strided((values.numel(),), (1,)).view(torch.uint8)


def _byte_count(box: NodeBox, dtype: torch.dtype) -> int:
    return math.prod(box.extent) * int(torch.empty(0, dtype=dtype, device="cpu").element_size())


def _placed(parts: Parts) -> _Placed:
    shards = [bytes_of(values.contiguous()) for _, values in parts]
    return list(zip(itertools.accumulate(map(len, shards), initial=0), shards))


def _send_pieces(
    sent: list[_Placed],
    received: list[_Placed],
    begin: int,
    send_counts: list[int],
    receive_counts: list[int],
    group: Any,
) -> None:
    """Runs one all-to-all that exchanges the given byte counts with each rank, starting at offset `begin`."""
    source, target = (
        torch.empty(sum(counts), dtype=torch.uint8, device=rendezvous.device(group))
        for counts in (send_counts, receive_counts)
    )
    for piece, shards in zip(source.split(send_counts), sent):
        for inside, values in _overlaps(piece, begin, shards):
            inside.copy_(values)
    torch.distributed.all_to_all_single(target, source, receive_counts, send_counts, group=group)
    for piece, shards in zip(target.split(receive_counts), received):
        for inside, values in _overlaps(piece, begin, shards):
            values.copy_(inside)


def _transmit(sent: _Placed, received: _Placed, byte_count: int, group: Any) -> None:
    buffer = torch.empty(
        -(-min(byte_count, pieces.PIECE_BYTES) // 4), dtype=torch.int32, device=rendezvous.device(group)
    )
    for begin in range(0, byte_count, pieces.PIECE_BYTES):
        words = buffer[: -(-(byte_count - begin) // 4)].zero_()
        for inside, values in _overlaps(words.view(torch.uint8), begin, sent):
            inside.copy_(values)
        torch.distributed.all_reduce(words, group=group)
        for inside, values in _overlaps(words.view(torch.uint8), begin, received):
            values.copy_(inside)


def _overlaps(piece: torch.Tensor, begin: int, shards: _Placed) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
    """Yields matching views of `piece`, which starts at offset `begin`, and of each shard that overlaps it."""
    for offset, values in shards:
        first, end = max(begin, offset), min(begin + len(piece), offset + len(values))
        if first < end:
            yield piece[first - begin : end - begin], values[first - offset : end - offset]
