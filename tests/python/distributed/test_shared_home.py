"""A job whose nodes share the state directory needs no settings, and is one run on the login node."""

import json
import os
import shutil
from dataclasses import replace

import emad
import numpy as np
import pytest
import requeued_rank
from advice import command_in, commands_in, shell  # noqa: F401
from ranks import need_gloo
from requeued_job import Cluster
from requeued_rank import NAME, Launch

safetensors = pytest.importorskip("safetensors.numpy")
pytestmark = [need_gloo, pytest.mark.filterwarnings("ignore::emad.MetricWarning")]

JOB = Launch("abc", 0, 16, saves=[16], scores={8: 1, 16: 2}, options={"posthoc": 4, "every": 4})
ORDINARY = {"w": np.ones(3, np.float32)}


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    """Has the directories of JOB in "job", and of the same training in one process in "reference"."""
    directory = tmp_path_factory.mktemp("finished")
    Cluster(directory / "job", "home").launch(JOB)
    Cluster(directory / "reference", "home").launch(replace(JOB, hosts="a", parallelism="none"))
    return directory


@pytest.fixture
def login(tmp_path, monkeypatch):
    """An empty cluster, on whose login node this process runs."""
    cluster = Cluster(tmp_path, "home")
    monkeypatch.delenv("EMAD_SOCKET", raising=False)
    monkeypatch.setenv("EMAD_STATE_DIR", str(cluster.state))
    monkeypatch.chdir(tmp_path)
    yield cluster
    cluster.log_out()


@pytest.fixture
def cluster(login, finished):
    for name in "state", "step-16":
        shutil.copytree(finished / "job" / name, login.directory / name, dirs_exist_ok=True)
    return login


@pytest.fixture
def reference(finished):
    with emad.Client(f"dir://{finished}/reference/state") as client:
        yield client


def values_of(client, **options):
    with client.view(NAME, **options) as view:
        return {name: view[name].copy() for name in view}


def rows_of(cluster, *command):
    done = cluster.emactl(*command, "--json")
    assert done.returncode == 0, done.stderr
    return [json.loads(line) for line in done.stdout.splitlines()]


def stored_bytes(cluster):
    files = (path.stat() for path in cluster.state.rglob("*") if path.is_file())
    return sum({file.st_ino: file.st_size for file in files}.values())


def tuned(client):
    return client.tune(NAME, lambda weights: float(weights["up.weight"].sum()), lower=True, trials=3).best.value


def test_python_reads_the_whole_model_by_name(cluster, reference):
    with emad.Client() as client:
        for options in {}, {"best": "loss"}, {"step": 8}, {"tensors": ["up.weight"]}, {"module": requeued_rank.Net()}:
            np.testing.assert_equal(values_of(client, **options), values_of(reference, **options))
        client.export(NAME, None, "ema.safetensors")
        np.testing.assert_equal(safetensors.load_file("ema.safetensors"), values_of(reference))
        assert [row["value"] for row in client.scores(NAME)["loss"]["scores"]] == [1, 2]
        assert tuned(client) == tuned(reference)
        assert "up.weight" not in values_of(client, part=True)


def test_list_and_verify_cover_all_nodes(cluster, reference):
    (row,), whole = rows_of(cluster, "list"), values_of(reference)
    assert (row["tensors"], row["parameters"]) == (len(whole), sum(one.size for one in whole.values()))
    assert row["disk_bytes"] == pytest.approx(stored_bytes(cluster), rel=0.01)
    assert cluster.emactl("verify", cluster.state).returncode == 0
    max(cluster.state.glob("node-2/checkpoints/run%net/*/ema.safetensors")).write_bytes(b"damaged")
    assert cluster.emactl("verify", cluster.state).returncode == 65
    assert cluster.emactl("export", NAME, "-o", "ema.safetensors").returncode == 65


def test_an_error_names_from_if_the_other_shards_are_elsewhere(cluster):
    for node in 1, 2:
        (cluster.state / f"node-{node}").rename(cluster.state / str(node))
    for _ in "beside the first shard", "in the parent of all":
        for command in ["export"], ["posthoc", "--std", "0.1"]:
            done = cluster.emactl(*command, NAME, "-o", "ema.safetensors")
            assert done.returncode != 0 and "--from" in done.stderr
        cluster.emactl("remove", NAME)


def advice_of_rerun(cluster, hosts):
    first, *_ = cluster.launch(Launch(hosts, 0, 4, experiment=1))
    (text,) = [text for text in first["logged"] + first["warned"] if "restores it" in text]
    return text


