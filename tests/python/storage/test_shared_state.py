"""The daemons of several nodes in one state directory, as in a home directory on NFS."""

import fcntl
import json
import os
import shutil
import signal
import subprocess
import time

import emad
import numpy as np
import pytest
from conftest import WAIT_SECONDS, DaemonProcess

NAME = "sweep/a"
PROFILES = {"ema": "constant:decay=0.5"}


def weights(step):
    return {"w": np.full(8, step, np.float32)}


def average_after(steps):
    value = 0
    for step in steps:
        value = (value + step) / 2
    return value


def until(holds):
    deadline = time.monotonic() + WAIT_SECONDS
    while not holds():
        assert time.monotonic() < deadline
        time.sleep(0.02)


class Node:
    """A per-user daemon with its own runtime directory."""

    def __init__(self, directory, state, settings):
        directory.mkdir()
        (directory / "emad.users").touch()
        self.daemon = DaemonProcess(directory, settings)
        self.daemon.start(state)
        self.client = emad.Client(self.daemon.url, timeout=WAIT_SECONDS)

    def trainer(self, name=NAME):
        return self.client.trainer(name, weights(0), profiles=PROFILES)

    def train(self, steps, name=NAME):
        with self.trainer(name) as trainer:
            for step in steps:
                trainer.push(step, weights(step), wait=True)
                self.client.checkpoint(name)

    def read(self, name=NAME):
        with self.client.view(name) as view:
            return view.step, float(view["w"][0])

    def rows(self):
        return {row["model"]: (row["step"], bool(row["node"])) for row in self.client.list()["models"]}


@pytest.fixture
def state(tmp_path):
    return tmp_path / "state"


@pytest.fixture
def node(tmp_path, state):
    nodes = []

    def start(settings=""):
        nodes.append(Node(tmp_path / f"node{len(nodes)}", state, settings))
        return nodes[-1]

    yield start
    for started in nodes:
        started.client.close()
        started.daemon.kill()


def claims(state):
    return list(state.glob("claims/[!%]*/*"))


def backdate(state, seconds):
    for claim in claims(state):
        os.utime(claim, (time.time() - seconds,) * 2)


def test_jobs_train_side_by_side_and_every_node_lists_and_reads_them(node, state):
    login, one, two = node(), node(), node()
    with one.trainer() as first, two.trainer("sweep/b") as second:
        assert login.rows() == {NAME: (None, True), "sweep/b": (None, True)}
        first.push(1, weights(1), wait=True)
        second.push(2, weights(2), wait=True)
        one.client.checkpoint(NAME)
        assert login.read() == (1, 0.5)
        first.push(2, weights(2), wait=True)
        one.client.checkpoint(NAME)
        until(lambda: login.read() == (2, average_after([1, 2])))
    assert one.daemon.stop() == two.daemon.stop() == 0
    assert not claims(state)
    until(lambda: login.rows() == {NAME: (2, False), "sweep/b": (2, False)})
    assert login.daemon.stop() == 0


def test_a_run_of_another_node_is_read_without_being_loaded_and_its_file_may_go(node, state):
    one = node()
    with one.trainer() as trainer:
        trainer.push(1, weights(1), wait=True)
        one.client.checkpoint(NAME)
        login = node()
        with login.client.view(NAME, tensors=[]) as view:
            assert view.image_metadata["emad.profile"] == "ema"
        with login.client.view(NAME) as view:
            (file,) = state.rglob("ema.safetensors")
            file.write_bytes(b"")  # to a mapping this is like a deletion on NFS
            assert (view.step, view["w"][0]) == (1, 0.5)
        assert login.client.status()["counters"]["models_recovered"] == 0


@pytest.mark.long
def test_a_run_moves_between_nodes_whose_daemons_stay(node):
    one, two = node(), node()
    one.train([1, 2])
    two.train([3, 4, 5, 6, 7])
    one.train([8])
    assert one.read() == (8, average_after(range(1, 9)))
    until(lambda: two.read() == one.read())
    assert not two.client.history(NAME)["archived"]


@pytest.mark.long
def test_nobody_writes_or_deletes_a_run_that_another_node_trains(node, state):
    one = node()
    with one.trainer() as trainer:
        trainer.push(1, weights(1), wait=True)
        one.client.checkpoint(NAME)
        two = node("[checkpoint]\nended-age=1ms\n")
        for change in (two.trainer, lambda: two.client.remove(NAME)):
            with pytest.raises(emad.BusyError, match=os.uname().nodename):
                change()
        assert two.rows() == {NAME: (1, True)} and "deleting" not in two.daemon.log()
        trainer.push(2, weights(2), wait=True)
        assert one.client.checkpoint(NAME) == 2


