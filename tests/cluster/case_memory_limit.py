"""A job has a limit of 200 MiB for its trainer and its daemon, with models of several sizes, and writes checkpoints to NFS.
It ends by itself and SIGKILL follows at once, or it is cancelled with SIGTERM to all its processes.

Expected: a model that does not fit is refused, the kernel kills nothing, and another node reads the last step.
"""

from nodes import VERSIONS, Cluster, check, verdict


def run(version):
    with Cluster(version, 2, "[checkpoint]\ncheckpoint-updates=3\n") as cluster:
        node, login = cluster.nodes
        for mib in (20, 30, 45):
            job = node.train(f"run{mib}", memory="200M", mib=mib, steps=4).wait().kill()
            step = "nothing" if job.status else login.export(f"run{mib}")
            check(
                (step == 4 or "OutOfMemory" in job.err) and not job.memory("events", "oom_kill"),
                f"{mib} MiB: {job} exports {step}",
            )
        job = node.train("cancelled").advance(4).cancel()
        check((step := login.export("cancelled")) in (job.step, job.step + 1), f"cancelled: {job} exports {step}")
        again = login.train("cancelled", steps=1).wait()
        check(again.values("resumed") == [step] and "stopped responding" not in login.log(), f"requeued: {again}")


for version in VERSIONS:
    run(version)
verdict()
