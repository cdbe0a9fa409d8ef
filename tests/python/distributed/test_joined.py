"""A model that is sharded over nodes, read as one from a list of daemons and from their state directories."""

import itertools
import json
import os
import shutil
import struct
import subprocess
import sys
import threading

import emad
import numpy as np
import pytest
from conftest import WAIT_SECONDS
from joined_runs import NAME, Cluster, fingerprint, tensors_in, weights_at

POSTHOC = {"ema": "constant:decay=0.5", "a": "power:std=0.05,snapshot=2", "b": "power:std=0.1,snapshot=2"}


@pytest.fixture
def clusters(tmp_path):
    """Makes daemons whose state directories are tmp_path/NAME/0, tmp_path/NAME/1, and so on."""
    made = []

    def make(count, name="run[1]"):  # the brackets mean something to glob()
        made.append(Cluster(tmp_path / name, count))
        return made[-1]

    yield make
    for cluster in made:
        cluster.kill()


@pytest.fixture
def tool(run, tmp_path):
    """Runs emactl in tmp_path without a daemon, and checks its exit status."""

    def run_tool(*arguments, status=0):
        done = run(*arguments, url=f"ipc://{tmp_path}/nobody.sock", cwd=tmp_path)
        assert done.returncode == status, done.stderr
        return done

    return run_tool


@pytest.fixture
def exported(tool, tmp_path):
    """Runs export. Returns the tensors, the step and the warnings."""

    def export(*arguments):
        answer = json.loads(tool("export", NAME, *arguments, "-o", "out.safetensors", "--json").stdout)
        return tensors_in(tmp_path / "out.safetensors"), answer["step"], answer["warnings"]

    return export


@pytest.fixture
def refused(tool, tmp_path):
    """Runs a command that must write nothing. Returns its error."""

    def refuse(command, *arguments, status=65):
        more = ["--std", "0.1"] if command == "posthoc" else []
        done = tool(command, NAME, *arguments, *more, "-o", "refused.safetensors", status=status)
        assert not [path for path in tmp_path.iterdir() if "refused" in path.name or path.suffix == ".tmp"]
        return done.stderr

    return refuse


def test_all_readers_give_what_one_daemon_gives(clusters, tool, exported, tmp_path):
    def read(where):
        scores = tool("scores", NAME, *where, "--json").stdout
        versions = [exported(*where, *more) for more in ([], ["b", "--dtype", "bf16"], ["--best", "loss"])]
        return sorted(scores.splitlines()), versions

    def reconstruct(where):
        tool("posthoc", NAME, *where, "--std", "0.2", "-o", "posthoc.safetensors")
        search = (
            "--score",
            "loss",
            "--trials",
            "3",
            "--exec",
            "cksum <{file} >&2; echo loss: {std}",
            "-o",
            "t.safetensors",
        )
        report = json.loads(tool("tune", NAME, *where, *search, "--json").stdout)
        return report, tensors_in(tmp_path / "posthoc.safetensors"), tensors_in(tmp_path / "t.safetensors")

    single, three = clusters(1, "single"), clusters(3)
    for cluster in (single, three):
        cluster.train(8, POSTHOC, scores={2: 0.5, 4: 0.25, 6: float("nan"), 8: 1 / 3})
    wanted, searched = read(["-s", single.urls]), reconstruct(["-s", single.urls])
    assert [(step, warnings) for _, step, warnings in wanted[1]] == [(8, []), (8, []), (4, [])]
    assert searched[0]["own"]
    assert searched[0]["stored"]
    assert read(["-s", three.urls]) == wanted
    assert read(["-s", ",".join(node.far_url for node in three.nodes[::-1])]) == wanted
    tool("diff", f"{NAME}@4", "out.safetensors", "-s", three.urls)
    got = [tool("get", NAME, "columns", "--json", "-s", cluster.urls).stdout for cluster in (single, three)]
    assert got[0] == got[1]

    single.stop()
    three.stop()
    before = fingerprint(three.directory)
    for directory in (three.directory, single.directory, single.directory / "0"):
        assert read(["--from", directory]) == wanted
        assert reconstruct(["--from", directory]) == searched
    assert fingerprint(three.directory) == before


