# ruff: noqa: F811
"""C programs beside Python's classes and emactl: the same skipped steps, the same due versions, the same waits."""

from __future__ import annotations

import concurrent.futures
import itertools
import json
import queue
import subprocess
import threading
import time
import warnings
from collections.abc import Callable, Iterator

import emad
import numpy as np
import pytest
from c_model import Entry, weights_of
from c_ranks import Host, Job, Rank, host  # noqa: F401
from conftest import BUILD, WAIT_SECONDS
from test_c_ema import SCHEDULES

# ---- EMAD_EMA_SKIP and every= ----------------------------------------------------------------------------------------


def c_job(host: Host, world: int, schedule: str, start=None) -> Job:
    job = Job(host, world, start)
    job.kill()
    rows = [slice(5 * rank // world, 5 * (rank + 1) // world) for rank in range(world)]
    job.ranks = [Rank(host, [Entry("F32", box=(part, slice(0, 3), slice(0, 7)))]) for part in rows]
    job.weights = weights_of(0)
    return job.open(schedule=schedule)


@pytest.mark.long
@pytest.mark.parametrize("schedule", [*dict.fromkeys(SCHEDULES), "yolo:begin=5", "swa:interval=2"])
def test_skipped_steps_give_the_ema_of_every(host: Host, schedule: str) -> None:
    torch, classes = pytest.importorskip("torch"), pytest.importorskip("emad.torch")
    model = torch.nn.ParameterDict({"F32": torch.nn.Parameter(torch.from_numpy(weights_of(0)["F32"]))})
    job = c_job(host, 1, schedule)
    with emad.Client(host.daemon.url) as client, warnings.catch_warnings():
        warnings.simplefilter("ignore", emad.UsageWarning)  # Of an interval that 4 does not divide.
        ema = classes.ModelEMA(model, schedule=schedule, every=4, name="python", client=client)
        phase = 1 if schedule in ("ema-pytorch", "ema-pytorch-karras", "swa:interval=2") else 0  # As they average.
        for step in range(1, 23):
            weights = weights_of(step)
            model["F32"].data.copy_(torch.from_numpy(weights["F32"]))
            ema.update(model)
            if step % 4 != phase:
                job.skip()
            else:
                assert not any(rank.update(weights) for rank in job.ranks)
            if step in (10, 16):
                checkpoint = job.save()
                assert not any("missed" in text for rank in job.ranks for text in rank.warnings)
                job.kill()
                job = c_job(host, 3 if step == 10 else 2, schedule, checkpoint)
        wanted = ema.state_dict()["ema"]["F32"].numpy()
        ema.close()
    assert job.save().ema.values["F32"].tobytes() == wanted.tobytes()


# ---- what is due -----------------------------------------------------------------------------------------------------

EVERY = 10


def python_steps(host: Host) -> Iterator[int]:
    with emad.Client(host.daemon.url) as client:
        yield from (view.step for view in client.watch("net", every=EVERY, until_end=True, score=True))


def emactl_steps(host: Host) -> Iterator[int]:
    command = [BUILD / "emactl", "watch", "net", f"--every={EVERY}", "--until-end", "--json", "-s", host.daemon.url]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as process:
        yield from (json.loads(line)["step"] for line in process.stdout)


def c_steps(host: Host) -> Iterator[int]:
    evaluator = Rank(host, [])
    evaluator.call("watch", host.daemon.url, EVERY, 0)
    while version := evaluator.view("next", -1):
        yield version.step


class History:
    """A run that three evaluators follow. It goes on when all of them have taken what is due."""

    def __init__(self, host: Host, first_step: int = 1) -> None:
        self.host, self.job = host, Job(host).open()
        if first_step:
            self.train_to(first_step, is_due=False)
        self.taken = {steps: queue.SimpleQueue() for steps in (python_steps, emactl_steps, c_steps)}
        for steps in self.taken:
            threading.Thread(target=self._follow, args=[steps], daemon=True).start()

    def _follow(self, steps: Callable[[Host], Iterator[int]]) -> None:
        try:
            for step in steps(self.host):
                self.taken[steps].put(step)
            self.taken[steps].put(None)
        except Exception as error:  # noqa: BLE001  # The test fails with it.
            self.taken[steps].put(error)

    def expect(self, step: int | None) -> None:
        found = {steps.__name__: self.taken[steps].get(timeout=WAIT_SECONDS) for steps in self.taken}
        assert found == dict.fromkeys(found, step)

    def train_to(self, step: int, is_due: bool = True) -> None:
        """Only the last step has a version, so the evaluators have no choice, however slow they are."""
        self.job.skip(step - self.job.ema.step - 1).train().validate()
        if is_due:
            self.expect(step)


@pytest.mark.long
@pytest.mark.parametrize("history", ["finished", "killed", "resumed", "resumed slowly", "rolled back", "rerun"])
def test_three_evaluators_take_the_same_versions(host: Host, history: str) -> None:
    run = History(host)
    run.train_to(10)
    run.train_to(12, is_due=False)
    checkpoint = run.job.save()
    subprocess.run([BUILD / "emactl", "checkpoint", "net", "--keep", "-s", host.daemon.url], check=True)
    run.train_to(31)
    run.train_to(35, is_due=False)
    last = run.job.save()
    if history != "finished":
        run.job.kill()
        run.expect(35)
    if history == "killed":
        run.job = Job(host, start=last).open().train()
    if history == "rolled back":
        subprocess.run([BUILD / "emactl", "rollback", "net", "--step=12", "-s", host.daemon.url], check=True)
        run.expect(12)
    if history not in ("finished", "killed"):
        run.job = Job(host, start=None if history == "rerun" else checkpoint).open()
        if history == "resumed slowly":  # The evaluators look at the run before its first update, when nothing is due.
            time.sleep(1.5)
        run.train_to(23)
        run.train_to(30)
        run.train_to(33, is_due=False)
    run.job.close()
    run.expect(run.job.ema.step)
    run.expect(None)


@pytest.mark.long
@pytest.mark.parametrize("first_step", [0, 10, 12])
def test_the_version_that_a_watch_finds_is_due_if_its_step_is_a_multiple(host: Host, first_step: int) -> None:
    run = History(host, first_step)
    if first_step % 10 == 0:
        run.expect(first_step)
    run.job.skip(19 - first_step).train().close()
    run.expect(20)
    run.expect(None)


# ---- waiting for readers ---------------------------------------------------------------------------------------------


def hold_two_versions(client: emad.Client, name: str, train: Callable[[], object]) -> list[emad.View]:
    views = []
    for _ in range(2):
        train()
        views.append(client.view(name))
    return views


def python_waits(host: Host, url: str, name: str) -> None:
    weights, steps = {"w": np.zeros(4, np.float32)}, itertools.count(1)
    with emad.Client(url) as client, emad.Client(host.daemon.url) as reader:
        with client.trainer(name, weights, profiles={"ema": "swa"}) as trainer:
            views = hold_two_versions(reader, name, lambda: trainer.push(next(steps), weights, wait=True))
            for step in itertools.islice(steps, 6):
                trainer.push(step, weights)
            assert trainer.flush().step == 8
        shown = reader.show(name)
        assert (shown["lost"], shown["updates"]) == (0, 8) and shown["reader_wait_ms"] >= 1000 and views


@pytest.mark.long
@pytest.mark.parametrize("tcp", [False, True])
def test_a_lease_that_outlasts_the_timeout_costs_no_update(host: Host, tcp: bool) -> None:
    host.daemon.stop()
    host.daemon.configuration.write_text(host.daemon.configuration.read_text() + "[limits]\nslots=3\nlease-min=13s\n")
    host.daemon.start()
    job = Job(host, tcp=tcp).open(timeout_ms=0)
    with warnings.catch_warnings(record=True) as said, concurrent.futures.ThreadPoolExecutor() as threads:
        warnings.simplefilter("always")
        in_python = threads.submit(python_waits, host, job.url, "python")
        with emad.Client(host.daemon.url) as reader:
            views = hold_two_versions(reader, "net", lambda: job.train().validate())
            job.train(6).validate()
            del views
        in_python.result()
    for texts in (job.ranks[0].warnings, [str(one.message) for one in said if one.category is emad.DaemonWarning]):
        (text,) = texts
        assert "2 readers" in text and "score=True" in text
    assert host.daemon.log().count("wait for 2 readers") == 2
