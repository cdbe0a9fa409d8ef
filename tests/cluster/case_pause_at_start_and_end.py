"""The NFS server takes no writes for 40 seconds. Meanwhile one job ends, and two start: beside a daemon, and on an empty node.

Expected: they wait, as programs on a hard mount do, and say so. The last step is on disk when the job has ended.
"""

import contextlib
import os
import signal
import time

from nodes import VERSIONS, Cluster, check, server_frozen, verdict

with contextlib.ExitStack() as stack:
    clusters = [stack.enter_context(Cluster(version, 3)) for version in VERSIONS]
    ending = [cluster.nodes[0].train("ending", pause=1).advance(1) for cluster in clusters]
    for cluster in clusters:
        cluster.nodes[1].run("emactl start")
    with server_frozen():
        for job in ending:
            os.kill(job.process.pid, signal.SIGINT)
        starting = [[node.train(node.name, steps=2) for node in cluster.nodes[1:]] for cluster in clusters]
        time.sleep(40)
        early = [job.status is not None for job in ending]
    for cluster, job, is_early, (beside, alone) in zip(clusters, ending, early, starting):
        job.wait().kill()
        step = cluster.nodes[1].export("ending")
        check(not is_early and step == job.step, f"NFS {cluster.version}, ends: {job} exports {step}")
        check(
            beside.wait().status == 0 and "file server" in beside.err,
            f"NFS {cluster.version}, starts beside a daemon: {beside}",
        )
        check(
            alone.wait().status == 0 and "file server" in alone.err,
            f"NFS {cluster.version}, starts on an empty node: {alone}",
        )
verdict()
