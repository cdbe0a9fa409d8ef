"""watch --all scores each due version with its own weights, or names it as missed. A version's weights are its step."""

import contextlib
import json
import os
import re
import signal
import subprocess
import time
import warnings
from typing import ClassVar

import emad
import numpy as np
import pytest
from conftest import BUILD, ROOT, SUPPORT, WAIT_SECONDS, DaemonProcess, on_terminal
from joined_runs import NAME, STEPS, Cluster, shard_of, steps_at
from life_cycle_checks import wait_until
from ports import free_port
from tight_disk import VERSION, Disk

RAW = {"ema": "constant:decay=0"}
LAST_VALUE = "$(tail -c4 {file} | od -An -tf4)"
# The first evaluation lasts for as long as the test keeps the file "gate".
GATED = f"touch begun; while [ -e gate ]; do sleep 0.02; done; echo loss: {LAST_VALUE}"


def weights(value, count=2):
    return {"w": np.full(count, value, np.float32)}


def push(trainer, steps, count=2, offset=0):
    for step in steps:
        trainer.push(step, weights(step + offset, count), wait=True)


class Watch:
    """emactl watch --all --every 10, held in its first evaluation until finish()."""

    started: ClassVar[list] = []

    def __init__(self, emactl, url, name, directory, *more):
        self.directory = directory / f"watch-{time.monotonic_ns()}"
        self.directory.mkdir()
        (self.directory / "gate").touch()
        words = ["watch", name, "--all", "-e", "10", "--until-end", "--score", "loss", "--json", "-x", GATED, *more]
        self.process = subprocess.Popen(
            [emactl, "--socket", url, *words], cwd=self.directory, stdout=subprocess.PIPE, stderr=subprocess.PIPE,
            text=True, start_new_session=True,
        )  # fmt: skip
        self.started.append(self)
        wait_until(lambda: (self.directory / "begun").exists() or self.process.poll() is not None, "an evaluation")

    def finish(self):
        """Returns the evaluated steps with their values, and the steps that were named as missed."""
        (self.directory / "gate").unlink()
        output, errors = self.process.communicate(timeout=WAIT_SECONDS)
        assert self.process.returncode == 0, errors
        self.rows = [json.loads(line) for line in output.splitlines()]
        return [(row["step"], row["value"]) for row in self.rows], missed_in(errors)

    def kill(self):
        os.killpg(self.process.pid, signal.SIGKILL)
        (self.directory / "gate").unlink(missing_ok=True)
        self.process.communicate()


@pytest.fixture(autouse=True)
def no_watch_stays():
    yield
    while Watch.started:
        if (watch := Watch.started.pop()).process.poll() is None:
            watch.kill()


def missed_in(text):
    return [int(step) for steps in re.findall(r"evaluation of steps? ([\d, ]+)", text) for step in steps.split(",")]


def own(steps):
    return [(step, step) for step in steps]


def kept(client, name):
    return sorted(row["step"] for row in client.history(name)["scored"])


def curve(client, name, metric="loss"):
    return [(row["step"], row["value"]) for row in client.scores(name)[metric]["scores"]]


def finished_run(client, name, offset=0):
    """Keeps step 20 for a score, and has checkpoints of steps 25 and 30."""
    with client.trainer(name, weights(0), profiles=RAW) as trainer:
        push(trainer, range(1, 21), offset=offset)
        with client.view(name) as view:
            view.score(accuracy=0.5)
        push(trainer, range(21, 26), offset=offset)
        client.checkpoint(name)
        push(trainer, range(26, 31), offset=offset)
    history = client.history(name)
    return sorted({row["step"] for row in (*history["scored"], *history["generations"])})


def test_a_slow_evaluator_gets_each_version_and_the_training_does_not_wait(emactl, daemon, client, name, tmp_path):
    with client.trainer(name, weights(0), profiles=RAW) as trainer:
        push(trainer, range(1, 11))
        watch = Watch(emactl, daemon.url, name, tmp_path)
        for step in range(11, 126):  # Without waiting, so that updates queue up behind the writes.
            trainer.push(step, weights(step))
    assert watch.finish() == (own([*range(10, 121, 10), 125]), [])
    assert [row["waiting"] for row in watch.rows[1:-1]] == list(range(10, -1, -1))
    assert curve(client, name) == own([*range(10, 121, 10), 125])
    wait_until(lambda: len(kept(client, name)) <= 5, "the usual rules")
    with client.view(name, best="loss") as view:
        assert view.step == view.tensor("w")[0] == 10


