"""Two jobs of one user run on one node. The first has a limit of 200 MiB, and will need 140 later. The second has 1 GiB.

Expected: the second job gets an EMA that fits its own limit, and the kernel kills nothing in the first job for the memory of that EMA.
"""

import json
import os
import signal

from nodes import VERSIONS, Cluster, check, until, verdict
from train import train


def train_and_grow():
    signal.signal(signal.SIGALRM, lambda *_: print(json.dumps({"grown": len(b"x" * (140 << 20))})))
    train("first")


def grow(job):
    count = len(job.values("grown"))
    os.kill(job.process.pid, signal.SIGALRM)
    until(lambda: len(job.values("grown")) > count or job.status)
    return job.memory("events", "oom_kill") == 0


with Cluster(VERSIONS[0], 1, has_job_ids=True) as cluster:
    (node,) = cluster.nodes
    first = node.start(train_and_grow, memory="200M").advance(1)
    check(grow(first), "alone, the first job has room to grow")
    large = node.train("large", memory="1G", mib=64, steps=1).wait()
    check(large.status == 0, f"an EMA of 192 MiB in the second job: {large}")
    second = node.train("small", memory="1G", mib=24, pause=3).advance(2)
    charged = first.memory("stat", "shmem") >> 20
    check(
        grow(first),
        f"beside an EMA of 72 MiB, the first job is charged {charged} MiB, and grows: {first.advance(2)} "
        f"{second.advance(1)}",
    )
verdict()
