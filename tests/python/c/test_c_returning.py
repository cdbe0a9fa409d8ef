# ruff: noqa: F811
"""A C program comes back to a host. Has it been on another one, and abandoned this host's best step there?"""

from __future__ import annotations

import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest
from c_ranks import Host, Job, build, host  # noqa: F401
from conftest import ROOT, WAIT_SECONDS


@pytest.fixture
def other(host: Host, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Host]:
    made = Host(tmp_path_factory.mktemp("b"), host.program)
    made.draw.seed(1)
    yield made
    for rank in made.ranks:
        rank.kill()
    made.daemon.kill()


def restart(host: Host) -> None:
    assert host.daemon.stop() == 0
    host.daemon.start()


def scored(job: Job, loss: int) -> Job:
    job.train().validate().ranks[0].call("score", loss)
    return job


@pytest.mark.parametrize("world", [1, 2])
def test_a_record_proves_its_run_without_the_reads(host: Host, world: int) -> None:
    job = scored(Job(host).open(), 1).train()
    checkpoint = job.save()
    job.train(2).close()
    assert host.daemon.stop() == 0
    (host.daemon.directory / "state/checkpoints/net/.reads").unlink()
    host.daemon.start()
    scored(Job(host, world, checkpoint).open(), 2).close()
    assert host.evaluator().view("best").step == 1


def test_a_record_of_another_host_leaves_no_abandoned_step_as_the_best(host: Host, other: Host) -> None:
    job = Job(host).open().train()
    early = job.save()
    scored(job, 1).close()
    job = Job(other, start=early).open().train(3)
    late = job.save()
    job.close()
    restart(host)
    scored(Job(host, start=late).open(), 2).close()
    assert host.evaluator().view("best").step == 5


@pytest.mark.parametrize("step", [12, 20])
@pytest.mark.parametrize("has_left", [False, True])
def test_seeds_keep_the_best_only_if_they_are_of_this_host(
    host: Host, other: Host, tmp_path: Path, has_left: bool, step: int
) -> None:
    program = build(ROOT / "tests/python/c/seeds.c", tmp_path)

    def launch(where: Host, first: int, last: int, data: int) -> str:
        words = [program, where.daemon.url, *map(str, (first, last, data))]
        return subprocess.check_output(words, cwd=tmp_path, text=True, timeout=WAIT_SECONDS).strip()

    assert launch(host, 0, 16, 0) == "4"
    launch(other if has_left else host, 8, step, 1)
    restart(host)
    best = launch(host, step, 24, 2)
    assert ("other hosts" in best and "'net@4'" in best) if has_left else best == "4"