def test_python_follows_a_training_that_skips_steps(client, name):
    with client.trainer(name, weights(0), profiles=RAW) as trainer, warnings.catch_warnings():
        warnings.simplefilter("error")
        push(trainer, [10])
        views = client.watch(name, all=True, every=10, until_step=95)
        seen = [(view := next(views)).step]
        view.score(loss=1)
        push(trainer, range(26, 200, 16))
        for view in views:
            assert view.tensor("w")[0] == view.step
            view.score(loss=1)
            seen.append(view.step)
    assert seen == [10, 26, 42, 58, 74, 90, 106]
    assert max(kept(client, name)) == 106


def test_a_training_needs_every(run, client, name):
    with client.trainer(name, weights(0), profiles=RAW) as trainer:
        push(trainer, [1])
        for model in name, f"{name}*", f"{name}-to-come":
            assert run("watch", model, "--all", "--until-end", "-x", "true").returncode == 64
        with pytest.raises(emad.ArgumentError):
            next(client.watch(name, all=True))


def test_a_finished_run_gets_a_new_metric_once(client, name):
    steps = finished_run(client, name)
    assert {20, 25, 30} <= set(steps)
    for wanted in steps, []:
        seen = []
        for view in client.watch(name, all=True, score="fid", until_end=True):
            view.score(fid=abs(view.tensor("w")[0] - 25), lower=True)
            seen.append(view.step)
        assert seen == wanted
    assert curve(client, name, "fid") == [(step, abs(step - 25)) for step in steps]
    assert [view.step for view in client.watch(name, all=True, score=["fid", "accuracy"], until_end=True)] == [25, 30]
    # The best version is only in a checkpoint, which later ones must not displace.
    with client.trainer(name, weights(0), profiles=RAW, resume="must") as trainer:
        for step in range(31, 37):
            push(trainer, [step])
            client.checkpoint(name)
    with client.view(name, best="fid") as view:
        assert view.tensor("w")[0] == 25


def test_a_pattern_ranks_a_sweep_and_a_second_call_does_nothing(emactl, run, own_daemon, name, tmp_path):
    def watch():
        words = "--all", "--until-end", "--score", "fid=min", "--json", "-C", tmp_path, "-x", f"echo fid: {LAST_VALUE}"
        done = run("watch", f"{name}/*", *words, url=own_daemon.url)
        assert done.returncode == 0, done.stderr
        return [(row["model"], row["step"], row["value"]) for row in map(json.loads, done.stdout.splitlines())]

    with emad.Client(own_daemon.url) as client:
        offsets = {f"{name}/a": 200, f"{name}/b": 100, f"{name}/c": 300}
        wanted = [(one, s, s + offset) for one, offset in offsets.items() for s in finished_run(client, one, offset)]
        finished_run(client, f"{name}-other")
        assert sorted(watch()) == wanted
        assert watch() == []
        rows = [row for row in client.list()["models"] if row["model"].startswith(name)]
        assert {row["model"] for row in rows if row.get("all_scored") == ["fid"]} == set(offsets)
    ranking = run("list", f"{name}/*", "--sort", "fid", url=own_daemon.url).stdout
    assert re.findall(r"(\d+) +finished +fid (\d+)", ranking) == [("20", "120"), ("20", "220"), ("20", "320")]
    assert "fid 120 @20" in str(on_terminal(emactl, "-s", own_daemon.url, "list", f"{name}/*", "--sort", "fid"))
    assert run("watch", f"{name}/none*", "--all", "-x", "true", url=own_daemon.url).returncode == 66


def test_a_pattern_follows_several_trainings(emactl, daemon, client, name, tmp_path):
    with (
        client.trainer(f"{name}/a", weights(0), profiles=RAW) as a,
        client.trainer(f"{name}/b", weights(0), profiles=RAW) as b,
    ):
        push(a, [10])
        push(b, [10])
        watch = Watch(emactl, daemon.url, f"{name}/*", tmp_path)
        push(a, range(11, 81))
        push(b, range(11, 81))
    assert watch.finish()[1] == []
    assert curve(client, f"{name}/a") == curve(client, f"{name}/b") == own(range(10, 81, 10))


