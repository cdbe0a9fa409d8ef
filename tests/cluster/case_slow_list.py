"""`emactl list` on a login node, with 60 runs and a server that takes 40 ms for an answer. That stands for 2400 runs and 1 ms.

Expected: it lists them all, and says what it waits for.
"""

import time

from nodes import STATE, VERSIONS, Cluster, check, server_slow, sh, until, verdict
from train import make_runs

with Cluster(VERSIONS[0], 3) as cluster:
    node, *logins = cluster.nodes
    node.start(lambda: make_runs(60, "/tmp/runs")).wait().cancel()
    node.run(f"mkdir -p ~/{STATE}")
    sh(f"cp -a {node.path('/tmp/runs/checkpoints')} {cluster.disk / STATE}")
    for login, ms in zip(logins, (0, 40)):
        with server_slow(ms):
            began = time.monotonic()
            job = login.run("exec emactl list")
            is_told = not ms or "file server" in job.err
            check(
                job.out.count("sweep/") == 60 and is_told,
                f"{ms} ms: status {job.status} after {time.monotonic() - began:.0f} s {job.err}",
            )
            until(lambda job=job: not job.pids)
verdict()
