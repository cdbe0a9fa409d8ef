"""What the daemon has answered survives a power failure, and belongs to the version that it is said of."""

import contextlib
import json
import shutil
import subprocess
from pathlib import Path

import emad
import numpy as np
import pytest
from conftest import WAIT_SECONDS, DaemonProcess
from life_cycle import heard
from life_cycle_checks import wait_until
from state_files import stored_weights
from trainer_process import TrainerProcess

RAW = {"ema": "constant:decay=0"}  # the average is the last push


@pytest.fixture
def process(tmp_path):
    made = DaemonProcess(tmp_path, f"[daemon]\nsegments-dir={tmp_path / 'segments'}\n")
    made.start()
    yield made
    made.kill()


@pytest.fixture
def client(process):
    with emad.Client(process.url, timeout=WAIT_SECONDS) as made:
        yield made


def cut_power(process):
    process.kill()
    shutil.rmtree(process.directory / "segments")
    process.start()


def weights(value):
    return {"w": np.full(1, value, np.float32)}


def value_of(client, **options):
    with client.view("m", **options) as view:
        return int(view["w"][0])


def score(client, value):
    with client.view("m") as view:
        view.score(accuracy=value)


def scores_of(client):
    return {row["step"]: row["value"] for row in client.scores("m")["accuracy"]["scores"]}


def checkpoints_of(client):
    return sorted(row["step"] for row in client.history("m")["generations"])


def test_worse_scores_are_on_disk_and_displace_no_checkpoint(process, client):
    with client.trainer("m", weights(0), profiles=RAW) as trainer:
        for step, value in enumerate([1, 9, 5, 4, 3], 1):
            trainer.push(step, weights(step), wait=True)
            score(client, value)
        assert checkpoints_of(client) == [1, 2]
        cut_power(process)
        assert scores_of(client) == {1: 1, 2: 9, 3: 5, 4: 4, 5: 3}


def test_a_step_with_a_worse_score_gets_a_checkpoint_on_request(client):
    with client.trainer("m", weights(0), profiles=RAW) as trainer:
        for step, value in enumerate([9, 5, 4], 1):
            trainer.push(step, weights(step), wait=True)
            score(client, value)
            if step == 2:
                client.checkpoint("m")
        assert checkpoints_of(client) == [1, 2]


def test_the_log_says_what_was_thinned_and_why(process, client):
    assert process.stop() == 0
    process.configuration.write_text("[daemon]\nlog-level=debug\n")
    process.start()
    with client.trainer("m", weights(0), profiles={"ema": "constant:decay=0,snapshot=1,keep=2"}) as trainer:
        for step in (1, 2, 3):
            trainer.push(step, weights(step), wait=True)
            client.checkpoint("m")
    process.logged("debug: m: deleted the checkpoint of step 1 to stay within the limit (checkpoint-keep=)")
    process.logged("m/ema: deleted the snapshot of step 2 to stay within the limit (keep=)")


def test_the_best_score_of_a_repeated_step_has_its_own_version(client):
    def train(base, **options):
        trainer = client.trainer("m", weights(0), profiles=RAW, **options)
        trainer.push(2, weights(base + 2), wait=True)
        return trainer

    with train(100):
        score(client, 5)
    with train(200, rewind="continue", start_step=1):
        loop = client.watch("m", score=True, timeout=WAIT_SECONDS)
        with pytest.warns(emad.EmadWarning, match="has repeated that step"):
            next(loop).score(accuracy=4)
        loop.close()
        assert (scores_of(client), value_of(client, best="accuracy")) == ({2: 5}, 102)
    with train(300, rewind="continue", start_step=1):
        score(client, 6)
        assert (scores_of(client), value_of(client, best="accuracy")) == ({2: 6}, 302)


def test_the_files_of_lost_steps_are_kept_apart_and_listed(process, client):
    profiles = {"ema": "constant:decay=0,snapshot=2"}
    with contextlib.closing(TrainerProcess(process.url, WAIT_SECONDS)) as lost:
        trainer = lost.trainer("m", weights(0), profiles=profiles)
        trainer.push(1, weights(101), wait=True)
        client.checkpoint("m")
        trainer.push(2, weights(102), wait=True)
        wait_until(lambda: client.history("m")["snapshots"], "the file")
        process.kill()
    cut_power(process)
    with client.trainer("m", weights(0), profiles=profiles) as trainer:
        trainer.push(2, weights(202), wait=True)
        wait_until(lambda: client.status()["counters"]["snapshots_written"], "the file")
    (row,) = client.history("m")["abandoned_snapshots"]
    assert (row["profile"], row["step"]) == ("ema", 2)
    assert list(stored_weights(Path(row["directory"])).values()) == [(102,)]
    assert list(stored_weights(process.directory / "state/snapshots/m/ema").values()) == [(202,)]