@pytest.mark.long
def test_the_versions_of_a_dead_evaluator_are_let_go_and_named(emactl, own_daemon, name, tmp_path):
    with emad.Client(own_daemon.url) as client:
        with client.trainer(name, weights(0), profiles=RAW) as trainer:
            push(trainer, range(1, 11))
            watch = Watch(emactl, own_daemon.url, name, tmp_path)
            push(trainer, range(11, 101))
            wait_until(lambda: len(kept(client, name)) == 10, "the writes")
            watch.kill()
            own_daemon.said(r"due versions of steps 10 to 100")
            wait_until(lambda: len(kept(client, name)) == 4, "the deletions")
            push(trainer, range(101, 131))
        scored, missed = Watch(emactl, own_daemon.url, name, tmp_path).finish()
    assert scored == own(step for step, _ in scored) and {70, 80, 90, 100, 130} <= dict(scored).keys()
    assert sorted([*dict(scored), *missed]) == list(range(10, 131, 10))


@pytest.mark.long
@pytest.mark.parametrize("keeps_memory", [False, True])
def test_waiting_versions_outlive_the_daemon(emactl, tmp_path, whole_waits, keeps_memory):
    segments = f"/dev/shm/emad-test-{os.getpid()}"
    daemon = DaemonProcess(tmp_path, f"[daemon]\nsegments-dir={segments}\n" if keeps_memory else "")
    daemon.start()
    try:
        with emad.Client(daemon.url) as client, client.trainer("net", weights(0), profiles=RAW) as trainer:
            push(trainer, range(1, 11))
            watch = Watch(emactl, daemon.url, "net", tmp_path)
            push(trainer, range(11, 96))
            client.checkpoint("net")
            daemon.kill()
            daemon.start()
            push(trainer, range(96, 101))
            wait_until(lambda: 100 in kept(client, "net"), "the evaluator's return")
            push(trainer, range(101, 131))
        scored, missed = watch.finish()
    finally:
        daemon.kill()
        subprocess.run(["rm", "-rf", segments], check=True)
    assert (scored, missed) == (own(range(10, 131, 10)), [])


@pytest.mark.long
def test_an_evaluation_over_tcp_may_outlast_the_keepalive(emactl, tmp_path):
    url = f"tcp://127.0.0.1:{free_port()}"
    daemon = DaemonProcess(tmp_path, f"[network]\nlisten={url}\nanonymous=push\nkeepalive=3s\n")
    daemon.start()
    try:
        with emad.Client(daemon.url) as client, client.trainer("net", weights(0), profiles=RAW) as trainer:
            push(trainer, range(1, 11))
            watch = Watch(emactl, url, "net", tmp_path)
            push(trainer, range(11, 91))
            time.sleep(4)
        assert watch.finish() == (own(range(10, 91, 10)), [])
    finally:
        daemon.kill()


@contextlib.contextmanager
def gated_disk(emactl, directory, settings="", count=2, profiles=RAW, state=None):
    """Yields a client, a trainer at step 10, its watch, and a file that holds the daemon's writes up from then on."""
    library, gate = directory / "write_gate.so", directory / "disk-gate"
    subprocess.run(["cc", "-shared", "-fPIC", SUPPORT / "write_gate.c", "-o", library], check=True)
    daemon = DaemonProcess(directory, settings)
    variables = f"LD_PRELOAD={library}", f"WRITE_GATE={gate}", "ASAN_OPTIONS=verify_asan_link_order=0"
    daemon.start(state, under=["env", *variables])
    try:
        with emad.Client(daemon.url) as client, client.trainer("net", weights(0, count), profiles=profiles) as trainer:
            push(trainer, range(1, 11), count)
            watch = Watch(emactl, daemon.url, "net", directory)
            client.checkpoint("net")
            gate.touch()
            yield daemon, client, trainer, watch, gate
    finally:
        daemon.kill()


@pytest.mark.long
def test_a_slow_disk_holds_up_only_the_update_after_a_due_one_that_cannot_be_written(emactl, tmp_path):
    with gated_disk(emactl, tmp_path) as (_, client, trainer, watch, gate):
        push(trainer, range(11, 31))  # Step 20 is being written meanwhile.
        trainer.push(31, weights(31))
        with pytest.raises(emad.TimeoutError):
            client.view("net", min_step=31, timeout=0.3)
        gate.unlink()
        push(trainer, range(32, 51))
        trainer.close()
        assert watch.finish() == (own(range(10, 51, 10)), [])


def let_one_chunk_pass(gate):
    gate.with_name("next-gate").touch()
    gate.with_name("next-gate").replace(gate)
    wait_until(lambda: gate.stat().st_size, "the next chunk")