@pytest.mark.long
@pytest.mark.parametrize("clock", [-600, 3600], ids=["old claim", "clock ahead"])
def test_a_node_that_died_does_not_keep_its_run(node, state, clock):
    one, two = node(), node()
    with one.trainer() as trainer:
        trainer.push(1, weights(1), wait=True)
        one.client.checkpoint(NAME)
        one.daemon.kill()
    backdate(state, -clock)
    with emad.Client(two.daemon.url) as impatient, impatient.trainer(NAME, weights(0), profiles=PROFILES) as trainer:
        trainer.push(2, weights(2), wait=True)
    assert two.read() == (2, average_after([1, 2]))


def test_the_next_daemon_of_a_node_has_its_claims_at_once(node, state):
    one = node()
    with one.trainer():
        before = claims(state)
        one.daemon.kill()
    one.daemon.start(state)
    one.train([1])
    assert claims(state) == before and "taking over" not in one.daemon.log()


@pytest.mark.long
def test_a_node_that_was_taken_for_dead_writes_no_more_and_warns_its_training(node, state):
    one, two = node(), node()
    with one.trainer() as trainer:
        trainer.push(1, weights(1), wait=True)
        one.client.checkpoint(NAME)
        one.daemon.signal(signal.SIGSTOP)
        backdate(state, 600)
        two.train([2])
        assert two.daemon.stop() == 0
        files = sorted((state / "checkpoints").rglob("*"))
        one.daemon.signal(signal.SIGCONT)
        trainer.push(50, weights(50), wait=True)
        for _ in range(2):
            with pytest.raises(emad.BusyError, match="taken over"):
                one.client.checkpoint(NAME)
        with pytest.warns(emad.DaemonWarning, match="last step on disk is 1.*taken over"):
            trainer.push(51, weights(51), wait=True)
    assert sorted((state / "checkpoints").rglob("*")) == files
    one.train([3])
    assert one.read() == (3, average_after([1, 2, 3]))


@pytest.mark.long
@pytest.mark.filterwarnings("ignore::emad.DaemonWarning")
@pytest.mark.parametrize("is_advanced", [True, False])
@pytest.mark.parametrize("how", ["restart", "claims deleted"])
def test_a_node_whose_claim_has_gone_writes_again_unless_another_has_advanced_the_run(
    node, state, tmp_path, how, is_advanced
):
    one, two = node(f"[daemon]\nsegments-dir={tmp_path}/segments\n"), node()
    with one.trainer() as trainer:
        trainer.push(1, weights(1), wait=True)
        one.client.checkpoint(NAME)
        if how == "restart":
            assert one.daemon.stop() == 0
        else:
            one.daemon.signal(signal.SIGSTOP)
            shutil.rmtree(state / "claims")
        two.train([2] if is_advanced else [])
        assert two.daemon.stop() == 0
        files = sorted((state / "checkpoints").rglob("*"))
        one.daemon.start(state) if how == "restart" else one.daemon.signal(signal.SIGCONT)
        for step in (50, 51):
            trainer.push(step, weights(step), wait=True)
        if not is_advanced:
            assert one.client.checkpoint(NAME) == 51
            return
        with pytest.raises(emad.BusyError, match="taken over"):
            one.client.checkpoint(NAME)
    assert sorted((state / "checkpoints").rglob("*")) == files
    one.train([3])  # usually before the next renewal of the claim, so the refused checkpoint must have shown the loss
    assert one.read() == (3, average_after([1, 2, 3]))


@pytest.mark.long
def test_a_limit_takes_the_runs_of_a_node_that_died_long_ago(node, state):
    one = node()
    one.train([1], "older")
    with one.trainer() as trainer:
        trainer.push(1, weights(1), wait=True)
        one.client.checkpoint(NAME)
        one.daemon.kill()
    backdate(state, 7200)
    two = node("[checkpoint]\nended-age=1ms\n")
    until(lambda: not two.rows())


def test_foreign_files_in_a_claim_do_not_keep_the_name(node, state):
    one = node()
    (state / "claims" / "sweep%a" / ".ipynb_checkpoints").mkdir(parents=True)
    one.train([1])
    assert list(state.glob("claims/*/.ipynb_checkpoints"))
    shutil.rmtree(state / "claims")
    one.train([2])