@pytest.mark.filterwarnings("ignore::emad.MetricWarning")  # three trials cannot find the best length
def test_python_exports_lists_scores_and_tunes(clusters, tmp_path):
    def read(client):
        client.export(NAME, None, tmp_path / "once.safetensors", tied_once=True)
        with client.view(NAME, best="loss") as view:
            best = {name: view[name].tobytes() for name in view}
        return tensors_in(tmp_path / "once.safetensors"), client.scores(NAME), best

    def tune(client, **options):
        def evaluate(path):
            return abs(np.frombuffer(tensors_in(path)["rows"][2], "f4").std() - 0.6)

        return client.tune(NAME, evaluate, lower=True, files=True, trials=3, directory=tmp_path, **options)

    single, two = clusters(1, "single"), clusters(2)
    for cluster in (single, two):
        cluster.train(4, POSTHOC, scores={2: 0.5})
    with emad.Client(single.urls) as one, emad.Client(f"dir://{two.directory}") as stored:
        wanted, tuned = read(one), tune(one)
        assert "tied" not in wanted[0]
        assert tuned.own is not None
        with emad.Client(two.urls.split(",")) as both:
            assert read(both) == wanted
            with pytest.raises(emad.ManifestError, match="snapshots="):
                tune(both)
        two.stop()
        assert read(stored) == wanted
        assert tune(stored) == tune(one, snapshots=two.directory) == tuned
        with pytest.raises(emad.ArgumentError, match="needs a daemon"):
            stored.remove(NAME)


def test_a_directory_like_a_base_model_is_written_and_published(clusters, tool, tmp_path):
    safetensors = pytest.importorskip("safetensors.numpy")
    (tmp_path / "base").mkdir()
    (tmp_path / "base/config.json").write_text("{}")
    base = {name: values.astype("f2") for name, values in weights_at(0).items() if name not in ("count", "last")}
    safetensors.save_file(base, tmp_path / "base/model.safetensors")
    single, two = clusters(1, "single"), clusters(2)
    like = "--like", "base", "--skip", "last"
    for number, cluster in enumerate((single, two)):
        cluster.train(2)
        tool("publish", NAME, "-s", cluster.urls, *like, "--to", f"to{number}", "--until-step", "2")
    tool("publish", NAME, "-s", two.nodes[0].url, *like, "--to", "part", "--until-step", "2", status=65)
    for number, where in enumerate((["-s", single.urls], ["-s", two.urls], ["--from", two.directory])):
        refusal = tool("export", NAME, *where, "--like", "base", "-o", f"like{number}", status=64).stderr
        assert "1 of the EMA's tensors, such as 'last'" in refusal
        tool("export", NAME, *where, *like, "-o", f"like{number}")
    files = [*tmp_path.glob("like?/model.safetensors"), *tmp_path.glob("to?/*/model.safetensors")]
    assert len(files) >= 5
    assert all(tensors_in(file) == tensors_in(files[0]) for file in files)


def test_a_list_changes_no_run(clusters, tool):
    cluster = clusters(2)
    cluster.train(2)
    for command in (["remove"], ["rollback", "--step", "1"], ["checkpoint"], ["show"], ["posthoc", "--std=0.1", "-n"]):
        assert "not a list" in tool(command[0], NAME, *command[1:], "-s", cluster.urls, status=64).stderr
    with emad.Client(cluster.urls) as client, pytest.raises(emad.ArgumentError, match="not a list"):
        client.trainer("other", {"w": np.ones(1)})
    assert [client.show(NAME)["step"] for client in cluster.clients] == [2, 2]


def test_a_comma_in_the_path_of_a_socket_makes_no_list(clusters, exported):
    single, two = clusters(1, "a,b"), clusters(2, "c,d")
    single.train(1)
    two.train(1)
    assert exported("-s", single.urls.removeprefix("ipc://")) == exported("-s", two.urls.replace("ipc://", ""))


def test_an_archived_run_is_found_at_all_nodes_by_the_id_of_the_first(clusters, exported):
    cluster = clusters(2)
    cluster.train(3, scores={2: 1.0})
    wanted = [exported("-s", cluster.urls, *more) for more in ([], ["--best", "loss"])]
    cluster.train(3, run="second", seed=1, scores={2: 2.0})
    cluster.train(1, run="third", seed=2)
    first = cluster.clients[0].history(NAME)["archived"][-1]["id"]
    assert [exported("-s", cluster.urls, "--run", first, *more) for more in ([], ["--best", "loss"])] == wanted


