"""An evaluator with until_end ends when the trainers have closed the run, and not when they have crashed."""

import json
import os
import signal
import subprocess
import sys
from concurrent.futures import ThreadPoolExecutor

import emad
import numpy as np
import pytest
from conftest import IMPORT_PATH, WAIT_SECONDS, DaemonProcess
from life_cycle_checks import wait_until
from ports import free_port

RAW = {"ema": "constant:decay=0"}


def weights(value):
    return {"w": np.full(2, value, np.float32)}


def row_of(client, name):
    return next(row for row in client.list()["models"] if row["model"] == name)


@pytest.fixture(params=["python", "emactl"])
def evaluate(request, run, tmp_path):
    """Scores a run until its end. Returns the steps, or None after the timeout."""

    def by_python(url, name, timeout=WAIT_SECONDS):
        steps = []
        with emad.Client(url) as client:
            try:
                for view in client.watch(name, every=10, until_end=True, score=True, timeout=timeout):
                    view.score(loss=view.step)
                    steps.append(view.step)
            except emad.TimeoutError:
                return None
        return steps

    def by_emactl(url, name, timeout=WAIT_SECONDS):
        done = run(
            "watch",
            name,
            "-e",
            10,
            "--until-end",
            "--timeout",
            timeout,
            "--score",
            "loss",
            "-x",
            "echo loss: {step}",
            "--json",
            url=url,
            cwd=tmp_path,
        )
        assert done.returncode in (0, os.EX_TEMPFAIL), done.stderr
        return None if done.returncode else [json.loads(line)["step"] for line in done.stdout.splitlines()]

    return by_python if request.param == "python" else by_emactl


def crash(client, name, step):
    with pytest.raises(ZeroDivisionError), client.trainer(name, weights(0), profiles=RAW) as trainer:
        trainer.push(step, weights(step), wait=True)
        raise ZeroDivisionError


def test_it_waits_through_a_crash_and_ends_with_the_last_version(client, daemon, name, evaluate):
    with ThreadPoolExecutor(1) as pool:
        crash(client, name, 13)
        steps = pool.submit(evaluate, daemon.url, name)
        wait_until(lambda: client.scores(name), "the score of the crashed run")
        with client.trainer(name, weights(13), profiles=RAW, start_step=13) as trainer:
            trainer.push(17, weights(17))
        assert steps.result() == [13, 17]


@pytest.mark.long
def test_it_gives_up_on_a_crashed_run_after_the_timeout(client, daemon, name, evaluate):
    crash(client, name, 3)
    assert evaluate(daemon.url, name, timeout=1) is None


def test_a_run_stays_closed_on_disk(own_daemon, evaluate):
    with emad.Client(own_daemon.url) as client, client.trainer("net", weights(0), profiles=RAW) as trainer:
        trainer.push(3, weights(3), wait=True)
        client.checkpoint("net")
    assert own_daemon.stop() == 0
    own_daemon.start()
    assert evaluate(own_daemon.url, "net") == [3]


def test_a_preempted_script_does_not_close_its_run(own_daemon):
    with emad.Client(own_daemon.url) as client:
        with client.trainer("net", weights(0), profiles=RAW) as trainer:
            trainer.push(3, weights(3), wait=True)
            own_daemon.signal(signal.SIGUSR1)
            wait_until(lambda: client.show("net")["checkpoint"]["step"], "the checkpoint that the signal asks for")
        assert not row_of(client, "net")["closed"]


def test_a_rerun_that_ends_at_the_same_step_is_evaluated_too(client, name):
    def train(value):
        with client.trainer(name, weights(0), profiles=RAW, resume="never") as trainer:
            trainer.push(3, weights(value), wait=True)

    train(1)
    loop = client.watch(name, until_end=True, timeout=WAIT_SECONDS)
    assert next(loop)["w"][0] == 1
    train(2)
    assert [view["w"][0] for view in loop] == [2]


@pytest.mark.parametrize(
    ("ending", "is_closed"),
    [
        ("pass", True),
        ("with trainer: sys.exit(0)", True),
        ("with trainer: sys.exit(3)", False),
        ("1 / 0", False),
        ("os._exit(0)", False),
    ],
)
def test_only_a_script_that_succeeds_closes_its_run(client, daemon, name, ending, is_closed):
    script = f"import emad, numpy, os, sys\nw = dict(w=numpy.ones(2))\ntrainer = emad.Client({daemon.url!r}).trainer({name!r}, w)\n"
    script += f"trainer.push(1, w, wait=True)\n{ending}"
    subprocess.run([sys.executable, "-c", script], env={**os.environ, "PYTHONPATH": IMPORT_PATH}, check=False)
    wait_until(lambda: not row_of(client, name)["ranks_attached"], "the trainer to be gone")
    assert row_of(client, name)["closed"] is is_closed


@pytest.mark.parametrize("has_failed", [False, True])
def test_every_rank_must_close(client, daemon, name, has_failed):
    def train(rank):
        pieces = {"w": emad.Piece((4,), (2 * rank,))}
        with (
            emad.Client(daemon.url) as own,
            own.trainer(name, weights(0), rank=rank, world=2, pieces=pieces) as trainer,
        ):
            trainer.push(1, weights(1), wait=True, timeout=WAIT_SECONDS)
            assert not (has_failed and rank == 0)

    with ThreadPoolExecutor(2) as pool:
        ranks = [pool.submit(train, rank) for rank in range(2)]
    assert [rank.exception() is not None for rank in ranks] == [has_failed, False]
    wait_until(lambda: not row_of(client, name)["ranks_attached"], "the trainers to be gone")
    assert row_of(client, name)["closed"] is not has_failed


@pytest.mark.parametrize("is_remote", [False, True])
def test_a_trainer_closes_its_run_after_a_restart_of_the_daemon(tmp_path, is_remote):
    url = f"tcp://127.0.0.1:{free_port()}"
    process = DaemonProcess(tmp_path, f"[network]\nlisten={url}\nanonymous=push\n")
    process.start()
    try:
        with emad.Client(url if is_remote else process.url) as client:
            with client.trainer("net", weights(0), profiles=RAW) as trainer:
                trainer.push(3, weights(3))
                trainer.flush()
                assert process.stop() == 0
                process.start()
            wait_until(lambda: row_of(client, "net")["closed"], "the run to be closed")
    finally:
        process.kill()


def test_a_second_stage_that_crashes_leaves_the_run_open(client, name):
    with client.trainer(name, weights(0), profiles=RAW) as trainer:
        trainer.push(3, weights(3), wait=True)
    crash(client, name, 4)
    wait_until(lambda: not row_of(client, name)["ranks_attached"], "the trainer to be gone")
    assert not row_of(client, name)["closed"]