@pytest.mark.long
def test_a_rerun_suggests_no_rollback_because_a_resume_restores_the_run(cluster, reference):
    assert commands_in(advice_of_rerun(cluster, "abc")) == []
    cluster.launch(Launch("abc", 16, 20, options=JOB.options))
    with emad.Client() as client:
        np.testing.assert_equal(values_of(client, best="loss"), values_of(reference, best="loss"))


@pytest.mark.long
def test_with_a_disk_on_each_node_the_suggested_rollbacks_restore_the_run(tmp_path, shell):  # noqa: F811
    shell.add_namesake(NAME)
    cluster = Cluster(tmp_path, "local")
    cluster.launch(Launch("ab", 0, 8))
    text = advice_of_rerun(cluster, "ab")
    for node, host in enumerate("ab"):
        # On real nodes, the local disks have the same path.
        state = cluster.state_of(host, node)
        there = text.replace(str(cluster.state_of("a", 0)), str(state))
        run = shell.json(f"{command_in(there, 'emactl history')} --json")["archived"][0]["run"]
        shell.follow(there.replace("--run ID", f"--run {run}"), "emactl rollback")
        cluster.log_out(state)
    assert cluster.read("export", "-o", tmp_path / "ema.safetensors")[0]["step"] == 8


def test_a_rollback_is_refused(cluster):
    before = cluster.files()
    for choice in ["--step", "8"], ["--aside"]:
        assert cluster.emactl("rollback", NAME, *choice).returncode == 65
    with emad.Client() as client, pytest.raises(emad.ManifestError):
        client.rollback(NAME, 8)
    assert cluster.files() == before


@pytest.mark.parametrize("node", [0, 2])
def test_nothing_is_removed_while_a_node_trains(cluster, node, monkeypatch):
    monkeypatch.setenv("EMAD_STATE_DIR", str(cluster.state_of("c", node)))
    with emad.Client(f"node://{node}") as client, client.trainer(NAME, ORDINARY, resume="never") as trainer:
        trainer.push(1, ORDINARY)
        trainer.flush()
        client.checkpoint(NAME)
        client.history(NAME)  # This waits until the run that was archived is thinned.
        before = cluster.files()
        assert json.loads(cluster.emactl("remove", NAME, "--json").stderr)["error"]["code"] == emad.BusyError.code
        assert cluster.files() == before
    cluster.log_out(cluster.state_of("c", node))


def test_the_claims_of_a_killed_job_do_not_keep_its_run(cluster):
    for node in "", "node-1", "node-2":
        claim = cluster.state / node / "claims/run%net/0123456789abcdef@gone"
        claim.parent.mkdir(parents=True, exist_ok=True)
        claim.touch()
        os.utime(claim, (1e9, 1e9))
    rows_of(cluster, "remove", NAME)
    assert cluster.files() == []


@pytest.mark.parametrize("hosts, parallelism", [("b", "fsdp"), ("ba", "ddp")])
def test_a_run_that_is_no_longer_sharded_is_read_and_removed_whole(cluster, reference, hosts, parallelism):
    cluster.launch(Launch(hosts, 16, 24, parallelism, options=JOB.options))
    with emad.Client() as client:
        np.testing.assert_equal(values_of(client, best="loss"), values_of(reference, best="loss"))
        assert client.export(NAME, None, "ema.safetensors").step == 24
    (row,) = rows_of(cluster, "list")
    assert row["disk_bytes"] == pytest.approx(stored_bytes(cluster), rel=0.01)
    assert rows_of(cluster, "remove", NAME)[0]["freed_disk_bytes"] == row["disk_bytes"]
    assert cluster.files() == rows_of(cluster, "list") == []


@pytest.mark.parametrize(
    "hosts, options",
    [
        pytest.param("cb", {"resume": "adapt", "former_urls": ["node://2"]}, marks=pytest.mark.long),
        ("cb", {"resume": "adapt"}),
        pytest.param("cb", {"resume": "must"}, marks=pytest.mark.long),
        ("d", {"resume": "adapt"}),
    ],
)
def test_without_a_state_a_smaller_job_takes_the_shards_of_the_nodes_that_have_left(cluster, hosts, options):
    reports = cluster.launch(Launch(hosts, 16, 24, loads_ema=False, options={**JOB.options, **options}))
    assert [(one["warned"], one["updates"]) for one in reports] == [([], 24)] * len(hosts)
    if options["resume"] == "adapt":
        assert sum("at step 16" in line for one in reports for line in one["logged"]) == 1
    whole = Cluster(cluster.directory / "whole", "home")
    whole.launch(replace(JOB, hosts="a", parallelism="none", last=24))
    with emad.Client() as client, emad.Client(f"dir://{whole.state}") as expected:
        for version in {}, {"best": "loss"}:
            np.testing.assert_equal(values_of(client, **version), values_of(expected, **version))


