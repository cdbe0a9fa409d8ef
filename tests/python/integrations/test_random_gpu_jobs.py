"""Random jobs on two ranks of the simulated device, with default options and past the choice of every="auto".

EMAD_TEST_JOBS=FIRST:END plays the jobs with these seeds, in batches that share their processes. See gpu_jobs.py.
"""

import dataclasses
import json
import os

import pytest

pytest.importorskip("lightning")
pytest.importorskip("transformers")

import devices
import gpu_jobs
from conftest import IMPORT_PATH, chance
from nodes import running_nodes
from ranks import KeptStore, need_gloo, run_ranks

device = devices.device
pytestmark = [need_gloo, devices.simulated_only]

BATCH = 5


def batches():
    given = os.environ.get("EMAD_TEST_JOBS")
    return range(*map(int, given.split(":")), BATCH) if given else [BATCH * chance().randrange(60)]


@pytest.mark.parametrize("first", batches())
def test_no_rank_hangs_and_all_follow_the_formula(device, tmp_path, first):
    node_count, keeps_store = 1 + first // BATCH % 2, first // BATCH % 3 > 0
    jobs = [dataclasses.asdict(gpu_jobs.Job.draw(seed, node_count)) for seed in range(first, first + BATCH)]
    (tmp_path / "jobs").write_text(json.dumps(jobs))
    store = KeptStore()
    with running_nodes(tmp_path) as nodes:
        for launch in "01":
            environment = json.dumps(store.next_launch() if keeps_store else {})
            run_ranks(None, [gpu_jobs.__file__, IMPORT_PATH, tmp_path, launch, environment], nodes=nodes[:node_count])
