"""A run owns all its files: they are archived, restored and deleted with it, and nothing is replaced before it is on disk."""

import shutil
import time

import emad
import numpy as np
import pytest
from conftest import WAIT_SECONDS
from safetensors.numpy import load_file

PROFILES = {"ema": "constant:decay=0,snapshot=2"}  # the average is the last push


@pytest.fixture
def process(own_daemon):
    return own_daemon


@pytest.fixture
def client(process):
    with emad.Client(process.url, timeout=WAIT_SECONDS) as made:
        yield made


def weights(value, count=4):
    return {"w": np.full(count, value, np.float32)}


def until(condition):
    due = time.monotonic() + WAIT_SECONDS
    while not condition():
        assert time.monotonic() < due
        time.sleep(0.01)


def train(client, base, steps, scores=(), seed_at=None, profiles=PROFILES, saved=None, **options):
    """Pushes base + step at each step. Returns the report of the registration."""
    if seed_at is not None:
        options.update(start_step=seed_at, rewind="restore")
    with client.trainer("m", weights(0), profiles=profiles, **options) as trainer:
        if seed_at is not None:
            trainer.seed("ema", weights(saved or base + seed_at), seed_at, seed_at)
        for step in steps:
            trainer.push(step, weights(base + step), wait=True)
            if step % 2 == 0:
                until(lambda step=step: client.show("m")["profiles"][0]["snapshot_step"] == step)
            if step in scores:
                with client.view("m") as view:
                    view.score(accuracy=base + step)
    until(lambda: not any(rank["present"] for rank in client.show("m")["ranks"]))
    client.checkpoint("m")
    return trainer.report


def restore(client, run=None):
    """The daemon may not have seen the trainer's connection end yet."""
    due = time.monotonic() + WAIT_SECONDS
    while True:
        try:
            return client.rollback("m", aside=True, run=run)
        except emad.BusyError:
            assert time.monotonic() < due


def value(client, name="m", **options):
    with client.view(name, **options) as view:
        return int(view["w"][0])


def snapshots(process):
    return [
        int(load_file(path)["w"][0])
        for path in sorted((process.directory / "state/snapshots/m/ema").glob("*.safetensors"))
    ]


def stored(process):
    return {int(load_file(path)["w"][0]) for path in (process.directory / "state").rglob("*.safetensors")}


def test_each_archived_run_comes_back_with_its_snapshots_and_its_best_version(process, client):
    ids = []
    for base in (100, 200, 300):
        told = train(client, base, range(1, 6), scores=[3], resume="never")
        assert not ids or ids[-1] in told
        ids.append(client.history("m")["run"]["id"])
    assert [row["id"] for row in client.history("m")["archived"]] == ids[1::-1]
    assert value(client, f"m@run-{ids[0]}", best="accuracy") == 103
    with client.view("m") as held:
        for index in (0, 2, 1):
            restore(client, ids[index])
            base = 100 * (index + 1)
            assert (value(client), value(client, best="accuracy"), snapshots(process)) == (
                base + 5,
                base + 3,
                [base + 2, base + 4],
            )
        assert held["w"][0] == 305


def test_branches_of_a_run_share_what_lies_before_the_resume(process, client):
    train(client, 100, range(1, 4), scores=[3])
    client.keep_checkpoint("m", 3)
    train(client, 100, [4])
    saved = value(client)
    train(client, 100, range(5, 9), scores=[7])
    first = client.history("m")["run"]
    train(client, 200, range(5, 7), seed_at=4, saved=saved)
    history = client.history("m")
    assert history["run"]["origin"] == first["origin"] and history["run"]["id"] != first["id"]
    assert [(row["id"], row["kind"], row["step"], row["first_step"]) for row in history["archived"]] == [
        (first["id"], "abandoned", 8, 4)
    ]
    assert (value(client, best="accuracy"), snapshots(process)) == (103, [102, 104, 206])
    restore(client)
    assert (value(client), value(client, best="accuracy"), snapshots(process)) == (108, 107, [102, 104, 106, 108])
    assert [row["step"] for row in client.history("m")["generations"] if row["keep"]] == [3]
    restore(client)
    client.remove("m", run=first["id"])
    assert stored(process) & {106, 107, 108} == set()
    assert (value(client), value(client, best="accuracy"), snapshots(process)) == (206, 103, [102, 104, 206])


