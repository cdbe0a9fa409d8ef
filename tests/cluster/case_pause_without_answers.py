"""No answer of the NFS server arrives. Meanwhile trainers and commands start: beside a daemon, and on an empty node.

Expected: they say what they wait for, and finish when the server is back. Ctrl-C ends a trainer's wait.
"""

import contextlib
import os
import signal
import time

from nodes import VERSIONS, Cluster, check, server_silent, until, verdict

COMMANDS = ["emactl list", "emactl export stored -o ema.safetensors"]

with contextlib.ExitStack() as stack:
    clusters = [stack.enter_context(Cluster(version, 3)) for version in VERSIONS]
    for job in [cluster.nodes[0].train("stored", steps=2) for cluster in clusters]:
        job.wait()
    for cluster in clusters:
        cluster.nodes[1].run("emactl start")
    due = time.time() + 10
    jobs = {
        f"NFS {cluster.version}, a connected trainer": cluster.nodes[1].train("connected", steps=2, at=due)
        for cluster in clusters
    }
    time.sleep(5)
    with server_silent():
        interrupted = [cluster.nodes[2].train("interrupted") for cluster in clusters]
        for cluster in clusters:
            for where, node in zip(("beside a daemon", "on an empty node"), cluster.nodes[1:]):
                jobs[f"NFS {cluster.version}, a trainer {where}"] = node.train(node.name, steps=2)
                jobs.update(
                    {f"NFS {cluster.version}, {command} {where}": node.start(f"exec {command}") for command in COMMANDS}
                )
        until(lambda: all("file server" in job.err for job in [*jobs.values(), *interrupted]), 120)
        time.sleep(15)  # longer than the clients' default timeout
        told = {what for what, job in jobs.items() if "file server" in job.err}
        for cluster, job in zip(clusters, interrupted):
            os.kill(job.process.pid, signal.SIGINT)
            check(job.wait(60).status is not None, f"NFS {cluster.version}, Ctrl-C: {job}")
    for what, job in jobs.items():
        check(job.wait().status == 0 and what in told, f"{what}: {job}")
verdict()
