"""A job with a limit of 200 MiB reads 130 MiB of data, once or twice, and then asks for an EMA that takes 12 MiB.

After the second reading the kernel counts the data as "active" page cache. It drops that, too, when it needs room.
Expected: the job trains in both cases. An EMA that does not fit is still refused, and the kernel kills nothing.
"""

from nodes import VERSIONS, Cluster, check, sh, verdict
from train import train


def read_and_train(count, mib=4):
    for _ in range(count):
        sh(f"dd if=$HOME/data{count} of=/dev/null bs=1M status=none")
    train(f"run{count}-{mib}", mib=mib, steps=2)


with Cluster(VERSIONS[0], 1) as cluster:
    for count in (1, 2):
        sh(f"truncate -s 130M {cluster.disk}/data{count}")
        job = cluster.nodes[0].start(lambda count=count: read_and_train(count), memory="200M").wait().cancel()
        check(job.status == 0, f"readings: {count}; {job}")
    job = cluster.nodes[0].start(lambda: read_and_train(2, mib=45), memory="200M").wait().cancel()
    check("OutOfMemory" in job.err and not job.memory("events", "oom_kill"), f"too large: {job}")
verdict()
