"""The runs of a sweep are ranked, pruned, copied and merged."""

from __future__ import annotations

import csv
import json
import os
import shutil
import subprocess
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import emad
import numpy as np
import pytest
from conftest import DaemonProcess, strace_works
from pages import examples, upgrade_step
from safetensors import safe_open
from safetensors.numpy import save_file

SIZE = 50000
RAW = {"ema": "constant:decay=0"}
POSTHOC = {**RAW, "short": "power:std=0.05,snapshot=2", "long": "power:std=0.1,snapshot=2"}
LOSSES = {"s/a": [9, 8, 5, 6, 7, 7], "s/b": [9, 2, 3, 4, 5, 6], "s/c": [9, 8, 7, 3, 4, 5]}


def filled(value: float) -> dict[str, Any]:
    return {"w": np.full(SIZE, value, np.float32)}


class Sweep:
    """A daemon with finished runs, whose EMA is 100 times the run's number plus the step."""

    def __init__(self, daemon: DaemonProcess, run: Any) -> None:
        self.daemon, self.state, self._run = daemon, daemon.directory / "state", run
        self.client = emad.Client(daemon.url)
        for number, (name, losses) in enumerate(LOSSES.items(), 1):
            self.train(name, losses, 100 * number, attributes={"lr": number / 8, "note": "=1+1\n", "sizes": [1]})

    def train(self, name: str, losses: list[int], offset: int = 0, **options: Any) -> None:
        with self.client.trainer(name, filled(0), **{"profiles": RAW, "resume": "never", **options}) as trainer:
            for step, loss in enumerate(losses, 1):
                trainer.push(step, filled(offset + step), wait=True)
                with self.client.view(name) as view:
                    view.score(loss=loss, accuracy=10 - loss, skill=loss)
                self.client.checkpoint(name)
        self.client.checkpoint(name)
        self.client.history(name)  # This waits for the deletions.

    def run(self, *arguments: Any) -> Any:
        return self._run(*arguments, url=self.daemon.url, cwd=self.daemon.directory)

    def out(self, *arguments: Any) -> str:
        done = self.run(*arguments)
        assert done.returncode == 0, done.stderr
        return str(done.stdout)

    def rows(self, *arguments: Any) -> list[dict[str, Any]]:
        return [json.loads(line) for line in self.out(*arguments, "--json").splitlines()]

    def restart(self) -> None:
        assert self.daemon.stop() == 0
        self.daemon.start()

    def files(self, directory: Path | None = None) -> dict[str, int]:
        top = directory or self.state
        paths = (path for kind in ("checkpoints", "snapshots") for path in top.glob(f"{kind}/**/[!.]*"))
        return {str(path.relative_to(top)): path.stat().st_size for path in paths if path.is_file()}

    def stored_bytes(self) -> int:
        """Counts a file with several hard links once."""
        return sum({(self.state / path).stat().st_ino: size for path, size in self.files().items()}.values())


def results(client: emad.Client, name: str, run: str | None = None) -> list[float]:
    """The last version, and those with the best loss and with both extremes of a metric without a direction."""
    views = (client.view(name, best=best, run=run) for best in (None, "loss", "skill=min", "skill=max"))
    return [float(view["w"][0]) for view in views]


@pytest.fixture
def sweep(own_daemon: DaemonProcess, run: Any) -> Iterator[Sweep]:
    made = Sweep(own_daemon, run)
    with made.client:
        yield made


