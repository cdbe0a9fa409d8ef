"""A score writes the EMA once for a best version and not for a worse one, and survives a kill at any moment."""

from __future__ import annotations

import itertools
import shutil
import subprocess
import sys
from pathlib import Path
from typing import Any

import emad
import numpy as np
import pytest
from conftest import WAIT_SECONDS, DaemonProcess, sampled, strace_works

SIZE = 1 << 20
RAW = {"ema": "constant:decay=0"}
needs_strace = pytest.mark.skipif(not strace_works(), reason="strace cannot trace here")


def filled(value: float) -> dict[str, Any]:
    return {"w": np.full(SIZE, value, np.float32)}


def copies_written(daemon: DaemonProcess) -> float:
    """What the daemon has written so far, in sizes of the EMA."""
    counters = dict(line.split(": ") for line in Path(f"/proc/{daemon.process.pid}/io").read_text().splitlines())
    return int(counters["wchar"]) / (4 * SIZE)


def listed(client: emad.Client) -> dict[int, float]:
    return {row["step"]: row["value"] for row in client.scores("net")["loss"]["scores"]}


def best(client: emad.Client) -> float:
    with client.view("net", best="loss") as view:
        return float(view["w"][-1])


@pytest.mark.parametrize("steps_meanwhile", [0, 1])
def test_only_a_best_version_is_written_and_only_once(own_daemon: DaemonProcess, steps_meanwhile: int) -> None:
    steps, copies = itertools.count(1), []
    with emad.Client(own_daemon.url) as client, client.trainer("net", filled(0), profiles=RAW) as trainer:
        for loss in (5, 6, 4, 7, 8, 3):
            trainer.push(step := next(steps), filled(step), wait=True)
            with emad.Client(own_daemon.url) as evaluator, evaluator.view("net") as view:
                for later in itertools.islice(steps, steps_meanwhile):
                    trainer.push(later, filled(later), wait=True)
                before = copies_written(own_daemon)
                view.score(loss=loss)
            copies.append(round(copies_written(own_daemon) - before))
        assert copies == [1, 0, 1, 0, 0, 1]
        with emad.Client(f"dir://{own_daemon.directory}/state") as stored:
            assert (list(listed(stored).values()), best(stored)) == ([5, 6, 4, 7, 8, 3], step)


@pytest.mark.parametrize(("resumed", "best_step"), [(1, 1), (2, 2), (3, 2), (4, 2)])
def test_a_resume_after_a_kill_has_the_scores_of_its_own_past(
    own_daemon: DaemonProcess, resumed: int, best_step: int
) -> None:
    losses = {1: 5, 2: 4, 3: 6, 4: 7}
    with emad.Client(own_daemon.url) as client, client.trainer("net", filled(0), profiles=RAW) as trainer:
        for step, loss in losses.items():
            trainer.push(step, filled(step), wait=True)
            client.view("net").score(loss=loss)
        with emad.Client(f"dir://{own_daemon.directory}/state") as stored:
            assert stored.view("net").step == 2
        saved = own_daemon.directory / "saved"
        shutil.copytree(own_daemon.directory / "state", saved)
    own_daemon.stop()
    own_daemon.start(saved)
    with emad.Client(own_daemon.url) as client:
        assert listed(client) == losses
        with client.trainer("net", filled(0), profiles=RAW, start_step=resumed, rewind="restore") as trainer:
            trainer.seed("ema", filled(resumed), updates=resumed, step=resumed)
            for step in range(resumed + 1, 7):
                trainer.push(step, filled(100 + step), wait=True)
        assert listed(client) == {step: loss for step, loss in losses.items() if step <= resumed}
        assert best(client) == best_step
        if resumed == 1:
            (abandoned,) = client.history("net")["archived"]
            assert client.view("net", best="loss", run=abandoned["id"])["w"][0] == 2


def test_a_score_gets_a_new_checkpoint_if_the_newest_is_damaged(own_daemon: DaemonProcess) -> None:
    state = own_daemon.directory / "state"
    with emad.Client(own_daemon.url) as client, client.trainer("net", filled(0), profiles=RAW) as trainer:
        for step in (1, 2):
            trainer.push(step, filled(step), wait=True)
            for manifest in state.glob("checkpoints/net/*/manifest.json"):
                manifest.write_text("{}")
            client.view("net").score(loss=step)
        with emad.Client(f"dir://{state}") as stored:
            assert (listed(stored), stored.view("net").step) == ({1: 1, 2: 2}, 2)


TRAINING = f"""
import os, signal, sys, emad, numpy as np
client = emad.Client(sys.argv[1])
trainer = client.trainer("net", {{"w": np.zeros({SIZE}, np.float32)}}, profiles={RAW})
for step, loss in enumerate(sys.argv[3:], 1):
    trainer.push(step, {{"w": np.full({SIZE}, step, np.float32)}}, wait=True)
    with client.view("net") as view:
        view.score(loss=int(loss))
    print(step, flush=True)
os.kill(int(sys.argv[2]), signal.SIGKILL)
"""


def train_until_killed(daemon: DaemonProcess, injection: str, losses: dict[int, int]) -> list[int]:
    """Returns the steps whose scores were answered. The injection or the job's end kills the daemon, which restarts."""
    daemon.kill()
    daemon.start(under=["strace", "-D", "-f", "-o/dev/null", "-e", f"inject={injection}"])
    command = [sys.executable, "-c", TRAINING, daemon.url, *map(str, (daemon.process.pid, *losses.values()))]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as job:
        daemon.process.wait(WAIT_SECONDS)
        job.kill()
        answered = list(map(int, job.communicate()[0].split()))
    daemon.start()
    return answered


@needs_strace
def test_a_file_system_without_hard_links_gets_copies(own_daemon: DaemonProcess, run: Any) -> None:
    assert train_until_killed(own_daemon, "linkat:error=EPERM", {1: 5, 2: 4}) == [1, 2]
    with emad.Client(own_daemon.url) as client:
        assert best(client) == 2
    state = own_daemon.directory / "state"
    assert {path.stat().st_nlink for path in state.glob("checkpoints/*/*/ema.safetensors")} == {1}
    assert run("verify", state).returncode == 0


@needs_strace
@pytest.mark.kill
@pytest.mark.sweep
def test_a_kill_during_a_score_loses_none_that_was_answered(tmp_path_factory: pytest.TempPathFactory, run: Any) -> None:
    losses = {1: 5, 2: 6, 3: 4, 4: 7}
    calls = {"linkat": range(1, 3), "renameat": range(1, 11), "fsync": range(4, 29)}  # The start needs a few syncs.
    for call, count in sampled(((call, n) for call, counts in calls.items() for n in counts), 3):
        daemon = DaemonProcess(tmp_path_factory.mktemp("kill"))
        try:
            answered = train_until_killed(daemon, f"{call}:signal=SIGKILL:when={count}", losses)
            if not answered:
                continue
            with emad.Client(daemon.url) as client:
                found = listed(client)
                assert found.items() <= losses.items() and set(answered) <= found.keys(), (call, count)
                assert best(client) == min(found, key=found.__getitem__), (call, count)
            assert run("verify", daemon.directory / "state").returncode == 0, (call, count)
        finally:
            daemon.kill()
