"""A login node tunes and verifies a run that another node has trained. `emactl doctor` runs there under a memory limit.

Expected: the commands work without RENAME_EXCHANGE, and doctor names the file system, what it lacks, and the cgroup's limit.
"""

import json

from nodes import STATE, VERSIONS, Cluster, check, verdict
from train import emad, numpy


def train_with_snapshots():
    profiles = {"short": "power:std=0.05,snapshot=4", "long": "power:std=0.1,snapshot=4"}
    with emad.Client() as client, client.trainer("net", {"w": numpy.zeros(4, "f4")}, profiles=profiles) as trainer:
        for step in range(1, 41):
            trainer.push(step, {"w": numpy.full(4, step, "f4")}, wait=True)
            if step % 4 == 0:
                client.checkpoint("net")


with Cluster(VERSIONS[0], 2, has_job_ids=True) as cluster:
    node, login = cluster.nodes
    node.start(train_with_snapshots).wait().cancel()
    job = login.run(
        f"emactl tune net --score loss --exec 'echo loss: {{std}}' --trials 3 -o ~/best.safetensors && emactl "
        f"verify ~/{STATE}"
    )
    check(
        job.status == 0 and (cluster.disk / "best.safetensors").exists(),
        f"tune and verify: status {job.status} {job.err}",
    )
    found = {
        row["name"]: row["text"]
        for row in json.loads(login.start("emactl doctor --json", memory="200M").wait().out)["checks"]
    }
    check("nfs" in found["file system"] and "exchange" in found["file system"], found["file system"])
    check("200 MiB in the daemon's job" in found["memory limit"], found["memory limit"])
verdict()
