"""State directories that released daemons wrote (tests/vectors/states) open whole: every run, score, mark and snapshot= file."""

import json
import shutil
import subprocess

import emad
import numpy as np
import pytest
from c_ranks import build
from conftest import ROOT, DaemonProcess
from state_files import read_weights, stored_weights

STATES = ROOT / "tests/vectors/states"
RELEASES = sorted(path.stem for path in STATES.glob("*.json"))
# `make check` takes the oldest release, the first one with scores, and the last one.
QUICK = "c8bf70f", "da85fdf", (ROOT / "tests/released").read_text()[:7]


class Opened:
    """Today's daemon on a copy of a release's state directory."""

    def __init__(self, release, directory):
        self.release = release
        self.names = json.loads((STATES / f"{release}.json").read_text())
        self.state = directory / "state"
        self.state.mkdir()
        subprocess.run(["tar", "-xzf", STATES / f"{release}.tar.gz", "--no-same-owner", "-C", self.state], check=True)
        self.recorded = stored_weights(self.state)
        # The recordings grow older, and the default limit would delete some of their runs after 30 days.
        self.daemon = DaemonProcess(directory, "[checkpoint]\nunnamed-age=0\n")
        self.client = None

    def restart(self):
        assert self.daemon.stop() == 0
        self.daemon.start()

    def read(self, name, like, **options):
        """A version in the form in which `like` was recorded."""
        values = {}
        for profile in like["values"]:
            with self.client.view(name, profile, **options) as view:
                values[profile] = float(view["w"][0])
                counts = {"step": view.step, "updates": view.updates}
        return {**counts, "values": values}

    def check_current(self, name, run):
        assert self.read(name, run) == version_of(run), name
        scores = self.client.scores(name).get("accuracy", {"scores": []})["scores"]
        assert [[row["step"], row["value"]] for row in scores] == run["scores"], name
        if run["best"]:
            assert self.read(name, run, best="accuracy") == run["best"], name
        history = self.client.history(name)
        assert sorted([row["profile"], row["step"]] for row in history["snapshots"]) == run["snapshots"], name
        assert [row["step"] for row in history["generations"] if row["keep"]] == [
            marked["step"] for marked in run["marked"]
        ], name

    def archived_ids(self, name):
        """The ids of the recorded archived runs, newest first."""
        return [row["id"] for row in self.client.history(name)["archived"]]


def version_of(run):
    return {key: run[key] for key in ("step", "updates", "values")}


def base_of(value):
    """Each recorded run has weights in a hundred of its own."""
    return value // 100


@pytest.fixture(params=[pytest.param(one, marks=[] if one in QUICK else pytest.mark.long) for one in RELEASES])
def opened(request, tmp_path):
    state = Opened(request.param, tmp_path)
    state.daemon.start()
    try:
        with emad.Client(state.daemon.url) as state.client:
            yield state
    finally:
        state.daemon.kill()


def test_current_runs_have_their_weights_scores_marks_and_snapshots(opened):
    assert sorted(row["model"] for row in opened.client.list()["models"]) == sorted(opened.names)
    for _ in range(2):
        for name, runs in opened.names.items():
            if runs["current"]:
                opened.check_current(name, runs["current"])
            else:
                assert opened.client.history(name)["run"] is None
        opened.restart()


def test_a_nearly_full_disk_costs_a_state_directory_nothing(tmp_path):
    disk = tmp_path / "disk"
    disk.mkdir()
    if subprocess.run(["mount", "-t", "tmpfs", "-o", "size=64m", "tmpfs", disk], check=False).returncode:
        pytest.skip("needs the right to mount file systems")
    opened = Opened((ROOT / "tests/released").read_text()[:7], disk)
    opened.daemon = DaemonProcess(tmp_path, opened.daemon.configuration.read_text())
    try:
        (disk / "filler").write_bytes(bytes(shutil.disk_usage(disk).free - 2**16))
        opened.daemon.start(opened.state)
        with emad.Client(opened.daemon.url) as opened.client:
            test_archived_runs_are_listed_and_can_be_read(opened)
            for name, runs in opened.names.items():
                if runs["current"]:
                    opened.check_current(name, runs["current"])
        assert opened.daemon.stop() == 0
        assert sorted(stored_weights(opened.state).values()) == sorted(opened.recorded.values())
    finally:
        opened.daemon.kill()
        subprocess.run(["umount", "-l", disk], check=True)


