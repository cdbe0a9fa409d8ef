"""Each DDP rank finds its place on its node, whichever launcher has started it."""

import pytest
import torch
from emad._group import copies
from nodes import running_nodes
from ranks import need_gloo, run_ranks

BATCH_SCRIPT = {"SLURM_LOCALID": "0", "SLURM_NTASKS": "4"}
# What rank r of four gets on two nodes.
LAUNCHERS = {
    "srun": lambda r: {"SLURM_LOCALID": r % 2, "SLURM_NTASKS": 4},
    "srun and spawn": lambda r: {"SLURM_LOCALID": 0, "SLURM_NTASKS": 2},
    "srun and torchrun": lambda r: {"SLURM_LOCALID": 0, "SLURM_NTASKS": 2, "LOCAL_RANK": r % 2},
    "Open MPI": lambda r: {**BATCH_SCRIPT, "OMPI_COMM_WORLD_LOCAL_RANK": r % 2, "OMPI_COMM_WORLD_SIZE": 4},
    "Open MPI and spawn": lambda r: {**BATCH_SCRIPT, "OMPI_COMM_WORLD_LOCAL_RANK": 0, "OMPI_COMM_WORLD_SIZE": 2},
    "MPICH": lambda r: {**BATCH_SCRIPT, "MPI_LOCALRANKID": r % 2, "PMI_SIZE": 4},
    "MVAPICH": lambda r: {**BATCH_SCRIPT, "MV2_COMM_WORLD_LOCAL_RANK": r % 2},
}

SCRIPT = """
import os, torch, emad.torch

del os.environ["LOCAL_RANK"]
os.environ.update(SLURM_LOCALID="0", SLURM_NTASKS="2")
torch.distributed.init_process_group("gloo")
layer = torch.nn.Linear(1, 1)
torch.nn.init.zeros_(layer.weight)
model = torch.nn.parallel.DistributedDataParallel(layer)
with emad.torch.ModelEMA(model, schedule="constant:decay=0.5", name="net") as ema:
    torch.nn.init.ones_(layer.weight)
    ema.update(model)
    ema.update(model)
    assert ema.ema.weight.item() == 0.75
    torch.distributed.barrier()
"""


@pytest.mark.parametrize("launcher", LAUNCHERS)
@pytest.mark.parametrize("rank", range(4))
def test_the_local_rank_follows_from_the_variables(monkeypatch, launcher, rank):
    monkeypatch.setattr(torch.distributed, "get_rank", lambda: rank)
    monkeypatch.setattr(torch.distributed, "get_world_size", lambda: 4)
    for variable, value in LAUNCHERS[launcher](rank).items():
        monkeypatch.setenv(variable, str(value))
    assert copies._local_rank() == rank % 2


@need_gloo
@pytest.mark.long
def test_ranks_that_slurm_tasks_have_spawned_train_on_two_nodes(tmp_path):
    with running_nodes(tmp_path) as nodes:
        run_ranks(None, ["-c", SCRIPT], world=4, nodes=nodes)
