"""Counts the requests to the NFS server: of an idle daemon, of one that trains, and of a watch.

Expected: an idle daemon sends next to none, a training at most 300 a minute, and a watch 1000.
"""

import contextlib
import itertools
import time

from nodes import VERSIONS, Cluster, check, until, verdict


def counted(nodes, action):
    before = [node.operations() for node in nodes]
    result = action()
    return [node.operations() - count for node, count in zip(nodes, before)], result


def text(count):
    return f"{count.total()} requests {dict(count.most_common(6))}"


with contextlib.ExitStack() as stack:
    clusters = [stack.enter_context(Cluster(version, 3)) for version in VERSIONS]
    for idle, training, watching in (cluster.nodes for cluster in clusters):
        idle.run("emactl start")
        training.train("run", pause=2).advance(1)
        training.run("emactl checkpoint")
        watch = watching.start("exec emactl watch run --json")
        until(lambda watch=watch: watch.step)
    nodes = [node for cluster in clusters for node in cluster.nodes]
    counts, _ = counted(nodes, lambda: time.sleep(60))
    for node, count, (role, most) in zip(
        nodes, counts, itertools.cycle((("idle", 10), ("training", 300), ("watching", 1000)))
    ):
        check(count.total() <= most, f"NFS {node.cluster.version}, a minute {role}: {text(count)}")
verdict()