@pytest.mark.parametrize("place", ["memory", "disk"])
def test_list_ranks_runs_and_tabulates_them(sweep: Sweep, place: str) -> None:
    with sweep.client.trainer("s/0", filled(0), attributes={"loss": "l2"}) as trainer:
        trainer.push(1, filled(1), wait=True)
    sweep.train("other", [1])
    if place == "disk":
        sweep.restart()
    for metric in ("loss", "accuracy", "skill=min"):
        assert sweep.out("list", "s/*", "--sort", metric, "-q").split() == ["s/b", "s/c", "s/a", "s/0"]
    assert sweep.out("list", "s/[ab]", "oth?r", "--sort", "loss=max", "-q").split() == ["s/a", "s/b", "other"]
    mistakes = ["--sort", "skill"], ["--sort", "lost"], ["s/a", "t/*"], ["--csv", "--json"]
    assert [sweep.run("list", *mistake).returncode for mistake in mistakes] == [64, 66, 66, 64]
    rows = list(csv.DictReader(sweep.out("list", "s/*", "--csv", "--sort", "loss").splitlines()))
    scores = {"loss": "2.0", "accuracy": "8.0", "skill=min": "2.0", "skill=max": "9.0"}
    assert rows[0] == {"model": "s/b", **scores, "lr": "0.25", "note": "'=1+1 ", "attribute.loss": ""}
    (row,) = sweep.rows("list", "s/b")
    assert row["best_scores"]["loss"] == {"value": 2, "step": 2, "profile": "ema", "lower": True}
    assert row["attributes"] == {"lr": 0.25, "note": "=1+1\n"} and row in sweep.client.list()["models"]
    titles, first = sweep.out("list", "s/b", "--sort", "accuracy").splitlines()
    assert (titles.split()[-2:], first.split()[-3:]) == (["STATE", "BEST"], ["finished", "accuracy", "8"])
    assert ["lr", "0.25"] in [line.split() for line in sweep.out("show", "s/b").splitlines()]


@pytest.mark.parametrize("place", ["memory", "disk"])
def test_prune_leaves_the_results_and_says_what_it_frees(sweep: Sweep, place: str) -> None:
    archived = sweep.client.history("s/a")["run"]["id"]
    sweep.train("s/a", [4, 1, 9, 5, 5, 5], 400, profiles=POSTHOC)
    sweep.client.keep_checkpoint("s/b", 5)
    if place == "disk":
        sweep.restart()
    before, stored, scores = sweep.files(), sweep.stored_bytes(), sweep.client.scores("s/a")
    assert sweep.run("prune", "s/a", "mistyped").returncode == 66
    planned = sweep.rows("prune", "s/[ab]", "--dry-run")
    assert sweep.files() == before
    freed = sweep.rows("prune", "s/[ab]")
    after = sweep.files()
    assert [row["freed_disk_bytes"] for row in freed] == [row["freed_disk_bytes"] for row in planned]
    assert sum(row["freed_disk_bytes"] for row in freed) == stored - sweep.stored_bytes()
    assert {path for path in before if "s%c" in path or path.startswith("snapshots")} <= set(after)
    steps = sorted(int(Path(path).parent.name[:20]) for path in after if "s%b" in path and "ema." in path)
    assert steps == [1, 2, 5, 6]
    assert sweep.rows("prune", "s/a", "--snapshots")[0]["freed_disk_bytes"] > 6 * 4 * SIZE
    assert not [path for path in sweep.files() if path.startswith("snapshots")]
    for _ in range(2):
        assert results(sweep.client, "s/a") == [406, 402, 402, 403]
        assert results(sweep.client, "s/a", archived) == [106, 103, 103, 101]
        assert sweep.client.scores("s/a") == scores
        sweep.restart()
    sweep.out("verify", sweep.state)


def contents(path: Path) -> tuple[dict[str, str], dict[str, bytes]]:
    with safe_open(path, "np") as file:
        return file.metadata(), {name: file.get_tensor(name).tobytes() for name in file.keys()}  # noqa: SIM118


def padded(sweep: Sweep, pattern: str) -> set[str]:
    """The directories with a file whose header ends with more than two pages of spaces."""
    paths = sweep.state.glob(f"checkpoints/{pattern}/*/*.safetensors")
    return {path.parent.parent.name for path in paths if b" " * 8193 in path.read_bytes()}


