"""Frozen and dropped shards cost an update nothing. As a program this file is one of two ranks."""

import copy
import sys
from pathlib import Path

import emad.torch
import pytest
import torch
import torch.distributed as dist

DECAY, ROWS, MARK = 0.5, 40_000, 12345
SCHEDULE = f"constant:decay={DECAY};drop=head.*"


class Adapted(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.base = torch.nn.Embedding(ROWS, 64).requires_grad_(False)
        self.down, self.up = torch.nn.Linear(64, 4), torch.nn.Linear(4, 64)
        self.head = torch.nn.Linear(64, 1024)

    def forward(self, tokens):
        hidden = self.base(tokens)
        return self.head(hidden + self.up(self.down(hidden))).square().mean()


def load_base(model):
    state = copy.deepcopy(model.base.state_dict())
    model.base.load_state_dict({"weight": state["weight"] * 2})


CHANGES = {
    "none": lambda model: None,
    "loaded": load_base,
    "a row of one shard": lambda model: model.base.weight.data.to_local()[4321].add_(dist.get_rank()),
    "unfrozen": lambda model: model.base.requires_grad_(),
}


def be_rank(dimension):
    from torch.distributed.device_mesh import init_device_mesh
    from torch.distributed.fsdp import fully_shard
    from torch.distributed.tensor import Shard

    sys.path.append(str(Path(__file__).parents[1] / "support"))
    from stage_memory import replace_in_stages

    mesh = init_device_mesh("cpu", (2,))
    for number, (change, apply) in enumerate(CHANGES.items()):
        torch.manual_seed(number)
        model = fully_shard(Adapted(), mesh=mesh, shard_placement_fn=lambda one: Shard(min(dimension, one.dim() - 1)))
        model.base.weight.data.to_local()[800, 0] = MARK
        optimizer = torch.optim.SGD(model.parameters(), 0.1, momentum=0.5)
        expected = {key: one.full_tensor() for key, one in model.state_dict().items() if "head" not in key}
        promise = {"optimizer": optimizer, "non_blocking": True} if change == "none" else {}
        with emad.torch.ModelEMA(model, schedule=SCHEDULE, name=f"run{number}", **promise) as ema:
            for step in range(10):
                if step == 6:
                    apply(model)
                if step == 6 and change == "none":
                    assert replace_in_stages(MARK, -MARK) > 0
                optimizer.zero_grad()
                model(torch.arange(8)).backward()
                optimizer.step()
                model.head.weight.data.to_local()[0, 0] = step / 1024
                ema.update(model)
                ema.flush()
                for key, average in expected.items():
                    average.lerp_(model.state_dict()[key].full_tensor(), 1 - DECAY)
            if change == "none":
                assert replace_in_stages(MARK, MARK) == 0
                assert replace_in_stages(9 / 1024, 0) == 0
            found = {key: one.full_tensor() for key, one in ema.state_dict()["ema"].items() if key in expected}
            torch.testing.assert_close(found, expected, msg=change)
        with emad.torch.ModelEMA(model, schedule=SCHEDULE, name=f"run{number}", optimizer=optimizer) as ema:
            optimizer.load_state_dict(optimizer.state_dict())
            ema.update(model)
            assert ema.updates == 11


def be_rank_of_flat_shards(use_orig_params):
    from torch.distributed.fsdp import FullyShardedDataParallel as FSDP

    sys.path.append(str(Path(__file__).parents[1] / "support"))
    from frozen_shards import check_frozen_base

    torch.manual_seed(0)
    net = Adapted()
    if not use_orig_params:  # A flat parameter is then frozen as a whole, as with PEFT's wrapping policy.
        net.base = FSDP(net.base, device_id=torch.device("cpu"))
    model = FSDP(net, device_id=torch.device("cpu"), use_orig_params=use_orig_params)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)

    def step():
        optimizer.zero_grad()
        model(torch.arange(8)).backward()
        optimizer.step()

    check_frozen_base(model, net, optimizer, step, lambda: FSDP.summon_full_params(model))


@pytest.mark.skipif(not dist.is_available(), reason="this PyTorch has no process groups")
@pytest.mark.long
@pytest.mark.parametrize("layout", ["flat", "flat with original parameters"])
def test_frozen_flat_shards_are_left_out_and_the_ema_is_right(own_daemon, layout):
    from ranks import run_ranks

    run_ranks(own_daemon, [__file__, layout])


@pytest.mark.skipif(not dist.is_available(), reason="this PyTorch has no process groups")
@pytest.mark.long
@pytest.mark.parametrize("dimension", [0, 1])
def test_frozen_and_dropped_shards_are_left_out_and_the_ema_is_right(own_daemon, dimension):
    from ranks import run_ranks  # not in the ranks, which do not have pytest's fixtures

    run_ranks(own_daemon, [__file__, str(dimension)])


if __name__ == "__main__":
    dist.init_process_group("gloo")
    if sys.argv[1].isdigit():
        be_rank(int(sys.argv[1]))
    else:
        be_rank_of_flat_shards("original" in sys.argv[1])
    dist.destroy_process_group()