@pytest.mark.long
def test_a_node_that_lags_gives_the_newest_common_step(clusters, tool, exported):
    single, two = clusters(1, "single"), clusters(2)
    single.train(3)
    two.train(4, skipped={4: 1})
    for where in (["-s", two.urls], ["--from", two.directory]):
        tensors, step, warnings = exported(*where)
        assert (tensors, step) == exported("-s", single.urls)[:2]
        assert "step 3, the newest that all nodes have" in warnings[0]
    watched = tool("watch", NAME, "-s", two.urls, "--until-end", "--every", "10", "--exec", "echo at {step}")
    assert watched.stdout.count("at 3") == 1
    assert "newest that all nodes have" in watched.stderr


@pytest.mark.filterwarnings("ignore:emad. .*and averaged the rest")
def test_what_one_node_has_skipped_is_reported_later(clusters, exported):
    cluster = clusters(2)
    for run, options, cause in (("a", {"skipped": {2: 1}}, "same steps"), ("b", {"spoiled": {2: 1}}, "NaN")):
        cluster.train(5, run=run, **options)
        for where in (["-s", cluster.urls], ["--from", cluster.directory]):
            _, step, (warning,) = exported(*where)
            assert step == 5
            assert cause in warning
    cluster.stop()
    cluster.start()
    with emad.Client(cluster.urls.split(",")) as client, pytest.warns(RuntimeWarning, match="NaN .* at step 2"):
        client.view(NAME).close()


def test_a_missing_node_is_refused_unless_it_has_a_replica(clusters, exported, refused):
    stages, replicas = clusters(3), clusters(4, "replicas")
    stages.train(2, POSTHOC)
    replicas.train(2, shard_count=2)
    wanted = exported("-s", stages.urls)[0]
    urls = [node.url for node in replicas.nodes]
    assert exported("-s", f"{urls[0]},{urls[3]}")[0] == wanted
    with emad.Client(urls[2:]) as client, client.view(NAME) as view:
        assert view["rows"].tobytes() == wanted["rows"][2]
    assert "node 1 is missing" in refused("export", "-s", f"{urls[0]},{urls[2]}")
    assert "shard" in refused("posthoc", "-s", stages.nodes[0].url)
    assert "shard" in refused("posthoc", "--from", stages.directory / "0/snapshots")

    stages.stop()
    replicas.stop()
    shutil.rmtree(stages.directory / "1")
    shutil.rmtree(replicas.directory / "0")
    for command in ("export", "posthoc"):
        error = refused(command, "--from", stages.directory)
        assert "node 1 is missing" in error
        assert stages.directory.name in error
    tensors, _, (warning,) = exported("--from", replicas.directory)
    assert tensors == wanted
    assert "replica" in warning


@pytest.mark.parametrize(("other", "cause"), [({"launch": "other"}, "two jobs"), ({"run": "other"}, "different run")])
def test_shards_of_two_launches_or_runs_are_refused(clusters, refused, other, cause):
    one, two = clusters(2), clusters(2, "other")
    one.train(2, POSTHOC)
    two.train(2, POSTHOC, seed=1, **other)
    urls = [one.nodes[0].url, two.nodes[1].url]
    assert cause in refused("export", "-s", ",".join(urls))
    with emad.Client(urls) as client, pytest.raises(emad.ManifestError, match=cause):
        client.view(NAME)
    one.stop()
    two.stop()
    shutil.rmtree(one.directory / "1")
    shutil.move(two.directory / "1", one.directory)
    for command in ("export", "posthoc"):
        error = refused(command, "--from", one.directory)
        assert cause in error
        assert f"{one.directory}/1" in error


def test_a_damaged_file_is_refused(clusters, refused, tmp_path):
    cluster = clusters(2)
    cluster.train(2)
    cluster.stop()
    newest = max((cluster.directory / "1/checkpoints").glob("*/0*"))
    for name, damage in (
        ("ema.safetensors", lambda content: content[:-1] + bytes([content[-1] ^ 1])),
        ("ema.safetensors", lambda content: content[:-1]),
        ("ema.safetensors", None),
        ("manifest.json", lambda content: content.replace(b'"step":2', b'"step":3')),
    ):
        content = (newest / name).read_bytes()
        (newest / name).unlink()
        if damage:
            (newest / name).write_bytes(damage(content))
        assert newest.name in refused("export", "--from", cluster.directory)
        (newest / name).write_bytes(content)