def test_archived_runs_are_listed_and_can_be_read(opened):
    for name, runs in opened.names.items():
        rows = opened.client.history(name)["archived"]
        recorded = runs.get("archived", [])
        assert [(row["step"], row["updates"]) for row in rows] == [(run["step"], run["updates"]) for run in recorded], (
            name
        )
        for row, run in zip(rows, recorded):
            assert opened.read(name, run, run=row["id"]) == version_of(run), name
            if run["best"]:
                assert row["best"]["accuracy"]["value"] == max(value for _, value in run["scores"]), name
                assert opened.read(name, run, run=row["id"], best="accuracy") == run["best"], name


def test_each_archived_run_comes_back_whole_and_nothing_is_deleted(opened, run, tmp_path):
    def check_posthoc(name, recorded):
        done = run("posthoc", name, "--std", "0.07", "-o", tmp_path / "posthoc.safetensors", url=opened.daemon.url)
        assert done.returncode == 0, done.stderr
        assert base_of(read_weights(tmp_path / "posthoc.safetensors")[0]) == base_of(recorded["values"]["short"])

    for name, runs in opened.names.items():
        history = opened.client.history(name)
        turns = list(zip(opened.archived_ids(name), runs.get("archived", [])))
        if turns and runs["current"]:
            turns.append((history["run"]["id"], runs["current"]))
        for run_id, recorded in turns:
            assert opened.client.rollback(name, aside=True, run=run_id).step == recorded["step"]
            opened.check_current(name, recorded)
            if recorded["snapshots"]:
                check_posthoc(name, recorded)
    opened.restart()
    for name, runs in opened.names.items():
        opened.check_current(name, runs["current"] or runs["archived"][-1])
    assert opened.daemon.stop() == 0

    # An archived run need not keep the checkpoints before its newest one.
    owed = {
        weights for path, weights in opened.recorded.items() if "snapshots" in path.parts or ".bad-" in path.parent.name
    }
    for runs in opened.names.values():
        for recorded in filter(None, [runs["current"], *runs.get("archived", [])]):
            versions = filter(None, [recorded, recorded["best"], *recorded["marked"]])
            owed |= {(value,) * 4 for version in versions for value in version["values"].values()}
    assert owed <= set(stored_weights(opened.state).values())


def test_a_marked_checkpoint_of_an_archived_run_can_be_rolled_back_to(opened):
    (recorded,) = opened.names["run42/net"]["archived"]
    opened.client.rollback("run42/net", aside=True)
    opened.client.rollback("run42/net", 5)
    assert opened.read("run42/net", recorded) == recorded["marked"][0]


def test_training_resumes_each_current_run(opened):
    for name, runs in opened.names.items():
        recorded = runs["current"]
        if not recorded or "ema" not in recorded["values"]:
            continue
        zeros, step = {"w": np.zeros(4, np.float32)}, recorded["step"]
        with opened.client.trainer(
            name, zeros, profiles={"ema": "constant:decay=0.5"}, resume="must", start_step=step
        ) as trainer:
            trainer.push(step + 1, zeros, wait=True)
        expected = {
            "step": step + 1,
            "updates": recorded["updates"] + 1,
            "values": {"ema": recorded["values"]["ema"] / 2},
        }
        assert opened.read(name, recorded) == expected, name


@pytest.mark.parametrize("has_run", [True, False])
@pytest.mark.parametrize("opened", sorted(path.stem for path in STATES.glob("*.record")), indirect=True)
def test_a_c_program_resumes_from_its_record(opened, has_run, tmp_path):
    checkpoint = shutil.copy(STATES / f"{opened.release}.record", tmp_path)
    if not has_run:
        opened.client.remove("c-trainer")
    subprocess.run([build(STATES / "c_trainer.c", tmp_path), opened.daemon.url, checkpoint], check=True)
    uninterrupted = 1300.0
    for step in range(1, 9):
        uninterrupted = (uninterrupted + 1300 + step) / 2
    expected = {"step": 8, "updates": 8, "values": {"ema": uninterrupted}}
    assert opened.read("c-trainer", expected) == expected
    scores = opened.client.scores("c-trainer")["accuracy"]["scores"]
    assert [row["step"] for row in scores] == ([4, 8] if has_run else [8])


def test_remove_leaves_only_marked_checkpoints(opened):
    marked = set()
    for name, runs in opened.names.items():
        opened.client.remove(name)
        for recorded in filter(None, [runs["current"], *runs.get("archived", [])]):
            marked |= {(value,) * 4 for version in recorded["marked"] for value in version["values"].values()}
    assert opened.daemon.stop() == 0
    assert set(stored_weights(opened.state).values()) == marked