def test_prune_takes_the_padding_out_of_best_versions_and_changes_nothing_else(sweep: Sweep) -> None:
    sweep.train("s/d", [4, 1, 9, 5, 5, 5], 400, profiles=POSTHOC, attributes={"long": "x" * 9000})
    sweep.train("s/e", [3, 2, 2, 2, 2, 1])
    files = "checkpoints/*/*/*.safetensors"
    before = {path: contents(path) for path in sweep.state.glob(files)}
    stored = sweep.stored_bytes()
    freed = sum(row["freed_disk_bytes"] for row in sweep.rows("prune", "s/*"))
    assert freed == stored - sweep.stored_bytes()
    assert {path: contents(path) for path in sweep.state.glob(files)}.items() <= before.items()
    # This one shares its file with the last checkpoint, so a smaller copy would only add to it.
    assert padded(sweep, "*@*") == {"s%e@6"}
    assert {row["freed_disk_bytes"] for row in sweep.rows("prune", "s/*", "--dry-run")} == {0}
    sweep.out("copy", "s/d", "--as", "n" * 200)
    assert results(sweep.client, "n" * 200) == [406, 402, 402, 403]
    sweep.out("verify", sweep.state)


@pytest.mark.parametrize("is_known", [False, True])
@pytest.mark.parametrize("name", ["keep", "notes.txt", "../notes.txt"])
def test_prune_leaves_a_best_version_with_a_mark_or_a_users_file_in_place(
    sweep: Sweep, name: str, is_known: bool
) -> None:
    (checkpoint,) = sweep.state.glob("checkpoints/s%a@3/0*")
    (checkpoint / name).touch()
    if is_known:
        sweep.restart()
    sweep.out("prune", "s/a")
    assert (checkpoint / name).exists()
    assert padded(sweep, "s%a@3*") == {"s%a@3"}


def test_a_pruned_best_version_can_be_continued(sweep: Sweep) -> None:
    sweep.out("prune", "s/a")
    assert not padded(sweep, "s%a@3")
    with sweep.client.trainer("s/a@3", filled(0), profiles=RAW, resume="must", attributes={"lr": 1}):
        sweep.client.checkpoint("s/a@3")
    sweep.restart()
    sweep.out("verify", sweep.state)
    with sweep.client.trainer("s/a@3", filled(0), profiles=RAW, resume="must"), sweep.client.view("s/a@3") as view:
        assert np.array_equal(view["w"], filled(103)["w"])


def test_prune_rewrites_neither_a_large_version_nor_a_damaged_one(sweep: Sweep) -> None:
    weights = {"w": np.zeros(2 << 20, np.float32)}
    with sweep.client.trainer("s/large", weights, profiles=RAW) as trainer:
        trainer.push(1, weights, wait=True)
        with sweep.client.view("s/large") as view:
            view.score(loss=1)
        for step in (2, 3, 4, 5):
            trainer.push(step, weights, wait=True)
            sweep.client.checkpoint("s/large")
    (path,) = sweep.state.glob("checkpoints/s%a@3/*/ema.safetensors")
    path.write_bytes(path.read_bytes()[:-4] + bytes(4))
    sweep.out("prune", "s/*")
    assert padded(sweep, "s%large@1") and padded(sweep, "s%a@3")
    assert sweep.run("verify", sweep.state).returncode == 65


def test_prune_leaves_a_run_that_is_training_alone(sweep: Sweep) -> None:
    with sweep.client.trainer("s/a", filled(0), profiles=RAW) as trainer:
        before = sweep.files()
        (row,) = sweep.rows("prune", "s/a")
        assert (row["training"], row["freed_disk_bytes"], sweep.files()) == (True, 0, before)
        trainer.push(7, filled(107), wait=True)


