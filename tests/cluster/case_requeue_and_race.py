"""A job is killed and requeued on another node: at once, and after its node has left the network. Two jobs race for a name.

Expected: the requeued job continues the EMA from its checkpoint. Of the two, one trains and the other is refused.
"""

import contextlib
import signal
import time

from nodes import VERSIONS, Cluster, check, until, verdict


def run(version):
    with Cluster(version, 2) as cluster:
        here, there = cluster.nodes
        job = here.train("run").advance(3)
        for case in ("at once", "with its node gone"):
            saved = job.step
            here.run("emactl checkpoint")
            with here.unplugged() if case == "with its node gone" else contextlib.nullcontext():
                job.signal(signal.SIGKILL)
                job = there.train("run").advance(3)
                step = there.export("run")
                check(
                    job.step > saved and isinstance(step, int) and not job.values("failed"),
                    f"requeued {case}: {job} exports {step}",
                )
            here, there = there, here
        job.finish()
        at = time.time() + 6
        pairs = [[node.train(f"race/{i}", at=at + i, pause=2) for node in cluster.nodes] for i in range(3)]
        until(lambda: all(job.step or job.status for pair in pairs for job in pair))
        for one, two in pairs:
            check(bool(one.step) != bool(two.step) and "Busy" in one.err + two.err, f"a race: {one} {two}")


for version in VERSIONS:
    run(version)
verdict()
