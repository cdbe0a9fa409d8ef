"""Four jobs of a sweep run on two nodes. The login node lists, exports and watches their runs, during training and after it.

Expected: it sees new runs and checkpoints at once, although it has asked before; every export has the values of its step, although
checkpoints are replaced meanwhile; a removed name can be used again; and nothing is left over on the server.
"""

from nodes import STATE, VERSIONS, Cluster, check, until, verdict


def column(node, key):
    job = node.run("exec emactl list --json")
    check(job.status == 0, f"list has status {job.status} {job.err} {job.values('message')}")
    return [value for _, value in sorted(zip(job.values("model"), job.values(key)))]


def on_server(cluster, i):
    return max(
        (
            int(path.name[:20])
            for path in (cluster.disk / STATE / f"checkpoints/sweep%{i}").glob("[0-9]" * 20 + "-" + "?" * 20)
        ),
        default=0,
    )


def run(version):
    with Cluster(version, 3, "[checkpoint]\ncheckpoint-updates=3\n") as cluster:
        one, two, login = cluster.nodes
        watch = login.start(
            "emactl start >/dev/null; exec emactl watch sweep/0 --every 4 --json --exec 'test -s {file}'"
        )
        until(lambda: "serves" in login.log())
        login.export("sweep/1")  # The client now remembers that there is no such directory.
        jobs = [node.train(f"sweep/{i}", pause=2) for i, node in enumerate((one, two, one, two))]
        until(lambda: all(on_server(cluster, i) for i in range(4)))
        places = column(login, "node")
        check(places == [one.name, two.name] * 2, f"the runs are listed on {places}")
        exports = []
        for i in list(range(4)) * 4:
            jobs[i].advance(1)
            exports.append((on_server(cluster, i), login.export(f"sweep/{i}")))
        check(
            all(isinstance(got, int) and got >= step for step, got in exports),
            f"steps on the server, and exported: {exports}",
        )
        steps = [job.finish().step for job in jobs]
        check(not any(job.status or job.values("failed") for job in jobs), f"the jobs say {[job.err for job in jobs]}")
        until(lambda: not any(job.pids for job in jobs))
        listed, exported = column(login, "step"), [login.export(f"sweep/{i}") for i in range(4)]
        check(listed == exported == steps, f"at the end: trained {steps}, listed {listed}, exported {exported}")
        check(
            until(lambda: steps[0] in watch.values("step")), f"watch has evaluated {watch.values('step')} {watch.err}"
        )
        removal = one.run("emactl remove sweep/1")
        two.train("sweep/1", steps=3).wait()
        check(
            (step := login.export("sweep/1")) == 3,
            f"a new run of 3 steps under a removed name gives {step} {removal.err}",
        )
        login.run("emactl stop")
        check(until(lambda: not cluster.leftovers()), f"left on the server: {cluster.leftovers()}")


for version in VERSIONS:
    run(version)
verdict()
