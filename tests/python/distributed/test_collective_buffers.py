"""Weights pass through collectives in pieces, whatever the size of a tensor. As a program this file is one rank."""

import contextlib
import sys

import emad.torch
import pytest
import torch
import torch.distributed as dist
from emad._adapters.for_callbacks import CallbackEMA
from emad._device import pieces
from emad._ranks import node_boxes, transfer
from emad._ranks.node_boxes import NodeBox
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils._pytree import tree_flatten

PIECE_BYTES = 32 << 10  # in place of 32 MiB


class Buffers(TorchDispatchMode):
    """Adds up the tensors of each collective as the backend gets them, and notes the largest tensor that is allocated."""

    def __init__(self):
        super().__init__()
        self.collective = self.allocated = 0

    def __torch_dispatch__(self, operator, types, arguments=(), options=None):
        if any(hasattr(kind, "to_local") for kind in types):
            return NotImplemented  # a DTensor comes back with its own collectives
        result = operator(*arguments, **(options or {}))
        tensors = {id(one): one for one in tree_flatten((arguments, result))[0] if isinstance(one, torch.Tensor)}
        if "c10d" in operator.namespace:
            self.collective = max(self.collective, sum(one.nbytes for one in tensors.values()))
        elif "empty" in operator.name():
            self.allocated = max(self.allocated, result.nbytes)
        return result


@contextlib.contextmanager
def bounded(what):
    with Buffers() as buffers:
        yield buffers
    assert 0 < buffers.collective <= 2 * PIECE_BYTES, (what, buffers.collective)
    print(what, flush=True)


def net(layout=None, seed=0):
    from torch.distributed.fsdp import FullyShardedDataParallel, fully_shard
    from torch.distributed.tensor import Shard

    torch.manual_seed(seed)
    model = torch.nn.Sequential(torch.nn.Linear(256, 515, bias=False), torch.nn.Linear(20_000, 3, bias=False))
    if layout == "flat":
        return FullyShardedDataParallel(model, device_id=torch.device("cpu"), use_orig_params=True)
    return model if layout is None else fully_shard(model, shard_placement_fn=lambda _: Shard(int(layout == "columns")))


def check_values(tensors):
    for found, wanted in zip([tensors[name] for name in sorted(tensors)], net().parameters()):
        assert torch.equal(found.full_tensor() if hasattr(found, "full_tensor") else found, wanted)
    assert len(tensors) == 2


def check_calls(layout, directory):
    from safetensors.torch import load_file

    model, other, path = net(layout), net("columns", seed=1), f"{directory}/{layout}.safetensors"
    with bounded("constructor"):
        ema = CallbackEMA(model, name=layout, schedule="constant:decay=0")
        ema.update(model)
    with bounded("save") as buffers:
        ema.save(path)
    assert buffers.allocated <= PIECE_BYTES
    check_values(load_file(path))
    with bounded("average_parameters"), ema.average_parameters(model):
        ema.score(loss=1.0, lower=True)
    with bounded("copy_to"):
        ema.copy_to(model)
    with bounded("a callback's checkpoint"):
        extras = ema.extras(True, with_values=True)
    check_values(extras["values"])
    with bounded("state_dict"):
        state = ema.state_dict()
    check_values(state["ema"])
    ema.close()
    with emad.torch.ModelEMA(other, name=f"{layout}-loaded") as ema:
        with bounded("load_state_dict"):
            ema.load_state_dict(state)
        check_values(ema.state_dict()["ema"])
    with bounded("another layout"):
        ema = emad.torch.ModelEMA(other, name=layout, schedule="constant:decay=0", resume="adapt", updates=1)
    with ema:
        check_values(ema.state_dict()["ema"])


def check_bits():
    """Shards of odd sizes share the words that are added up. Random bits include NaN."""

    def shards_of(rank):
        torch.manual_seed(rank)
        for dtype in (torch.uint8, torch.bfloat16, torch.float64, torch.complex64):
            values = torch.randint(256, (2 * 5001 * dtype.itemsize,), dtype=torch.uint8).view(dtype)
            for number, shard in enumerate((values[::2], values[3], values[:0], values[:2:2])):
                yield NodeBox(f"{rank} {dtype} {number}", (), (), tuple(shard.shape)), shard

    def check(parts, senders):
        found, wanted = dict(parts), {box: shard for rank in senders for box, shard in shards_of(rank)}
        assert found.keys() == wanted.keys()
        assert all(
            torch.equal(*(transfer.bytes_of(one.contiguous()) for one in (found[box], shard)))
            for box, shard in wanted.items()
        )

    rank = dist.get_rank()
    check(transfer.share(list(shards_of(rank)), None, lambda box: not box.tensor.startswith("1")), (0, 2, 3))
    with bounded("an uneven exchange"):  # rank 0 sends to nobody else, and rank 3 gets nothing
        check(transfer.exchange({other: list(shards_of(rank)) for other in range(rank + 1)}, None), range(rank, 4))


@pytest.mark.long
@pytest.mark.skipif(
    torch.__version__ < (2, 8) or not dist.is_available(), reason="this PyTorch cannot shard in these ways on a CPU"
)
@pytest.mark.quick
def test_no_call_has_more_than_two_pieces_in_a_collective(tmp_path):
    from nodes import (
        running_nodes,  # not in the ranks, which do not have the tests' helpers
    )
    from ranks import run_ranks

    with running_nodes(tmp_path) as nodes:
        run_ranks(None, [__file__, tmp_path], world=4, nodes=nodes)


if __name__ == "__main__":
    pieces.PIECE_BYTES, node_boxes._BYTES_AT_ONCE = PIECE_BYTES, 2 * PIECE_BYTES
    dist.init_process_group("gloo")
    check_bits()
    for layout in ("rows", "flat"):
        check_calls(layout, sys.argv[1])
    dist.destroy_process_group()