@pytest.mark.long
@pytest.mark.skipif(not strace_works(), reason="strace cannot trace here")
@pytest.mark.parametrize(
    "faults",
    [
        *([f"unlinkat:signal=SIGKILL:when={count}"] for count in (3, 5, 8, 11)),
        # NFS cannot exchange two names.
        *(["renameat2:error=EINVAL", f"renameat:signal=SIGKILL:when={count}"] for count in (2, 4, 5, 6, 7)),
    ],
    ids=",".join,
)
def test_a_kill_during_a_prune_loses_no_result(sweep: Sweep, faults: list[str]) -> None:
    assert sweep.daemon.stop() == 0
    sweep.daemon.start(under=["strace", "-f", "-o/dev/null", *(f"--inject={fault}" for fault in faults)])
    assert sweep.run("prune", "s/a", "--timeout", "1").returncode != 0
    sweep.daemon.kill()
    sweep.daemon.start()
    assert results(sweep.client, "s/a") == [106, 103, 103, 101]
    for _ in range(2):
        sweep.out("prune", "s/a")
        assert results(sweep.client, "s/a") == [106, 103, 103, 101]
    whole = sweep.state.glob("checkpoints/s%a@*/*[0-9]/ema.safetensors")
    assert sorted(path.parent.parent.name for path in whole) == ["s%a@1", "s%a@3"]
    assert not padded(sweep, "s%a@?")


@pytest.mark.parametrize("name", ["s/a", "précis/" + "n" * 150])
def test_a_copy_can_be_verified_tuned_and_continued(sweep: Sweep, tmp_path: Path, name: str) -> None:
    sweep.train("s/a", [4, 1, 9, 5, 5, 5], 400, profiles=POSTHOC)
    sweep.client.keep_checkpoint("s/a", 5)
    (tmp_path / "other").mkdir()
    sweep.out("copy", "s/a", "--to", tmp_path / "other/state", "--as", name)
    sweep.out("verify", tmp_path / "other/state")
    sweep.out("posthoc", "s/a", "--std", "0.07", "-o", "original.safetensors")
    sweep.out("posthoc", name, "--from", "other/state", "--std", "0.07", "-o", "copy.safetensors")
    sweep.out("diff", "original.safetensors", "copy.safetensors")
    other = DaemonProcess(tmp_path / "other")
    other.start()
    try:
        with emad.Client(other.url) as client:
            assert [row["model"] for row in client.list()["models"]] == [name]
            assert client.scores(name)["loss"]["scores"] == sweep.client.scores("s/a")["loss"]["scores"]
            with client.trainer(name, filled(0), profiles=POSTHOC, resume="must") as trainer:
                for step in (7, 8):
                    trainer.push(step, filled(400 + step), wait=True)
            client.checkpoint(name)
            history = client.history(name)
            assert results(client, name) == [408, 402, 402, 403] and not history["archived"]
            assert sorted({row["step"] for row in history["snapshots"]}) == [2, 4, 6, 8]
            assert [row["step"] for row in history["generations"] if row["keep"]] == [5]
    finally:
        other.kill()


def test_a_copy_under_another_name_is_a_run_of_its_own(sweep: Sweep) -> None:
    before = sweep.files()
    for taken in ("s/a", "s/b", "s/b@2"):
        assert sweep.run("copy", "s/a", "--as", taken).returncode == 65
    assert sweep.run("copy", "s/a", "mistyped", "--to", "backup").returncode == 66
    assert sweep.files() == before and not (sweep.daemon.directory / "backup").exists()
    sweep.out("copy", "s/a", "--as", "t/a")
    assert "t/a" in sweep.out("list", "-q").split()
    sweep.out("remove", "s/a")
    assert results(sweep.client, "t/a") == [106, 103, 103, 101]
    sweep.out("copy", "t/a", "--as", "s/a")
    assert results(sweep.client, "s/a") == [106, 103, 103, 101]


def test_a_damaged_or_missing_best_version_is_named_and_not_copied(sweep: Sweep, tmp_path: Path) -> None:
    (path,) = sweep.state.glob("checkpoints/s%a@3/*/ema.safetensors")
    path.write_bytes(path.read_bytes()[:-4] + bytes(4))
    shutil.rmtree(sweep.state / "checkpoints/s%b@2")
    assert [sweep.run("copy", name, "--to", "backup").returncode for name in ("s/a", "s/b")] == [65, 66]
    assert not [path for path in (tmp_path / "backup").rglob("*") if path.is_file()]
    verified = sweep.run("verify", sweep.state)
    assert verified.returncode == 65 and "s/b@2" in verified.stdout