@pytest.mark.long
@pytest.mark.parametrize("hosts, ranks_per_node", [("a", 2), ("ab", 1)])
@pytest.mark.quick("a-2")
def test_a_first_job_that_loads_another_librarys_ema_misses_no_scores(login, hosts, ranks_per_node):
    launch = Launch(hosts, 100, 102, "ddp", ranks_per_node, script=requeued_rank.train_from_foreign_state)
    for report in login.launch(launch):
        assert (report["updates"], report["warned"]) == (102, [])
        assert not [line for line in report["logged"] if "scores" in line]


@pytest.mark.long
@pytest.mark.parametrize("hosts", ["cba", "ba"])
def test_posthoc_reaches_the_end_on_all_nodes(login, hosts):
    options = {"posthoc": 8}
    login.launch(Launch("abc", 0, 12, saves=[12], options=options, before_close=requeued_rank.finish))
    assert login.read("posthoc", "--std", "0.07", "--dry-run")[0]["step"] == 12
    last = Launch(hosts, 12, 21, options=options, before_close=requeued_rank.finish)
    login.launch(last)
    whole = Cluster(login.directory / "whole", "home")
    whole.launch(replace(last, hosts="a", first=0, parallelism="none"))
    for one in login, whole:
        assert one.read("posthoc", "--std", "0.07", "-o", one.directory / "out.safetensors")[0]["step"] == 21
    np.testing.assert_equal(*(safetensors.load_file(one.directory / "out.safetensors") for one in (login, whole)))


def test_a_later_ordinary_run_has_the_name(cluster, reference):
    with emad.Client() as client:
        with client.trainer(NAME, ORDINARY, resume="never") as trainer:
            for step in 1, 2:
                trainer.push(step, ORDINARY)
                trainer.flush()
                assert rows_of(cluster, "export", NAME, "-o", "ema.safetensors")[0]["step"] == step
                assert cluster.emactl("posthoc", NAME, "--std", "0.1", "--dry-run").returncode != 0
                with pytest.raises(emad.NoVersionError):
                    client.view(NAME, best="loss")
                client.checkpoint(NAME)
        assert rows_of(cluster, "list")[0]["parameters"] == 3
        (archived,) = client.history(NAME)["archived"]
        assert client.rollback(NAME, 1).step == 1
        client.rollback(NAME, run=archived["id"])  # The other nodes still have that run, so it is whole again.
        client.checkpoint(NAME)
        np.testing.assert_equal(values_of(client), values_of(reference))


def test_a_shard_is_not_restored_without_the_others(cluster):
    for url in "node://1", None:
        with emad.Client(url) as client, client.trainer(NAME, ORDINARY, resume="never") as trainer:
            trainer.push(1, ORDINARY)
            trainer.flush()
            client.checkpoint(NAME)
    assert cluster.emactl("rollback", NAME, "--aside").returncode == 65


def test_a_run_that_is_only_named_like_a_copy_stays(login):
    with emad.Client() as client:
        for step, name in enumerate([NAME, f"{NAME}+rank1"], 1):
            with client.trainer(name, ORDINARY) as trainer:
                trainer.push(step, ORDINARY)
        client.checkpoint()
        assert len(rows_of(login, "list")) == 2
        client.remove(NAME)
    assert [row["model"] for row in rows_of(login, "list")] == [f"{NAME}+rank1"]


@pytest.mark.long
def test_the_other_runs_of_a_job_stay_in_the_directory_itself(login):
    reports = login.launch(Launch("ab", 0, 4, script=requeued_rank.train_several))
    assert [one["daemons"] for one in reports] == [1, 1]
    assert {row["model"] for row in rows_of(login, "list")} == {"sharded-0", "sharded-1", "own-0", "own-1"}
    for name in "sharded-0", "sharded-1":
        assert rows_of(login, "export", name, "-o", "ema.safetensors")[0]["step"] == 4
        shards = [one["closed"] for one in reports]
        np.testing.assert_equal(safetensors.load_file("ema.safetensors")["up.weight"], np.concatenate(shards))
