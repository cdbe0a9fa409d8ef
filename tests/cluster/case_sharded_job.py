"""A sharded job without settings is killed, and requeued on swapped hosts. A third node is the login node.

Expected: each rank resumes its own shard, and the login node reads, lists and removes the run by its name. The guest
has no PyTorch, so the ranks choose their daemons with the code of emad.torch, and push their shards as NumPy arrays.
"""

import functools
import itertools
import json
import pickle
import signal
import tempfile
from pathlib import Path

from nodes import STATE, VERSIONS, Cluster, check, until, verdict

# isort: split
import emad
import numpy
from emad._calls.shared_home import node_url
from train import report

STEPS = 3


def train_shard(rank, meeting, is_killed):
    rounds = itertools.count()

    def gather(mine):
        paths = [Path(meeting, f"{number}-{one}") for number in [next(rounds)] for one in range(2)]
        paths[rank].write_bytes(pickle.dumps(mine))
        until(lambda: all(path.exists() and path.stat().st_size for path in paths))
        return [pickle.loads(path.read_bytes()) for path in paths]

    # This node's NFS client remembers that the directory is missing, and only then does rank 0 create it.
    gather(Path.home().joinpath(STATE).exists())
    until(lambda: rank == 0 or Path(meeting, "1-0").exists())
    key, mark = f"w[{4 * rank}:{4 * rank + 4} of 8]", {"id": "a" * 16, "lineage": "a" * 16, "launch": meeting}
    options = {
        "profiles": ["ema=constant:decay=0.99"],
        "attributes": {"emad.nodes": {**mark, "node": rank, "nodes": 2}},
    }
    url, zeros = node_url(rank, True, gather), {key: numpy.zeros(4, numpy.float32)}
    with emad.Client(url) as client, client.trainer("run", zeros, **options) as trainer:
        first = trainer.last_step if trainer.resumed else 0
        for step in range(first + 1, first + STEPS + 1):
            trainer.push(step, {key: numpy.full(4, step, numpy.float32)})
        if is_killed:
            trainer.flush()
            client.checkpoint("run")
        report(resumed=first, step=step)
        if is_killed:
            signal.pause()


def launch(nodes, is_killed):
    meeting = tempfile.mkdtemp(dir="/dev/shm")
    Path(meeting).chmod(0o777)
    jobs = [node.start(functools.partial(train_shard, rank, meeting, is_killed)) for rank, node in enumerate(nodes)]
    until(lambda: all(job.step or job.status for job in jobs))
    return jobs


def run(version):
    with Cluster(version, 3, has_job_ids=True) as cluster:
        login, *hosts = cluster.nodes
        jobs = launch(hosts, True)
        for job in jobs:
            check(job.step == STEPS and len(job.pids) == 3, f"a rank has one daemon and its keeper: {job} {job.pids}")
        step = login.export("run")
        check(step == STEPS, f"during the job, the login node exports step {step}")
        removal = login.run("emactl remove run")
        check(removal.status and "in use" in removal.err, f"and cannot remove the run: {removal.err}")
        for job in jobs:
            job.kill()
        for job in launch(hosts[::-1], False):
            check(job.wait().status == 0 and job.step == 2 * STEPS, f"requeued on swapped hosts: {job}")
        step = login.export("run")
        check(step == 2 * STEPS, f"after the job, the login node exports step {step}")
        rows = [json.loads(line) for line in login.run("emactl list --json").out.splitlines()]
        check([row["parameters"] for row in rows] == [8], "it lists the whole model once")
        removal = login.run("emactl remove run")
        left = [*cluster.disk.rglob("*.safetensors"), *cluster.disk.rglob(".probe-*")]
        check(removal.status == 0 and not left, f"and removes all of it: {removal.out} {removal.err} {left}")


for version in VERSIONS:
    run(version)
verdict()