@pytest.mark.long
@pytest.mark.skipif(not strace_works(), reason="strace cannot trace here")
@pytest.mark.parametrize("call", ["pwrite64:when=3", "rename:when=1", "rename:when=2", "rename:when=3"])
def test_a_killed_copy_is_no_run_and_can_be_repeated(sweep: Sweep, emactl: Path, tmp_path: Path, call: str) -> None:
    copy = ["copy", "s/a", "--to", str(tmp_path / "backup")]
    strace = ["strace", "-o/dev/null", "-e", f"inject={call}:signal=SIGKILL"]
    assert subprocess.run([*strace, emactl, "-s", sweep.daemon.url, *copy], check=False).returncode != 0
    assert not (tmp_path / "backup/checkpoints/s%a").exists()
    sweep.out(*copy)
    with emad.Client(f"dir://{tmp_path}/backup") as client:
        assert results(client, "s/a") == [106, 103, 103, 101]
    assert [path.name for path in (tmp_path / "backup").iterdir()] == ["checkpoints"]


@pytest.mark.long
def test_copies_of_a_run_that_is_training_are_whole(sweep: Sweep, tmp_path: Path) -> None:
    """Every step is a new best, so that the daemon keeps deleting what a copy may have chosen."""
    is_done = threading.Event()

    def train(trainer: emad.Trainer) -> None:
        for step in range(7, 10**6):
            trainer.push(step, filled(100 + step), wait=True)
            with sweep.client.view("s/a") as view:
                view.score(loss=-step)
            if is_done.is_set():
                return

    with sweep.client.trainer("s/a", filled(0), profiles=RAW) as trainer:
        training = threading.Thread(target=train, args=[trainer])
        training.start()
        copies = [sweep.run("copy", "s/a", "--to", f"copy-{number}") for number in range(8)]
        is_done.set()
        training.join()
    for number, done in enumerate(copies):
        assert done.returncode == 0, done.stderr
        sweep.out("verify", f"copy-{number}")
        with emad.Client(f"dir://{tmp_path}/copy-{number}") as client, client.view("s/a", best="loss") as view:
            assert view["w"][0] == 100 + view.step


def merged(path: Path) -> tuple[float, list[tuple[str, float]]]:
    with safe_open(path, "np") as file:
        inputs = json.loads(file.metadata()["emad.inputs"])
        return float(file.get_tensor("w")[0]), sorted(
            (f"{one['name']}@{one.get('step')}", one["weight"]) for one in inputs
        )


