"""A job loads a state that names no run. Is the host's best version in its past, or was the job elsewhere meanwhile?"""

from __future__ import annotations

import contextlib
import copy
import shutil
import struct
import time
import warnings
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import emad
import pytest
import torch
from conftest import WAIT_SECONDS, DaemonProcess
from users_script import HALF, Script

NAME, BEST, LAST, READS = "net", 4, 12, ".reads"
LOSSES = {BEST: 0.1, 8: 0.5, 10: 0.6}


def job(host: Host, checkpoint: Any = None, **options: Any) -> Script:
    """Its steps are so small that a loaded EMA resembles the run's."""

    def optimizer(values: Any, lr: float) -> torch.optim.Optimizer:
        return torch.optim.Adam(values, lr / 20)

    return Script(host.client, NAME, optimizer=optimizer, checkpoint=checkpoint, **options)


class Host:
    def __init__(self, directory: Path) -> None:
        directory.mkdir()
        self.segments, self.run = directory / "segments", directory / "state" / "checkpoints" / NAME
        self.segments.mkdir(0o700)
        self.daemon = DaemonProcess(directory, f"[daemon]\nsegments-dir={self.segments}\n")
        self.start()

    def start(self) -> None:
        self.daemon.start()
        self.client = emad.Client(self.daemon.url, WAIT_SECONDS)

    def end_job(self, trainer: Any, end: str, last_read: int = max(LOSSES)) -> None:
        """A crash loses the steps after the best one, whose score has written the last checkpoint.

        "killed" leaves the memory to the next daemon. "upgraded" leaves no record of reads, like earlier releases.
        """
        if end in ("crashed", "killed"):
            due = time.monotonic() + WAIT_SECONDS
            step, reads = struct.pack("Q", last_read), self.run / READS
            while not (reads.exists() and step in reads.read_bytes()[16:]):
                assert time.monotonic() < due
                time.sleep(0.01)
            self.daemon.kill()
        with warnings.catch_warnings(), contextlib.suppress(emad.Error):
            warnings.simplefilter("ignore")
            trainer.close()
        if end in ("stopped", "upgraded"):
            assert self.daemon.stop() == 0
        if end == "upgraded":
            (self.run / READS).unlink()
        if end not in ("kept", "killed"):
            shutil.rmtree(self.segments)
            self.segments.mkdir(0o700)
        if end != "kept":
            self.client.close()
            self.start()
            assert self.client.show(NAME)["step"] == (BEST if end == "crashed" else LAST)

    def best(self) -> int | None:
        try:
            with self.client.view(NAME, best="loss") as view:
                return view.step
        except emad.NoVersionError as error:
            assert "other hosts" in str(error) and f"'{NAME}@{BEST}'" in str(error)
            return None


@pytest.fixture
def host(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Host]:
    made = Host(tmp_path_factory.mktemp("h") / "a")
    yield made
    made.client.close()
    made.daemon.kill()


def weights(step: int, dtype: torch.dtype) -> dict[str, torch.Tensor]:
    return {"w": torch.randn(300, generator=torch.Generator().manual_seed(step)).to(dtype)}


def push_all(host: Host, schedule: str, dtype: torch.dtype, end: str) -> dict[int, torch.Tensor]:
    trainer, saved = host.client.trainer(NAME, weights(0, dtype), profiles={"ema": schedule}), {}
    for step in range(1, LAST + 1):
        trainer.push(step, weights(step, dtype), wait=True)
        if step in LOSSES:
            with host.client.view(NAME, "ema") as view:
                saved[step] = view.tensor("w").clone()
                view.score(loss=LOSSES[step])
    host.end_job(trainer, end)
    return saved


def restore(host: Host, schedule: str, dtype: torch.dtype, step: int, values: torch.Tensor) -> None:
    options = {"profiles": {"ema": schedule}, "start_step": step, "rewind": "restore"}
    with host.client.trainer(NAME, weights(step, dtype), **options) as trainer:
        trainer.seed("ema", {"w": values}, updates=step, step=step)
        host.client.view(NAME, "ema").close()
        trainer.seed("ema", {"w": values}, updates=step, step=step)
        trainer.push(step + 1, weights(step + 1, dtype), wait=True)


