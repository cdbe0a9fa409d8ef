"""The ranks that tests start have gloo groups with one worker thread."""

import pytest
from gloo_workers import HAS_RACE
from ranks import need_gloo, run_ranks

PROGRAM = """
import torch, torch.distributed as dist
dist.init_process_group("gloo")
for group in (dist.group.WORLD, dist.new_group()):
    assert group._get_backend(torch.device("cpu")).options._threads == 1
    dist.barrier(group)
"""


@pytest.mark.skipif(not HAS_RACE, reason="the race is known only in PyTorch 2.13")
@need_gloo
@pytest.mark.long
def test_each_group_has_one_worker(daemon):
    run_ranks(daemon, ["-c", PROGRAM])