@pytest.mark.long
@pytest.mark.parametrize("other", ["periodic", "requested", "snapshot", "another run's"])
def test_other_writes_pause_for_a_due_version_and_still_end(emactl, tmp_path, monkeypatch, other):
    def is_written(step):
        return any(tmp_path.glob(f"state/checkpoints/net@{step}/0*"))

    count = 10 * 2**20  # A write has ten chunks, and moves an eighth of its bytes between two pauses.
    monkeypatch.setenv("WRITE_GATE_SPARES", "net@")
    settings = "[limits]\nslots=3\n" + "[checkpoint]\ncheckpoint-updates=9\n" * (other == "periodic")
    profiles = {"ema": RAW["ema"] + ",snapshot=19" * (other == "snapshot")}
    owner, asking = "other" if other == "another run's" else "net", None
    with gated_disk(emactl, tmp_path, settings, count, profiles) as (daemon, client, trainer, watch, gate):
        push(trainer, range(11, 20), count)
        if owner == "other":
            with client.trainer(owner, weights(0, count), profiles=RAW) as second:
                push(second, [19], count)
        elif other == "requested":
            asking = subprocess.Popen([emactl, "--socket", daemon.url, "checkpoint", "net"])
        wait_until(lambda: gate.stat().st_size, "the other write")
        push(trainer, [20], count)
        let_one_chunk_pass(gate)
        assert is_written(20)
        push(trainer, range(21, 31), count)
        let_one_chunk_pass(gate)
        assert not is_written(30)
        let_one_chunk_pass(gate)
        assert is_written(30)
        push(trainer, range(31, 36), count)
        gate.unlink()
        assert not asking or asking.wait(WAIT_SECONDS) == 0
        stored = client.history(owner)["snapshots" if other == "snapshot" else "generations"]
        assert 19 in [row["step"] for row in stored]
        trainer.close()
        assert watch.finish() == (own([10, 20, 30, 35]), [])
        assert subprocess.run([emactl, "verify", tmp_path / "state"], check=False).returncode == 0


@pytest.mark.long
def test_a_due_version_leaves_room_for_the_rest_of_a_paused_write(emactl, tmp_path, monkeypatch):
    count = 4 * 2**20
    size = 4 * count / VERSION  # of a version, and with keep-free=1 of the reserve
    monkeypatch.setenv("WRITE_GATE_SPARES", "net@")
    with contextlib.closing(Disk(tmp_path, versions=10 * size)) as disk:
        settings = "[limits]\nslots=3\n[checkpoint]\nkeep-free=1\n"
        with gated_disk(emactl, tmp_path, settings, count, state=disk.state) as (_, client, trainer, _, gate):
            push(trainer, range(11, 20), count)
            with client.trainer("other", weights(0, count), profiles=RAW) as second:
                push(second, [19], count)
            wait_until(lambda: gate.stat().st_size, "the other write")
            disk.leave(2.5 * size)
            push(trainer, [20], count)
            let_one_chunk_pass(gate)
            gate.unlink()
            assert [row["step"] for row in client.history("other")["generations"]] == [19]
            client.history("net")  # This waits for the disk jobs before it.
            assert disk.free() >= size


@pytest.mark.long
def test_a_periodic_checkpoint_begins_between_two_due_versions(emactl, tmp_path):
    with gated_disk(emactl, tmp_path, "[checkpoint]\ncheckpoint-updates=15\n") as (_, client, trainer, watch, gate):
        push(trainer, range(11, 31))  # Step 20 is being written, and step 30 follows at once.
        trainer.push(31, weights(31))
        gate.unlink()
        push(trainer, [32])
        assert [row["step"] for row in client.history("net")["generations"]] == [30, 10]
        trainer.close()
        assert watch.finish() == (own([10, 20, 30, 32]), [])


def test_closing_the_client_ends_a_watch(daemon, client, name):
    finished_run(client, name)
    with emad.Client(daemon.url) as other:
        views = other.watch(name, all=True)
        next(views)
    with pytest.raises(emad.ClosedError):
        next(views)


