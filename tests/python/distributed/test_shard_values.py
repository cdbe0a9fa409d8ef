"""Averages in the place of sharded weights, in one process."""

import pytest
import torch
from emad._ranks.boxes import flat_boxes
from emad._ranks.held import Held
from emad._ranks.shard_values import overwriting
from ranks import need_gloo, run_ranks


def test_a_flat_parameter_is_kept_once_for_all_tensors_in_it():
    flat = torch.arange(12.0)
    held = {
        name: Held(name, (4,), flat.dtype, False, flat_boxes((4,), 0, 4, 4 * index), lambda: flat)
        for index, name in enumerate("abc")
    }
    with overwriting(torch.nn.Module()) as lent:
        lent.put(held, {name: torch.full((4,), -1.0) for name in held})
        assert (flat == -1).all()
        assert sum(saved.numel() for saved in lent._swap._saved.values()) == flat.numel()
    assert torch.equal(flat, torch.arange(12.0))


ALL_PLACEMENTS = """
import itertools
import torch
import torch.distributed as dist
from torch.distributed.tensor import Replicate, Shard, distribute_tensor, init_device_mesh
from emad._ranks.shard_values import whole_of

dist.init_process_group("gloo")
mesh = init_device_mesh("cpu", (2, 2))
whole = torch.arange(15.0).view(5, 3)
layouts = itertools.product([Shard(0), Shard(1), Replicate()], repeat=2)
tensors = [distribute_tensor(whole, mesh, layout) for layout in layouts]
for tensor in tensors:
    assert torch.equal(whole_of(tensor), whole), tensor.placements
dist.destroy_process_group()
"""


@need_gloo
@pytest.mark.long
def test_shards_of_any_placement_are_put_together(daemon):
    run_ranks(daemon, ["-c", ALL_PLACEMENTS], world=4)


UNEVEN_STRIDES = """
import sys
import emad.torch
import torch
import torch.distributed as dist
from torch.distributed.fsdp import fully_shard
from torch.distributed.tensor import init_device_mesh
from torch.distributed.tensor.parallel import ColwiseParallel, parallelize_module

dist.init_process_group("gloo")
mesh = init_device_mesh("cpu", (2, 2), mesh_dim_names=("fsdp", "tp"))


def net():
    return torch.nn.Sequential(*(torch.nn.Linear(1, rows, bias=False) for rows in (7, 10, 12, 14)))


model = net()
expected = {key: value.clone() for key, value in model.state_dict().items()}
for value in (*expected.values(), *model.state_dict().values()):
    value.copy_(torch.arange(1.0, len(value) + 1)[:, None])
fully_shard(parallelize_module(model, mesh["tp"], {"*": ColwiseParallel()}), mesh=mesh["fsdp"])
with emad.torch.ModelEMA(model, name=f"{sys.argv[1]}/saved") as ema:
    state = ema.state_dict()
with emad.torch.ModelEMA(fully_shard(net()), name=sys.argv[1]) as ema, emad.Client() as client:
    ema.load_state_dict(state)
    dist.barrier()
    with client.view(sys.argv[1]) as view:
        torch.testing.assert_close(view.state_dict(), expected, rtol=0, atol=0)
    dist.barrier()
dist.destroy_process_group()
"""


@need_gloo
@pytest.mark.skipif(
    torch.__version__ < (2, 8), reason="this PyTorch cannot shard unevenly with FSDP2 and tensor parallelism"
)
def test_a_state_of_fsdp2_with_tensor_parallelism_and_uneven_shards_loads_in_another_layout(daemon, name):
    run_ranks(daemon, ["-c", UNEVEN_STRIDES, name], world=4)