@pytest.mark.parametrize("place", ["memory", "disk"])
def test_prune_counts_the_files_once_that_a_checkpoint_shares_with_a_version(sweep: Sweep, place: str) -> None:
    sweep.train("s/d", [3, 2, 1])
    if place == "disk":
        sweep.restart()
    kept = sum(row["kept_disk_bytes"] for row in sweep.rows("prune", "s/*"))
    assert kept == pytest.approx(sweep.stored_bytes(), abs=SIZE // 10)
    assert sum(row["disk_bytes"] for row in sweep.rows("list")) == pytest.approx(kept, abs=SIZE // 10)


def test_a_run_whose_only_checkpoint_is_damaged_is_called_damaged(sweep: Sweep) -> None:
    sweep.train("s/d", [3, 2, 1])
    sweep.out("prune", "s/d")
    assert sweep.daemon.stop() == 0
    with open(max(sweep.state.glob("checkpoints/s%d/*/ema.safetensors")), "r+b") as file:
        file.seek(-5, os.SEEK_END)
        file.write(b"\x55")
    sweep.daemon.start()
    for command in ("export s/d --best loss -o a", "export s/d -o a", "export s/d@3 -o a", "show s/d", "scores s/d"):
        done = sweep.run(*command.split())
        assert done.returncode != 0 and "damaged" in done.stderr, command
    assert "damaged" in sweep.rows("list", "s/d")[0]["error"]
    sweep.train("s/d", [1], 700, resume="auto")
    assert sweep.rows("list", "s/d")[0]["step"] == 1


def test_a_refused_merge_names_its_runs(sweep: Sweep) -> None:
    with sweep.client.trainer("s/other", {"v": np.ones(3, "f4")}) as trainer:
        trainer.push(1, {"v": np.ones(3, "f4")}, wait=True)
    said = sweep.run("merge", "s/other", "s/a", "-o", "soup.safetensors").stderr
    assert "emactl: s/other has no tensor" in said and ".emad" not in said


def test_merge_takes_runs_as_it_takes_files(sweep: Sweep, tmp_path: Path) -> None:
    (tmp_path / "out").mkdir()
    soup = tmp_path / "out/soup.safetensors"
    save_file(filled(1), tmp_path / "one.safetensors")
    sweep.out("merge", "s/b@2", "s/a:ema", "one.safetensors", "--weights", "2,1,1", "-o", soup)
    assert merged(soup) == ((2 * 202 + 106 + 1) / 4, [("one.safetensors@None", 0.25), ("s/a@6", 0.25), ("s/b@2", 0.5)])
    (tmp_path / "s/b").mkdir(parents=True)  # A script's output directory is often called like its run.
    (answer,) = sweep.rows("merge", "s/b", "s/c", "--best", "loss", "-o", soup)
    assert [part["file"] for part in answer["parts"]] == ["s/b@2:ema", "s/c@4:ema"]
    mistakes = ["s/a", "s/x"], ["s/a", "s/c@77"], ["s/a", "s/c", "--best", "lost"], ["s/a", "s/c", "--best", "skill"]
    assert [sweep.run("merge", *mistake, "-o", soup).returncode for mistake in mistakes] == [66, 66, 66, 64]
    assert merged(soup) == ((202 + 304) / 2, [("s/b@2", 0.5), ("s/c@4", 0.5)])
    assert list(soup.parent.iterdir()) == [soup]


@pytest.mark.parametrize("command", [("merge", "s/a", "s/b"), ("posthoc", "s/a", "--std", "0.07")])
def test_a_sum_becomes_a_directory_like_a_model(sweep: Sweep, tmp_path: Path, command: tuple[str, ...]) -> None:
    sweep.train("s/a", [1] * 4, profiles=POSTHOC)
    for directory in ("base", "out"):
        (tmp_path / directory).mkdir()
    (tmp_path / "base/config.json").write_text("{}")
    save_file(filled(0), tmp_path / "base/model.safetensors")
    sweep.out(*command, "-o", "plain.safetensors")
    sweep.out(*command, "--like", "base", "-o", "out/model")
    assert merged(tmp_path / "out/model/model.safetensors") == merged(tmp_path / "plain.safetensors")
    assert sweep.run(*command, "--like", "base", "-o", "out/model").returncode == 73
    assert sorted(path.name for path in (tmp_path / "out").rglob("*")) == ["config.json", "model", "model.safetensors"]


def test_the_guides_soup_has_the_best_three_runs(sweep: Sweep, emactl: Path, tmp_path: Path) -> None:
    for number in (1, 2, 3, 4):
        sweep.train(f"sweep/{number}", [9, 5 - number, 9], 100 * number)
    ((_, line),) = examples("client/docs/merging.md", "## Make a soup of runs")
    variables = {"EMAD_SOCKET": sweep.daemon.url, "PATH": f"{emactl.parent}:{os.environ['PATH']}"}
    subprocess.run(["sh", "-c", line], env={**os.environ, **variables}, cwd=tmp_path, check=True)
    assert merged(tmp_path / "soup.safetensors")[0] == pytest.approx(302)


def test_drift_leaves_out_buffers(sweep: Sweep) -> None:
    assert not upgrade_step("DRIFT and NORM leave out buffers")
    tensors = {"w": np.zeros(4, np.float32), "running_var": np.zeros(4, np.float32)}
    profiles = {"ema": "constant:decay=0.5"}
    with sweep.client.trainer("net", tensors, profiles=profiles, buffers=["running_var"]) as trainer:
        trainer.push(1, {"w": tensors["w"] + 1, "running_var": tensors["w"] + 1000}, wait=True)
        (profile,) = sweep.client.show("net")["profiles"]
    assert 0 < profile["drift"] <= profile["value_norm"] == 2 and len(profile["movers"]) == 1
