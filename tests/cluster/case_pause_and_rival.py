"""A second job asks for a name that is being trained on another node. Just then the NFS server pauses for half a minute.

Expected: the first job keeps its name, and the second is refused.
"""

import contextlib
import time

from nodes import VERSIONS, Cluster, check, server_frozen, server_silent, verdict

for pause in (server_frozen, server_silent):
    with contextlib.ExitStack() as stack:
        clusters = [stack.enter_context(Cluster(version, 2)) for version in VERSIONS]
        jobs = [cluster.nodes[0].train("run", pause=1).advance(2) for cluster in clusters]
        at = time.time() + 6
        rivals = [cluster.nodes[1].train("run", pause=1, at=at) for cluster in clusters]
        time.sleep(at + 2 - time.time())
        with pause():
            time.sleep(30)
        for cluster, job, rival in zip(clusters, jobs, rivals):
            rival.advance(1)
            job.advance(8).finish()
            check(
                not rival.step and "taken over" not in job.err,
                f"NFS {cluster.version}, {pause.__name__}: first {job} second {rival}",
            )
verdict()
