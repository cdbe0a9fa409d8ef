"""Every way of resuming gives the uninterrupted run, bit for bit, with its scores; or it says that it cannot.

Each pair of values is tried in every run of the tests. The long ones try all combinations in one process, and with several ranks each
pair again for every class. integrations/ has the callbacks.
"""

import importlib
import importlib.util
import tempfile

import pytest
from conftest import IMPORT_PATH
from ranks import need_gloo, run_ranks
from resume_cases import ALL, AXES, Bench, pairwise, pairwise_by_chance

PAIRWISE = pairwise(ALL)

PROGRAM = """
import os, sys
sys.path[:0] = sys.argv[1].split(os.pathsep)
import torch, torch.distributed.checkpoint.state_dict, torch.distributed.fsdp
from resume_cases import ALL, Bench

torch.distributed.init_process_group("gloo")
bench = Bench(sys.argv[2])
try:
    for case in ALL:
        if str(case) in sys.argv[3:]:
            print(case, flush=True)
            bench.check(case)
finally:
    if bench.is_first:
        bench.daemon.kill()
torch.distributed.destroy_process_group()
"""


# The loaded module is freed at the first forward pass, and only the update after it reads n_averaged.
LATE_COUNT = "AveragedModel-float32-1-1-assignment-absent-single"


def marked(case):
    is_quick = case in PAIRWISE or str(case) == LATE_COUNT
    return pytest.param(case, id=str(case), marks=[] if is_quick else [pytest.mark.long])


@pytest.fixture(scope="module")
def bench():
    with tempfile.TemporaryDirectory(prefix="emad-") as directory:
        made = Bench(directory)
        yield made
        made.close()


@pytest.mark.parametrize("case", [marked(case) for case in ALL if case.topology == "single"])
def test_one_process_resumes(bench, case):
    if case.way in ("dcp", "recipe", "recipe-name"):
        importlib.import_module("torch.distributed.checkpoint.state_dict")
    bench.check(case)


def check_with_ranks(daemon, cases):
    with tempfile.TemporaryDirectory(prefix="emad-") as directory:
        run_ranks(daemon, ["-c", PROGRAM, IMPORT_PATH, directory, *map(str, cases)], seconds=900)


@need_gloo
def test_several_ranks_resume(daemon):
    check_with_ranks(daemon, [case for case in PAIRWISE if case.topology != "single"])


@need_gloo
@pytest.mark.long
@pytest.mark.parametrize("kind", AXES.kind)
def test_several_ranks_resume_each_class(daemon, kind):
    check_with_ranks(
        daemon, pairwise_by_chance(case for case in ALL if case.kind == kind and case.topology != "single")
    )