def test_a_trainer_that_dies_before_it_has_seeded_abandons_nothing(client):
    train(client, 100, range(1, 6), scores=[5])
    first = client.history("m")["run"]
    client.trainer("m", weights(0), profiles=PROFILES, start_step=2, rewind="restore").close()
    until(lambda: client.history("m")["run"] == first)
    assert (value(client), value(client, best="accuracy")) == (105, 105)


def test_a_marked_checkpoint_that_has_outlived_its_best_version_does_not_serve_another_runs(client):
    train(client, 100, range(1, 4), scores=[3])
    client.checkpoint("m")
    client.keep_checkpoint("m", 3)
    client.remove("m")
    train(client, 200, range(1, 4), scores=[3])
    client.rollback("m", aside=True)
    with pytest.raises(emad.NoVersionError, match="not on disk"):
        value(client, best="accuracy")


def test_a_profile_that_the_script_no_longer_names_is_archived(client):
    train(client, 100, range(1, 4), profiles={**PROFILES, "slow": "constant:decay=0.5"})
    slow, run = value(client, profile="slow"), client.history("m")["run"]
    told = train(client, 100, range(4, 6), resume="adapt")
    history = client.history("m")
    (copy,) = history["archived"]
    assert history["run"] == run and copy["kind"] == "run" and copy["id"] in told
    assert value(client, copy["model"], profile="slow") == slow


@pytest.mark.parametrize("options", [{"resume": "never"}, {"start_step": 1, "rewind": "restore"}, {"resume": "adapt"}])
def test_nothing_is_replaced_while_the_run_cannot_be_written(process, client, options):
    checkpoints = process.directory / "state/checkpoints"
    if checkpoints.exists():
        checkpoints.rmdir()
    checkpoints.touch()
    with client.trainer("m", weights(0), profiles={"slow": "constant:decay=0"}) as trainer:
        trainer.push(3, weights(3), wait=True)
    with pytest.raises(emad.Error):
        client.trainer(
            "m", weights(0), profiles={"slow" if "rewind" in options else "ema": "constant:decay=0"}, **options
        )
    assert value(client, profile="slow") == 3


@pytest.mark.parametrize("is_killed", [False, True])
def test_remove_deletes_snapshots_that_no_checkpoint_knows_of(process, client, is_killed):
    with client.trainer("other", weights(0), profiles={"ema": "constant:decay=0"}) as trainer:
        trainer.push(1, weights(0), wait=True)
    client.checkpoint("other")
    with client.trainer("m", weights(0), profiles=PROFILES) as trainer:
        trainer.push(2, weights(2), wait=True)
        until(lambda: client.show("m")["profiles"][0]["snapshot_step"] == 2)
        if not is_killed:
            client.remove("m")
        else:
            process.kill()
    if is_killed:
        process.start()
        assert "m" in [row["model"] for row in client.list()["models"]]
        client.remove("m")
    assert stored(process) == {0}


def system_calls(process):
    with open(f"/proc/{process.process.pid}/io") as file:
        return sum(int(line.split()[1]) for line in file if line.startswith("syscr"))


def test_a_score_reads_no_other_runs(process, client):
    train(client, 100, [1])
    state = process.directory / "state/checkpoints"
    assert process.stop() == 0
    for number in range(500):
        shutil.copytree(state / "m", state / f"other{number}")
    process.start()
    assert len(client.list()["models"]) == 501
    before = system_calls(process)
    train(client, 100, [3], scores=[3])
    assert len(client.list()["models"]) == 501
    assert system_calls(process) - before < 500