@pytest.mark.parametrize("end", ["kept", "stopped", "crashed", "killed"])
@pytest.mark.parametrize(
    ("schedule", "dtype", "saved_as"),
    [
        (HALF, torch.float32, torch.float32),
        (HALF, torch.float32, torch.float16),
        (HALF, torch.float32, torch.bfloat16),
        (HALF, torch.bfloat16, torch.float32),
        (HALF, torch.float64, torch.float64),
        ("optax:decay=0.9", torch.float32, torch.float32),
    ],
)
def test_a_trainer_that_seeds_what_it_has_read_keeps_its_best(
    host: Host, end: str, schedule: str, dtype: torch.dtype, saved_as: torch.dtype
) -> None:
    saved = push_all(host, schedule, dtype, end)
    restore(host, schedule, dtype, 8, saved[8].to(saved_as).to(saved[8].dtype))
    assert host.best() == BEST


@pytest.mark.parametrize("end", ["kept", "stopped", "crashed", "killed", "upgraded"])
@pytest.mark.parametrize("step", [6, 8, LAST, 20])
def test_a_trainer_that_seeds_other_values_is_refused_an_earlier_best(host: Host, end: str, step: int) -> None:
    saved = push_all(host, HALF, torch.float32, end)
    restore(host, HALF, torch.float32, step, saved[8] * 1.0001)
    assert host.best() is None
    host.client.close()
    assert host.daemon.stop() == 0
    host.start()
    assert host.best() is None


def test_the_newest_version_needs_no_record(host: Host) -> None:
    weights_of_last = weights(LAST, torch.float32)["w"]
    push_all(host, "constant:decay=0", torch.float32, "upgraded")
    restore(host, "constant:decay=0", torch.float32, LAST, weights_of_last)
    assert host.best() == BEST


def test_a_profile_that_is_taken_from_this_host_proves_no_other(host: Host) -> None:
    profiles = {"ema": HALF, "slow": "constant:decay=0.9"}
    with host.client.trainer(NAME, weights(0, torch.float32), profiles=profiles) as trainer:
        trainer.push(BEST, weights(BEST, torch.float32), wait=True)
        with host.client.view(NAME, "slow") as view:
            slow = view.tensor("w").clone()
            view.score(loss=0.1)
    with host.client.trainer(NAME, {"w": slow}, profiles=profiles, start_step=8, rewind="restore") as trainer:
        trainer.seed("ema", weights(8, torch.float32), updates=8, step=8)
        trainer.seed("slow", {"w": slow}, updates=8, step=8)
        trainer.push(9, weights(9, torch.float32), wait=True)
    assert host.best() is None


def test_a_seed_that_was_doubted_does_not_prove_itself(host: Host) -> None:
    schedule, foreign = "constant:decay=0.9", weights(99, torch.float32)["w"]
    push_all(host, schedule, torch.float32, "kept")
    options = {"profiles": {"ema": schedule}, "start_step": 20, "rewind": "restore"}
    with host.client.trainer(NAME, weights(20, torch.float32), **options) as trainer:
        trainer.seed("ema", {"w": foreign}, updates=20, step=20)
        trainer.seed("ema", {"w": foreign}, updates=20, step=20)
        trainer.push(21, weights(21, torch.float32), wait=True)
    assert host.client.history(NAME)["reads"]["sums"][-1][0] < 20
    restore(host, schedule, torch.float32, 20, foreign)
    assert host.best() is None


@pytest.mark.parametrize("has_gap", [False, True])
def test_a_host_that_only_read_its_seed_back_does_not_vouch_for_it(host: Host, tmp_path: Path, has_gap: bool) -> None:
    schedule, other = "constant:decay=0.9", Host(tmp_path / "b")
    saved = push_all(host, schedule, torch.float32, "stopped")
    step, values = 10, saved[10] + has_gap
    try:
        for _ in range(3):
            restore(other, schedule, torch.float32, step, values)
            with other.client.view(NAME, "ema") as view:
                step, values = view.step, view.tensor("w").clone()
        assert other.daemon.stop() == 0
    finally:
        other.client.close()
        other.daemon.kill()
    restore(host, schedule, torch.float32, step, values)
    assert host.best() is None and host.daemon.stop() == 0
    for name, one in ("a", host), ("b", other):
        shutil.copytree(one.run.parents[1], tmp_path / "all" / name)
    with emad.Client(f"dir://{tmp_path}/all") as host.client:
        assert host.best() == (None if has_gap else BEST)


def test_a_removed_run_leaves_no_record(host: Host) -> None:
    push_all(host, HALF, torch.float32, "killed")
    host.client.remove(NAME)
    assert not list(host.run.parent.iterdir())


