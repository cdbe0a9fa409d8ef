"""Without torchrun the store ends with rank 0, and PyTorch prints a C++ stack trace for each later request to it."""

import pytest
from ranks import need_gloo, run_ranks

pytestmark = [need_gloo, pytest.mark.long]

PROGRAM = """
import os, pathlib, sys, time
import torch
import torch.distributed as dist
import emad.torch


def is_running(process):
    try:
        return "Threads:\\t1\\n" not in (status := pathlib.Path(f"/proc/{process}/status").read_text()) or "zombie" not in status
    except OSError:
        return False


dist.init_process_group("gloo")
name, updates = sys.argv[1], int(sys.argv[2])
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(8, 8))
optimizer = torch.optim.SGD(model.parameters(), 0.1)
ema = emad.torch.ModelEMA(model, name=name, optimizer=optimizer, resume="auto", timeout=240)
for _ in range(updates):
    model(torch.ones(8)).sum().backward()
    optimizer.step()
    ema.update(model)
first = [os.getpid()]
dist.broadcast_object_list(first)
dist.barrier()
while dist.get_rank() and is_running(first[0]):
    time.sleep(0.05)
with ema.average_parameters(model):
    print("EMA", model.module.weight.sum().item())
dist.destroy_process_group()
"""


@pytest.mark.parametrize("counts", [[0], [4, 0, 4]], ids=["new", "used"])
def test_a_replica_reads_and_exits_without_a_stack_trace(daemon, name, counts):
    for updates in counts:
        first, second = run_ranks(daemon, ["-c", PROGRAM, name, str(updates)])
        assert second.startswith("EMA") and second.splitlines() == [
            line for line in first.splitlines() if line.startswith("EMA")
        ]
