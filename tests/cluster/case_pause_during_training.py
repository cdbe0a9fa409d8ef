"""The NFS server takes no writes for 35 seconds, and later does not answer for 45. A checkpoint is due meanwhile, and a login node watches.

Expected: training does not wait, the run keeps its name, the watch goes on, and the last step gets to disk.
"""

import contextlib
import time

from nodes import VERSIONS, Cluster, check, server_frozen, server_silent, until, verdict

with contextlib.ExitStack() as stack:
    clusters = [
        stack.enter_context(Cluster(version, 2, "[checkpoint]\ncheckpoint-interval=15s\n")) for version in VERSIONS
    ]
    jobs = [cluster.nodes[0].train("run").advance(2) for cluster in clusters]
    watches = [
        cluster.nodes[1].start("exec emactl watch run --every 2 --json --exec 'test -s {file}'") for cluster in clusters
    ]
    until(lambda: all(watch.step for watch in watches))
    for pause, seconds in ((server_frozen, 35), (server_silent, 45)):
        with pause():
            time.sleep(seconds)
        for cluster, job, watch in zip(clusters, jobs, watches):
            step, case = job.advance(1).step, f"NFS {cluster.version}, {pause.__name__}"
            check(max(job.values("took")) < 5 and not job.values("failed") and not job.err, f"{case}: {job}")
            until(lambda watch=watch, step=step: watch.step > step - 10 or watch.status is not None)
            check(
                watch.step > step - 10,
                f"{case}: watch has status {watch.status}, steps {watch.values('step')} {watch.err}",
            )
    for cluster, job in zip(clusters, jobs):
        check(
            job.finish().step == (step := cluster.nodes[1].export("run")),
            f"NFS {cluster.version}: {job} exports {step}",
        )
verdict()