def test_stale_directories_do_no_harm(clusters, tool, exported):
    def read():
        summed = tool("posthoc", NAME, "--from", current.directory, "--std", "0.1", "-n", "--json").stdout
        versions = [exported("--from", current.directory, *more) for more in ([], ["--best", "loss"])]
        return versions, summed, tool("scores", NAME, "--from", current.directory, "--json").stdout

    stale, whole, current = clusters(3, "stale"), clusters(1, "whole"), clusters(2)
    stale.train(6, POSTHOC, run="stale", seed=1, scores={2: 0.0})
    whole.train(6, POSTHOC, seed=2, scores={2: 0.0})
    current.train(4, POSTHOC, scores={2: 1.0})
    for cluster in (stale, whole, current):
        cluster.stop()
    wanted = read()
    for number, directory in enumerate([*stale.directory.iterdir(), whole.directory / "0"]):
        shutil.copytree(directory, current.directory / f"old{number}", copy_function=shutil.copy)
    max(current.directory.glob("old0/checkpoints/*net/0*/manifest.json")).write_text("{")
    (current.directory / "notes.txt").write_text("")
    assert read() == wanted


def test_the_scores_of_replicas_are_merged(clusters, tool, exported):
    """Under DDP every node has the whole model, and no mark."""
    stale, cluster = clusters(1, "stale"), clusters(2)
    stale.train(4, seed=1, scores={3: 0.0})
    cluster.train(4, shard_count=1, is_marked=False, scores={2: 1.0, 4: 2.0}, scorers={2: 0, 4: 1})
    stale.stop()
    shutil.move(stale.directory / "0", cluster.directory / "2")
    for where in (["-s", cluster.urls], ["--from", cluster.directory]):
        scores = json.loads(tool("scores", NAME, *where, "--json").stdout)
        assert [row["step"] for row in scores["scores"]] == [2, 4]
        assert exported(*where, "--best", "loss")[1] == 2


def test_snapshots_that_a_node_has_skipped_are_left_out(clusters, tool):
    cluster = clusters(2)
    cluster.train(6, POSTHOC)
    for path in cluster.directory.glob("1/snapshots/**/*04.safetensors"):
        path.unlink()
    done = tool("posthoc", NAME, "--from", cluster.directory, "--std", "0.1", "-n", "--json")
    assert {part["step"] for part in json.loads(done.stdout)["parts"]} == {2, 6}
    assert "at step 4" in done.stderr
    assert "node 1" in done.stderr


def test_readers_say_what_is_open_unchecked_or_dropped(clusters, tool, exported):
    cluster = clusters(2)
    cluster.train(2, launch=None)
    assert "an older emad" in exported("--from", cluster.directory)[2][0]
    cluster.train(2, {"ema": "constant:decay=0.5;drop=columns"}, run="open", is_closed=False)
    assert "may not be the final EMA" in exported("--from", cluster.directory)[2][0]
    assert "such as 'columns" in tool("export", NAME, "--from", cluster.directory, "-o", "a.safetensors").stderr
    assert "no checkpoint" in tool("scores", "other", "--from", cluster.directory, status=66).stderr


