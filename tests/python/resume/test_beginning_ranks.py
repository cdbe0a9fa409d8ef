"""Several processes begin a training under a name that has an average: all of them hear the same."""

import pytest
from ranks import need_gloo, run_ranks

pytestmark = [need_gloo, pytest.mark.long]

PROGRAM = """
import copy, sys, time
import torch
import torch.distributed as dist
import emad.torch
from emad._ema.resume import runs

if "shards" in sys.argv:
    from torch.distributed.fsdp import fully_shard

dist.init_process_group("gloo")
rank = dist.get_rank()
decide = runs._recognize


def decide_late(*arguments):
    time.sleep(rank * 0.1)  # the first rank must not begin anew before the others have asked
    return decide(*arguments)


runs._recognize = decide_late


def whole(tensor):
    return (tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor).detach().clone()


def train(kind, name, seed, first, last, checkpoint=None, late=False, decay=0.5):
    '''Returns a checkpoint, the average, and the count of updates.'''
    torch.manual_seed(seed)
    plain = torch.nn.Sequential(torch.nn.Linear(6, 8), torch.nn.Linear(8, 4))
    if checkpoint and not late:
        plain.load_state_dict(checkpoint[0])
    model = torch.nn.parallel.DistributedDataParallel(plain) if kind == "copies" else fully_shard(plain)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    ema = emad.torch.ModelEMA(model, optimizer=optimizer, name=name, schedule=f"constant:decay={decay}", timeout=240)
    if checkpoint and late:
        with torch.no_grad():
            for key, parameter in plain.named_parameters():
                given = checkpoint[0][key]
                parameter.copy_(torch.distributed.tensor.distribute_tensor(given, parameter.device_mesh, parameter.placements)
                                if hasattr(parameter, "placements") else given)
    if checkpoint:
        optimizer.load_state_dict(optimizer.state_dict())
    for step in range(first, last + 1):
        inputs = torch.randn(8, 6, generator=torch.Generator().manual_seed(step))
        optimizer.zero_grad()
        model(inputs).square().mean().backward()
        optimizer.step()
        ema.update(model)
    if last == 4:
        ema.score(accuracy=1)  # This stores the step to which the training goes back.
    kept = {key: whole(value) for key, value in plain.state_dict().items()}
    average = {key: whole(value) for key, value in ema.state_dict()["ema"].items()}
    updates = ema.updates
    dist.barrier()
    ema.close()
    return (kept,), average, updates


def same(one, other):
    for key in one:
        torch.testing.assert_close(one[key], other[key], rtol=0, atol=0)


for kind in sys.argv[2:]:
    name = f"{sys.argv[1]}/{kind}"
    _, expected, _ = train(kind, f"{name}/whole", 0, 1, 12)
    middle, _, _ = train(kind, name, 0, 1, 4)
    for late in (False, True):
        newest, _, updates = train(kind, name, 1, 5, 8, middle, late)
        assert updates == 8, (kind, late, updates)
        _, average, updates = train(kind, name, 1, 5, 12, middle, late)  # it went back
        assert updates == 12, (kind, late, updates)
        same(average, expected)
        _, average, updates = train(kind, name, 2, 1, 3)
        assert updates == 3, (kind, late, updates)
        same(average, train(kind, f"{name}/other-{late}", 2, 1, 3)[1])
        middle, _, _ = train(kind, name, 0, 1, 4)
    for late in (False, True):  # the training is started once without its checkpoint, and gets its average back
        train(kind, name, 2, 1, 3, decay=0.25)
        _, average, updates = train(kind, name, 1, 5, 12, middle, late)
        assert updates == 12, (kind, late, updates)
        same(average, expected)
        middle, _, _ = train(kind, name, 0, 1, 4)
dist.destroy_process_group()
"""

STAGES = """
import sys, time, warnings
import torch
import torch.distributed as dist
import emad.torch
from emad._ema.trainer import EngineTrainer

warnings.filterwarnings("error", "emad")
dist.init_process_group("gloo")
rank, kept, recognize = dist.get_rank(), None, EngineTrainer.recognize


def recognize_late(trainer, checksum, seconds):
    time.sleep(rank * 0.1)  # the frozen stage asks first
    return recognize(trainer, checksum, seconds)


EngineTrainer.recognize = recognize_late
for seed, steps in ((1, 4), (2, 8)):
    torch.manual_seed(seed * rank)
    stage = torch.nn.ModuleDict({f"stage{rank}": torch.nn.Linear(4, 4)})
    optimizer = torch.optim.SGD(stage.parameters(), lr=0.1 * rank)  # the first stage is frozen
    ema = emad.torch.ModelEMA(stage, optimizer=optimizer, name=sys.argv[1], group=dist.group.WORLD, timeout=240)
    if kept:
        stage.load_state_dict(kept)
        optimizer.load_state_dict(optimizer.state_dict())
    for _ in range(4):
        stage[f"stage{rank}"](torch.ones(4)).sum().backward()
        optimizer.step()
        ema.update(stage)
    ema.flush()
    assert ema.updates == steps, ema.updates
    kept = stage.state_dict()
    dist.barrier()
    ema.close()
dist.destroy_process_group()
"""


@pytest.mark.parametrize("kind", ["copies", "shards"])
def test_all_ranks_go_on_or_back_or_begin_anew(daemon, name, kind):
    run_ranks(daemon, ["-c", PROGRAM, name, kind])


def test_a_pipeline_goes_on_where_a_checkpoint_leaves_one_stage_as_it_is(daemon, name):
    run_ranks(daemon, ["-c", STAGES, name])
