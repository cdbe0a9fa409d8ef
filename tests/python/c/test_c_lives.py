"""Random lives of a C trainer, against an EMA in the process, bit for bit.

EMAD_TEST_LIVES=FIRST:COUNT chooses the seeds, and `make check-faults` plays 300.
"""

from __future__ import annotations

import os
import shutil
import time

import pytest
from c_model import Ema
from c_ranks import Checkpoint, Host, Job, assert_same, host  # noqa: F401
from conftest import SWEEPS_WHOLE, chance
from emad._base import abi

CHOSEN = os.environ.get("EMAD_TEST_LIVES", "0:300" if SWEEPS_WHOLE else "")
FIRST, COUNT = map(int, (CHOSEN or "0:3").split(":"))
Scores = dict[int, Ema]  # The versions in a job's past, by their losses.


class Life:
    def __init__(self, machine: Host) -> None:
        self.host, self.draw = machine, machine.draw
        self.checkpoints: list[tuple[Checkpoint, Scores]] = []
        self.losses = self.draw.sample(range(1000), 1000)
        self.scores: Scores = {}
        self.only_reads = False

    def start(self) -> Job:
        start, scores = self.draw.choice([(None, {}), *self.checkpoints[-1:] * 2, *self.checkpoints])
        self.scores = dict(scores)
        self.only_reads = start is not None  # Such a job leaves the stored run as it was.
        world, tcp = self.draw.randint(1, 3), self.draw.random() < 0.4
        print(f"job: {world=}, {tcp=}, from {start and (start.ema.step, start.ema.missed)}")
        if world > 1 and self.draw.random() < 0.25:
            print("killed while one rank waits for the others")
            attempt = Job(self.host, world, start, tcp)
            attempt.begin_open(self.draw.randrange(world))
            time.sleep(self.draw.uniform(0, 0.2))
            attempt.kill()
        return Job(self.host, world, start, tcp).open().validate()

    def train(self, job: Job) -> None:
        job.train(self.draw.randint(1, 3))

    def skip(self, job: Job) -> None:
        job.skip(self.draw.randint(1, 3)).validate()

    def diverge(self, job: Job) -> None:
        job.train(has_nan=True).validate()

    def read_before_a_late_rank(self, job: Job) -> None:
        weights = job.next_weights()
        early, *late = self.draw.sample(job.ranks, len(job.ranks))
        assert early.update(weights) == 0
        early.send("read")
        time.sleep(0.02)
        assert not any(rank.update(weights) for rank in late)
        job.ema = job.ema.update(weights)
        job.check_read(early)

    def score(self, job: Job) -> None:
        loss = self.losses.pop()
        self.draw.choice(job.train().validate().ranks).call("score", loss)
        self.scores[loss] = job.ema

    def save(self, job: Job) -> None:
        checkpoint = job.save()
        assert (checkpoint.ema.step, checkpoint.ema.missed) == (job.ema.step, job.ema.missed)
        assert_same(checkpoint.ema.values, job.ema.values)
        self.checkpoints.append((checkpoint, dict(self.scores)))

    def start_a_second_job(self, _: Job) -> None:
        second = Job(self.host, self.draw.randint(1, 3))
        while (code := second.begin_open(0, timeout_ms=50).code()) in (abi.EMAD_ETIMEOUT, abi.EMAD_EAWAY):
            continue  # The machine is too busy for so short a timeout.
        assert code == abi.EMAD_EEXISTS
        second.kill()

    def check_scores(self) -> None:
        listed = self.host.show()["scores"].get("loss", {})
        found = {row["value"]: row["step"] for row in listed.get("scores", [])}
        assert found == {loss: ema.step for loss, ema in self.scores.items()}, listed
        if self.scores:
            evaluator = self.host.evaluator()
            assert_same(evaluator.view("best").values, self.scores[min(self.scores)].values)
            evaluator.exit()

    def end(self, job: Job) -> None:
        ending = self.draw.choice(["close", "preempt", "kill", "kill"])
        daemon = self.draw.choice(["stays", "stays", "stays", "stops", "dies", "loses its disk"])
        print(f"{ending}; the daemon {daemon}")
        if ending == "kill":
            for rank in self.draw.sample(job.ranks, self.draw.randint(0, len(job.ranks))):
                rank.update(job.next_weights())
            job.kill()
        else:
            job.close(abi.EMAD_EMA_UNFINISHED if ending == "preempt" else 0)
        if daemon == "stops":
            assert self.host.daemon.stop() == 0
        if daemon != "stays":
            self.host.daemon.kill()
            if daemon == "loses its disk":
                shutil.rmtree(self.host.daemon.directory / "state")
                self.checkpoints = [(checkpoint, {}) for checkpoint, _ in self.checkpoints]
            self.host.daemon.start()
        if ending == "close" and daemon != "loses its disk" and not self.only_reads:
            evaluator = self.host.evaluator(every=1000)
            assert_same(evaluator.view("next", -1).values, job.ema.values)
            assert evaluator.view("next", -1) is None
            evaluator.exit()

    def play(self) -> None:
        usual = [self.train, self.score, self.save, self.skip]
        rare = [self.diverge, self.read_before_a_late_rank, self.start_a_second_job]
        for _ in range(5):
            job = self.start()
            for event in self.draw.choices(3 * usual + rare, k=self.draw.randint(0, 8)):
                print(f"  {event.__name__} at step {job.ema.step}")
                event(job)
                self.only_reads &= event not in (self.train, self.score, self.read_before_a_late_rank)
            self.check_scores()
            self.end(job)


@pytest.mark.sweep
@pytest.mark.parametrize("seed", range(FIRST, FIRST + COUNT))
def test_a_life_has_the_ema_of_its_own_past(host: Host, seed: int) -> None:  # noqa: F811
    host.draw.seed(seed if CHOSEN else chance().random())
    host.layout = host.draw.getrandbits(32)
    Life(host).play()