@pytest.mark.parametrize("how", ["lost", "replaced", "profile removed"])
def test_an_ema_that_starts_anew_does_not_list_the_files_of_the_one_before(process, client, how):
    def listed():
        return [row["step"] for row in client.history("m")["snapshots"]]

    profiles = {**RAW, "kept": "constant:decay=0.5,snapshot=10"}
    trainer = client.trainer("m", weights(0), profiles=profiles)
    trainer.push(10, weights(10), wait=True)
    wait_until(lambda: listed() == [10], "the file")
    trainer.push(11, weights(11), wait=True)
    if how == "lost":
        cut_power(process)
    elif how == "replaced":
        trainer.close()
        trainer = client.trainer("m", weights(0), profiles=profiles, resume="never", start_step=11)
    else:
        client.remove_profile("m", "kept")
        trainer.push(12, weights(12), wait=True)
        client.set_profiles("m", profiles)
    with trainer, heard():
        trainer.push(13, weights(13), wait=True)
        assert listed() == []
        client.checkpoint("m")
    cut_power(process)
    assert listed() == []
    with client.trainer("m", weights(0), profiles=profiles) as trainer:
        trainer.push(20, weights(20), wait=True)
        wait_until(listed, "the file")
        assert listed() == [20]


@pytest.mark.filterwarnings("ignore::emad.MetricWarning")
@pytest.mark.parametrize("profile", ["same", "other"])
@pytest.mark.parametrize("reader", ["emactl", "python"])
def test_a_post_hoc_ema_has_nothing_of_a_lost_run(process, client, emactl, reader, profile):
    def begin(name, std):
        profiles = {"ema": "constant:decay=0,snapshot=10", name: f"power:std={std},snapshot=10"}
        return client.trainer("m", weights(0), profiles=profiles)

    def reconstructed_step():
        if reader == "python":
            with contextlib.suppress(emad.SystemCallError):
                return client.tune("m", lambda _: 1, lower=True, files=True, directory=process.directory).step
            return None
        command = [emactl, "--socket", process.url, "posthoc", "m", "--std", "0.08", "--dry-run", "--json"]
        done = subprocess.run(command, capture_output=True, text=True, check=False)
        assert done.returncode in (0, 66), done.stderr
        return None if done.returncode else json.loads(done.stdout)["step"]

    with begin("same", 0.1) as lost:
        lost.push(30, weights(1), wait=True)
        assert reconstructed_step() == 30
        process.kill()
    cut_power(process)
    with begin(profile, 0.05) as trainer:
        trainer.push(1, weights(2), wait=True)
        assert reconstructed_step() is None
        trainer.push(10, weights(2), wait=True)
        assert reconstructed_step() == 10
        client.checkpoint("m")
        assert reconstructed_step() == 10


@pytest.mark.parametrize("is_alive", [False, True])
def test_a_run_is_restored_although_a_trainer_has_not_come_back_after_a_restart(process, client, is_alive):
    with client.trainer("m", weights(0), profiles=RAW) as trainer:
        trainer.push(1, weights(101), wait=True)
    trainer = (client if is_alive else TrainerProcess(process.url, WAIT_SECONDS)).trainer(
        "m", weights(0), profiles=RAW, resume="never"
    )
    trainer.push(1, weights(201), wait=True)
    trainer.push(2, weights(202), wait=True)
    process.kill()
    if not is_alive:
        trainer.close()
    process.start()
    assert client.rollback("m", aside=True).step == 1
    if is_alive:
        with pytest.raises(emad.FencedError, match="archived"):
            trainer.push(3, weights(203), wait=True)
        trainer.close()
    assert value_of(client) == 101
    assert value_of(client, run=client.history("m")["archived"][0]["id"]) == 202


def test_a_late_score_does_not_go_to_the_branch_that_was_restored_meanwhile(client):
    with client.trainer("m", weights(0), profiles=RAW) as trainer:
        for step in (1, 2, 3):
            trainer.push(step, weights(100 + step), wait=True)
    with client.trainer("m", weights(0), profiles=RAW, rewind="restore", start_step=1) as trainer:
        trainer.seed("ema", weights(101), 1, 1)
        trainer.push(2, weights(202), wait=True)
        loop = client.watch("m", score=True, timeout=WAIT_SECONDS)
        view = next(loop)
    wait_until(lambda: not any(rank["present"] for rank in client.show("m")["ranks"]), "the trainer to be gone")
    client.rollback("m", aside=True)
    with pytest.warns(emad.EmadWarning, match="the current run"):
        view.score(accuracy=1)
    loop.close()
    assert not client.scores("m")


def test_the_file_of_a_repeated_step_does_not_overwrite_that_of_a_restored_run(process, client):
    def train(base, steps, **options):
        with client.trainer("m", weights(0), profiles={"ema": "constant:decay=0,snapshot=2"}, **options) as trainer:
            written = client.status()["counters"]["snapshots_written"]
            for step in steps:
                trainer.push(step, weights(base + step), wait=True)
            wait_until(lambda: client.status()["counters"]["snapshots_written"] > written, "the file")
        wait_until(lambda: not any(rank["present"] for rank in client.show("m")["ranks"]), "the trainer to be gone")

    train(100, [1, 2])
    train(200, [1, 2], resume="never")
    train(300, [2], rewind="continue", start_step=1)
    client.rollback("m", aside=True)
    assert list(stored_weights(process.directory / "state/snapshots/m/ema").values()) == [(102,)]
    assert sorted(stored_weights(process.directory / "state/snapshots").values()) == [(102,), (202,), (302,)]