@pytest.mark.skipif(os.environ.get("BUILD", "release") != "release", reason="sanitizers need memory of their own")
@pytest.mark.long
def test_memory_does_not_grow_with_the_model(clusters, emactl, tmp_path):
    # A child starts with the peak of its parent, so a small process is put in between.
    meter = "import os, sys; print(os.wait4(os.spawnv(os.P_NOWAIT, sys.argv[1], sys.argv[1:]), 0)[2].ru_maxrss)"
    rows, columns = 6 * 1024, 4096  # 96 MiB
    cluster = clusters(2)
    for node, client in enumerate(cluster.clients):
        name = f"w[0:{rows},{node * columns // 2}:{(node + 1) * columns // 2} of {rows},{columns}]"
        tensors = {name: np.full((rows, columns // 2), node, "f4")}
        mark = {"emad.nodes": {"id": "a", "node": node, "nodes": 2}}
        with client.trainer(NAME, tensors, profiles={"ema": "power:snapshot=1"}, attributes=mark) as trainer:
            trainer.push(1, tensors, wait=True)
    cluster.wait_for_disk()
    header = json.dumps({"w": {"dtype": "F16", "shape": [rows, columns], "data_offsets": [0, 2 * rows * columns]}})
    (tmp_path / "base").mkdir()
    (tmp_path / "base/config.json").write_text("{}")
    with open(tmp_path / "base/model.safetensors", "wb") as file:
        file.truncate(file.write(struct.pack("<Q", len(header)) + header.encode()) + 2 * rows * columns)
    for *command, output in (
        ("export", "-s", cluster.urls, "a.safetensors"),
        ("export", "--from", cluster.directory, "b.safetensors"),
        ("export", "--from", cluster.directory, "--like", "base", "like"),
        ("posthoc", "--from", cluster.directory, "--std", "0.1", "c.safetensors"),
    ):
        arguments = sys.executable, "-S", "-c", meter, emactl, *command, NAME, "-o", output
        done = subprocess.run(arguments, cwd=tmp_path, capture_output=True, text=True, timeout=WAIT_SECONDS, check=True)
        assert (tmp_path / output).exists(), done.stderr
        assert int(done.stdout.split()[-1]) < 48 * 1024, command
    found = np.frombuffer(tensors_in(tmp_path / "like/model.safetensors")["w"][2], "f2").reshape(rows, 2, -1)
    assert (found == np.arange(2)[:, None]).all()


@pytest.mark.long
def test_a_recipe_reads_across_shards_and_progress_is_shown(clusters, emactl, tmp_path):
    """The base has the transposed tensor, so that every chunk of the output needs all blocks of the input."""
    safetensors = pytest.importorskip("safetensors.numpy")
    whole = np.random.default_rng(0).normal(size=(1030, 700)).astype("f4")
    rules = {"": {"t": ["view", "w", 0, 0, [700, 1030], [1, 700]]}}
    cluster = clusters(2)
    for node, client in enumerate(cluster.clients):
        tensors = {f"w[{515 * node}:{515 * (node + 1)},0:700 of 1030,700]": np.split(whole, 2)[node]}
        attributes = {"emad.nodes": {"id": "a", "node": node, "nodes": 2}, "emad.saved_as": rules}
        client.trainer(NAME, tensors, attributes=attributes).close()
        client.checkpoint(NAME)
    (tmp_path / "base").mkdir()
    (tmp_path / "base/config.json").write_text("{}")
    safetensors.save_file({"t": np.zeros((700, 1030), "f4")}, tmp_path / "base/model.safetensors")
    like = "--like", tmp_path / "base", "-o", tmp_path / "like"
    subprocess.run([emactl, "export", NAME, "--from", cluster.directory, *like], timeout=WAIT_SECONDS, check=True)
    assert np.array_equal(safetensors.load_file(tmp_path / "like/model.safetensors")["t"], whole.T)

    reports = []
    with emad.Client(f"dir://{cluster.directory}") as client, pytest.warns(RuntimeWarning):
        size = client.export(NAME, None, tmp_path / "w.safetensors", progress=lambda *done: reports.append(done)).bytes
    assert (reports[0], reports[-1]) == ((0, size), (size, size))
    assert len(reports) > 3


@pytest.mark.long
def test_exports_are_of_one_step_while_the_nodes_train(clusters, exported):
    cluster, ended = clusters(2), threading.Event()

    def tensors_at(step, node):
        return {f"w[{node}:{node + 1} of 2]": np.full(1, step, "f4")}

    def train():
        trainers = [
            client.trainer(
                NAME,
                tensors_at(0, node),
                profiles={"ema": "constant:decay=0"},
                attributes={"emad.nodes": {"id": "a", "node": node, "nodes": 2, "launch": "a"}},
            )
            for node, client in enumerate(cluster.clients)
        ]
        for step in itertools.takewhile(lambda _: not ended.is_set(), itertools.count(1)):
            for node, trainer in enumerate(trainers):
                trainer.push(step, tensors_at(step, node), wait=True)
            begun.set()

    begun, thread, steps = threading.Event(), threading.Thread(target=train), set()
    thread.start()
    try:
        assert begun.wait(WAIT_SECONDS)
        while len(steps) < 10:
            tensors, step, _ = exported("-s", cluster.urls, "--timeout", WAIT_SECONDS)
            assert np.frombuffer(tensors["w"][2], "f4").tolist() == [step, step]
            steps.add(step)
    finally:
        ended.set()
        thread.join()