def test_a_read_at_every_step_does_not_displace_that_of_a_validation(host: Host) -> None:
    trainer, saved = host.client.trainer(NAME, weights(0, torch.float32), profiles={"ema": HALF}), {}
    for step in range(1, 601):
        trainer.push(step, weights(step, torch.float32), wait=True)
        with host.client.view(NAME) as view:
            saved[step] = view.tensor("w").clone()
            if step in LOSSES:
                view.score(loss=LOSSES[step])
    host.end_job(trainer, "crashed", last_read=600)
    restore(host, HALF, torch.float32, 8, saved[8])
    assert host.best() == BEST


def test_a_read_of_an_abandoned_step_proves_nothing(host: Host) -> None:
    saved = push_all(host, HALF, torch.float32, "kept")
    restore(host, HALF, torch.float32, 8, saved[8])
    restore(host, HALF, torch.float32, 10, saved[10])
    assert host.best() is None


@pytest.mark.parametrize(("step", "best"), [(8, BEST), (21, None)])
def test_a_doubt_ends_only_if_the_run_goes_back_behind_it(host: Host, step: int, best: int | None) -> None:
    saved = push_all(host, HALF, torch.float32, "kept")
    restore(host, HALF, torch.float32, 20, saved[8] * 1.01)
    with host.client.view(NAME, "ema") as view:
        saved[21] = view.tensor("w").clone()
    restore(host, HALF, torch.float32, 30, saved[8] * 1.02)
    restore(host, HALF, torch.float32, step, saved[step])
    assert host.best() == best


def train_all(host: Host, end: str, **options: Any) -> dict[int, dict[str, Any]]:
    """Saves as YOLO does: the averaged module in half precision."""
    script, saved = job(host, **options), {}
    for step in range(1, LAST + 1):
        checkpoint = script.train(step, step)
        if step in LOSSES:
            script.ema.score(loss=LOSSES[step])
            saved[step] = {**checkpoint, "ema": {key: value.half() for key, value in script.average().items()}}
    script.ema.flush()
    host.end_job(script.ema, end)
    return saved


@pytest.mark.parametrize("end", ["kept", "crashed"])
@pytest.mark.parametrize("is_own", [True, False])
def test_a_class_keeps_its_best_only_for_a_state_of_this_host(host: Host, end: str, is_own: bool) -> None:
    checkpoint = train_all(host, end)[8]
    values = {key: (value if is_own else value * 1.01).float() for key, value in checkpoint["ema"].items()}
    script = job(host, {**checkpoint, "model": values})
    script.ema.ema.load_state_dict(values)
    script.ema.updates = 8
    script.train(9, 9)
    script.end()
    assert host.best() == (BEST if is_own else None)


@pytest.mark.parametrize("options", [{}, {"posthoc": 4}])
def test_the_weights_prove_a_state_without_a_record(host: Host, options: dict[str, Any]) -> None:
    checkpoint = train_all(host, "upgraded", **options)[10]
    script = job(host, checkpoint, **options)
    script.ema.ema.load_state_dict(checkpoint["ema"])
    script.ema.updates = 10
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", emad.ResumeWarning)  # The state lacks the profiles of posthoc=.
        script.train(11, 11)
    script.end()
    assert host.best() == BEST


def test_a_state_that_names_its_run_returns_to_it_from_another_host(host: Host, tmp_path: Path) -> None:
    def launch(where: Host, checkpoint: Any, losses: dict[int, float], last: int) -> dict[int, dict[str, Any]]:
        script, saved = job(where, checkpoint), {}
        if checkpoint:
            script.ema.load_state_dict(checkpoint["ema"])
        for step in range(script.ema.updates + 1, last + 1):
            saved[step] = {**script.train(step, step), "ema": copy.deepcopy(script.ema.state_dict())}
            if step in losses:
                script.ema.score(loss=losses[step])
        script.end()
        return saved

    early, other = launch(host, None, {BEST: 0.5, 8: 0.1}, 9)[6], Host(tmp_path / "b")
    try:
        late = launch(other, {**early, "model": {key: 1.01 * one for key, one in early["model"].items()}}, {}, 10)[10]
    finally:
        other.client.close()
        other.daemon.kill()
    launch(host, late, {LAST: 0.7}, LAST)
    assert host.best() == BEST


def test_the_weights_of_a_lost_step_that_was_read_resume_by_name(host: Host) -> None:
    checkpoint = train_all(host, "crashed")[8]
    script = job(host, checkpoint)
    with pytest.warns(emad.ResumeWarning, match=f"Resuming at step 8 .* from step {BEST}"):
        script.train(9, 9)
    assert script.ema.updates == 9
    script.end()
    assert host.best() == BEST