@pytest.mark.long
def test_after_a_rollback_the_new_versions_are_scored(emactl, run, daemon, client, name, tmp_path):
    with client.trainer(name, weights(0), profiles=RAW) as trainer:
        push(trainer, range(1, 11))
        watch = Watch(emactl, daemon.url, name, tmp_path)
        push(trainer, range(11, 26))
        assert run("checkpoint", name, "--keep").returncode == 0
        push(trainer, range(26, 61))
        (watch.directory / "gate").unlink()
        wait_until(lambda: len(client.scores(name).get("loss", {"scores": ()})["scores"]) == 6, "the scores")
        (watch.directory / "begun").unlink()
        (watch.directory / "gate").touch()
        push(trainer, range(61, 91))
        wait_until((watch.directory / "begun").exists, "the evaluation of step 70")
    with client.trainer(name, weights(0), profiles=RAW, rewind="back", start_step=26) as trainer:
        push(trainer, range(26, 121), offset=1000)
    again = [(step, step + 1000) for step in range(30, 121, 10)]
    assert watch.finish() == (own(range(10, 71, 10)) + again, [])
    assert curve(client, name) == own([10, 20]) + again


def test_waiting_versions_that_a_rollback_abandons_are_named(emactl, run, daemon, client, name, tmp_path):
    with client.trainer(name, weights(0), profiles=RAW) as trainer:
        push(trainer, range(1, 11))
        watch = Watch(emactl, daemon.url, name, tmp_path)
        push(trainer, range(11, 26))
        assert run("checkpoint", name, "--keep").returncode == 0
        push(trainer, range(26, 61))
    with client.trainer(name, weights(0), profiles=RAW, rewind="back", start_step=26) as trainer:
        push(trainer, [26], offset=1000)
    assert watch.finish() == ([(10, 10), (20, 20), (26, 1026)], [30, 40, 50, 60])


@pytest.mark.long
@pytest.mark.parametrize("limit", ["the disk", "the owner's"])
def test_without_room_training_goes_on_and_the_missed_steps_are_named(emactl, tmp_path, limit):
    disk = Disk(tmp_path, versions=9 if limit == "the disk" else 60)
    try:
        disk.start(*([] if limit == "the disk" else ["[limits]", "disk-max-per-user=3M"]))
        with disk.trainer(schedule=RAW["ema"]) as trainer:
            push(trainer, range(1, 11), 2**16)
            watch = Watch(emactl, disk.process.url, "net", tmp_path)
            push(trainer, range(11, 201), 2**16)
            assert disk.free() >= 1 and len(disk.versions()) < 9
        scored, missed = watch.finish()
    finally:
        disk.close()
    assert scored == own(step for step, _ in scored) and scored[0] == (10, 10) and scored[-1] == (200, 200)
    assert missed and sorted([*dict(scored), *missed]) == list(range(10, 201, 10))


@pytest.mark.long
def test_a_sharded_run_is_scored_as_a_whole(emactl, tmp_path):
    def shard(step, node):
        whole = {"count": np.array(step), "rows": np.full((7, 3), step, "f4"), "last": np.full(3, step, "f4")}
        whole |= {"columns": np.full((2, 5, 3), step, "f4"), "one_row": np.full((1, 4), step, "f4")}
        return {**shard_of(whole, node, 2), STEPS: np.array(steps_at(step))}

    def train(steps):
        for step in steps:
            for node, trainer in enumerate(trainers):
                trainer.push(step, shard(step, node), wait=True)

    cluster = Cluster(tmp_path / "nodes", 2)
    try:
        marks = [
            {"id": "run", "node": node, "nodes": 2, "launch": "one", "shard": node, "shards": 2} for node in (0, 1)
        ]
        trainers = [
            client.trainer(NAME, shard(0, node), profiles=RAW, attributes={"emad.nodes": marks[node]})
            for node, client in enumerate(cluster.clients)
        ]
        train(range(1, 11))
        watch = Watch(emactl, cluster.urls, NAME, tmp_path)
        train(range(11, 46))
        with cluster.clients[0].view(NAME, part=True) as view:
            view.score(accuracy=1)  # Only this node keeps step 45, so it is no version of the run.
        train(range(46, 94))
        for trainer in trainers:
            trainer.close()
        assert watch.finish() == (own([*range(10, 91, 10), 93]), [])
        with emad.Client(cluster.urls) as client, warnings.catch_warnings():
            warnings.simplefilter("error")
            seen = [(view.step, view.tensor("rows")[6, 0]) for view in client.watch(NAME, all=True, until_end=True)]
            assert seen == own(step for step, _ in seen) and {10, 90, 93} <= dict(seen).keys()
    finally:
        cluster.kill()


