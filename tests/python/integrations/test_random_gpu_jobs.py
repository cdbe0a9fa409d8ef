"""Random jobs on two ranks of the simulated device, past the choice of every="auto".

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


def play(tmp_path, jobs, keeps_store):
    node_count = jobs[0].nodes
    (tmp_path / "jobs").write_text(json.dumps(list(map(dataclasses.asdict, jobs))))
    store = KeptStore()
    with running_nodes(tmp_path) as nodes:
        for launch in "01":
            environment = json.dumps(store.next_launch() if keeps_store else {})
            run_ranks(None, [gpu_jobs.__file__, IMPORT_PATH, tmp_path, launch, environment], nodes=nodes[:node_count])


@pytest.mark.parametrize("first", batches())
def test_no_rank_hangs_and_all_follow_the_formula(device, tmp_path, first):
    jobs = [gpu_jobs.Job.draw(seed, nodes=1 + first // BATCH % 2) for seed in range(first, first + BATCH)]
    play(tmp_path, jobs, keeps_store=first // BATCH % 3 > 0)


@pytest.mark.long
def test_a_replica_does_not_wait_for_a_step_that_was_refused_before_the_checkpoint(device, tmp_path):
    job = gpu_jobs.Job(
        "job", 1, "ddp", "ModelEMA", outputs=3, has_buffer=False, offloads=False, has_optimizer=True,
        needs=[[4, 4], [4, 4]], nan_step=28, read_interval=5, saved=29, killed=29, way="file",
    )  # fmt: skip
    play(tmp_path, [job], keeps_store=False)