def test_a_file_in_the_place_of_a_claim_does_not_leave_the_name_unclaimed(node, state):
    one = node()
    (state / "claims").mkdir(exist_ok=True)
    (state / "claims" / "sweep%a").write_text("foreign")
    with one.trainer():
        assert claims(state)
    assert [path.read_text() for path in state.glob("claims/%foreign*")] == ["foreign"]


@pytest.mark.parametrize("seconds", [0, 60], ids=["renewed", "clock behind"])
def test_a_reader_leaves_a_damaged_checkpoint_to_the_node_that_writes_the_run(node, state, seconds):
    login, one = node(), node()
    with one.trainer() as trainer:
        for step in (1, 2):
            trainer.push(step, weights(step), wait=True)
            one.client.checkpoint(NAME)
        newest = max(state.glob("checkpoints/*/0*"))
        (newest / "manifest.json").write_text("{")
        one.daemon.signal(signal.SIGSTOP)
        backdate(state, seconds)
        assert login.read() == (1, 0.5)
        assert login.client.show(NAME)["step"] == 1
        assert newest.exists()
        one.daemon.signal(signal.SIGCONT)


def test_a_reader_quarantines_a_damaged_checkpoint_of_a_run_that_nobody_writes(node, state):
    one = node()
    one.train([1, 2])
    assert one.daemon.stop() == 0
    newest = max(state.glob("checkpoints/*/0*"))
    (newest / "manifest.json").write_text("{")
    assert node().read() == (1, 0.5)
    assert not newest.exists() and list(state.glob("checkpoints/*/*.bad-*"))


def test_a_half_done_exchange_is_left_to_its_node_and_repaired_by_the_next_that_takes_the_name(node, state):
    one = node()
    one.train([1])
    assert one.daemon.stop() == 0
    place, claim = state / "checkpoints/sweep%a", state / "claims/sweep%a" / f"{1:016}@other"
    place.rename(f"{place}%%swap")
    claim.parent.mkdir()
    claim.touch()
    backdate(state, -3600)
    two = node()
    two.rows()
    assert not place.exists()
    claim.unlink()
    two.train([2])
    assert two.read() == (2, average_after([1, 2]))


@pytest.mark.long
def test_a_remount_does_not_bring_back_a_copy_that_another_node_has_advanced(node, state):
    one, two = node(), node()
    one.train([1])
    two.train(range(2, 9))
    assert two.daemon.stop() == 0
    files = sorted((state / "checkpoints").rglob("*"))
    if subprocess.run(["mount", "--bind", state, state], capture_output=True, check=False).returncode != 0:
        pytest.skip("needs the right to mount file systems")
    try:
        until(
            lambda: (
                [row["state"] for row in one.client.list()["models"]] == ["disk"] or "written again" in one.daemon.log()
            )
        )
        assert one.daemon.stop() == 0
    finally:
        subprocess.run(["umount", "-l", state], check=True)
    assert sorted((state / "checkpoints").rglob("*")) == files


@pytest.mark.long
def test_emactl_lists_and_watches_a_run_of_another_node(node, run, emactl):
    login, one = node(), node()
    with one.trainer() as trainer:
        trainer.push(1, weights(1), wait=True)
        one.client.checkpoint(NAME)
        assert f"{NAME} (in use on {os.uname().nodename})" in run("list", url=login.daemon.url).stdout
        command = [emactl, "--json", "watch", NAME, "--until-step", "3"]
        environment = {**os.environ, "EMAD_SOCKET": login.daemon.url}
        with subprocess.Popen(
            command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True
        ) as watch:
            try:
                for step in (1, 2, 3):
                    trainer.push(step, weights(step), wait=True)
                    one.client.checkpoint(NAME)
                    assert json.loads(watch.stdout.readline())["step"] == step
                assert watch.wait(WAIT_SECONDS) == 0
            finally:
                watch.kill()
            assert "ended" not in watch.stderr.read()
    assert one.daemon.stop() == 0
    until(lambda: "in use" not in run("list", url=login.daemon.url).stdout)


def test_a_daemon_that_locks_the_whole_directory_is_respected_and_kept_out(node, state):
    state.mkdir()
    with open(state / "emad.lock", "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(RuntimeError, match="used by another emad"):
            node()
        fcntl.flock(lock, fcntl.LOCK_UN)
        shutil.rmtree(state.parent / "node0")
        node()
        with pytest.raises(BlockingIOError):
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