IN_C = r"""
#include <emad.h>
#include <stdio.h>

int main(int count, char **words)
{
    struct emad_client *client;
    struct emad_watch *watch;
    struct emad_view *view;
    float values[2];

    if (count < 3 || emad_client_open(words[1], -1, &client) ||
        emad_watch_open(client, words[2], 5, EMAD_WATCH_ALL, &watch))
        return 1;
    emad_backlog_want(emad_watch_backlog(watch), NULL, "fid");
    while (emad_watch_next(watch, -1, &view) == 0 && view) {
        const char *missed = emad_backlog_missed(emad_watch_backlog(watch));

        if (emad_view_read_named(view, "w", EMAD_AS_F32, values, sizeof(values)) ||
            emad_watch_score(watch, "fid", values[0], EMAD_SCORE_LOWER, NULL))
            return 1;
        printf("%g ", values[0]);
        fputs(missed ? missed : "", stderr);
    }
    emad_watch_close(watch);
    emad_client_close(client);
    return view != NULL;
}
"""


@pytest.mark.long
def test_a_program_in_c_does_the_same(daemon, client, name, tmp_path):
    def evaluate(model):
        done = subprocess.run([tmp_path / "evaluate", daemon.url, model], capture_output=True, text=True, check=True)
        return done.stdout.split(), missed_in(done.stderr)

    library = [f"-I{ROOT}/client", "-x", "c", "-", f"-L{BUILD}", f"-Wl,-rpath,{BUILD}", "-lemad"]
    subprocess.run(["cc", "-o", tmp_path / "evaluate", *library], input=IN_C, text=True, check=True)
    finished_run(client, name)
    assert evaluate(f"{name}@25") == (["25"], [])
    assert evaluate(name) == (["20", "30"], [5, 10, 15])
    assert evaluate(name)[0] == []
    assert curve(client, name, "fid") == own([20, 25, 30])


@pytest.mark.parametrize("step", [20, 25], ids=["a scored version", "a checkpoint"])
def test_a_name_with_a_step_is_a_version_of_its_run(run, client, name, tmp_path, step):
    finished_run(client, name)
    version = f"{name}@{step}"
    with client.view(version) as view:
        view.score(fid=1.5, lower=True)
    for more, metric in (["--all"], "recall"), ([], "f1"):
        done = run("watch", version, *more, "-C", tmp_path, "--score", metric, "-x", f"echo {metric}: {LAST_VALUE}")
        assert done.returncode == 0, done.stderr
    for options in {"score": True}, {"all": True}:
        for view in client.watch(version, until_end=True, **options):
            view.score(loss=view.tensor("w")[0])
    assert [view.step for view in client.watch(version)] == [step]
    assert curve(client, name, "fid") == [(step, 1.5)]
    assert curve(client, name, "f1") == curve(client, name, "recall") == curve(client, name) == own([step])
    assert client.scores(version) == client.scores(name)
    assert run("watch", f"{name}@21", "--until-end", "-x", "true").returncode == 66
    with pytest.raises(emad.NoVersionError):
        next(client.watch(f"{name}@21", until_end=True))
    client.remove(name)
    assert [row for row in client.list()["models"] if row["model"].startswith(name)] == []


def test_a_run_s_exact_name_wins_and_step_means_a_version(run, own_daemon, tmp_path):
    def exported(*words):
        done = run("export", *words, "-o", tmp_path / "out.safetensors", url=own_daemon.url)
        assert done.returncode == 0, done.stderr
        return np.frombuffer((tmp_path / "out.safetensors").read_bytes()[-4:], "f4")[0]

    with emad.Client(own_daemon.url) as client:
        for step in 20, 25:
            finished_run(client, f"vit@{step}", 1000)
        finished_run(client, "vit")
        for step in 20, 25:
            for where in [], ["--from", tmp_path / "state"]:
                assert exported("vit", "--step", step, *where) == step
                assert exported(f"vit@{step}", *where) == 1030
            for view in client.watch(f"vit@{step}", until_end=True, score=True):
                view.score(fid=view.tensor("w")[0], lower=True)
            assert curve(client, f"vit@{step}", "fid") == [(30, 1030)]
        assert "fid" not in client.scores("vit")
        assert exported(client.history("vit")["scored"][0]["model"]) == 20
        for view in client.watch("vit", all=True, until_end=True):
            view.score(fid=view.tensor("w")[0], lower=True)
        assert curve(client, "vit", "fid") == own([20, 25, 30])
