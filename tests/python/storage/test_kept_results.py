"""Neither a tight disk, a slow disk nor a slow evaluator costs a result, under default settings."""

import contextlib
import itertools

import emad
import pytest
from conftest import WAIT_SECONDS
from tight_disk import NAME, Disk, weights

pytestmark = pytest.mark.filterwarnings("ignore::emad.DaemonWarning")
RAW = "constant:decay=0"


@pytest.fixture
def disk(tmp_path):
    with contextlib.closing(Disk(tmp_path)) as disk:
        yield disk


@pytest.mark.parametrize("wait", [True, False])
def test_the_script_s_best_version_only_has_to_fit_and_survives_a_kill(disk, wait):
    torch = pytest.importorskip("torch")
    from emad.torch import ModelEMA

    disk.start("#keep-free")
    disk.leave(4.5)
    model = torch.nn.Linear(256, 256, bias=False)
    with ModelEMA(model, name=NAME, client=disk.client) as ema:
        for accuracy in (1, 2, 3, 0):
            ema.update(model)
            ema.score(accuracy=accuracy, wait=wait)
        with emad.Client(f"dir://{disk.state}") as files, files.view(NAME, best="accuracy") as view:
            assert view.step == 3
    assert disk.versions() == [3]


def test_a_best_version_leaves_room_for_the_checkpoint_that_lists_it(disk):
    disk.start("#keep-free")
    disk.leave(1.5)
    with disk.trainer() as trainer, pytest.warns(emad.DaemonWarning, match="was not written"):
        disk.score(trainer, 1, accuracy=1)
    disk.settle()
    assert disk.checkpoints() == [1] and disk.best() == 1


@pytest.mark.parametrize(("room", "is_written"), [(8.8, False), (9.4, True)])
def test_what_nobody_has_asked_for_leaves_room_for_two_checkpoints(disk, room, is_written):
    disk.start("#keep-free", "checkpoint-updates=2")
    disk.leave(room)
    with disk.trainer() as trainer:
        trainer.push(1, weights(1), wait=True)
        disk.settle()
        assert bool(disk.checkpoints()) == is_written and disk.free() >= 8


@pytest.mark.parametrize("slots", ["", "[limits]\nslots=3"])
def test_a_slow_disk_delays_updates_and_skips_no_snapshot(disk, slots):
    disk.start("checkpoint-bandwidth=4M", slots)
    with disk.trainer(schedule=f"{RAW},snapshot=2") as trainer:
        for step in range(1, 17):
            trainer.push(step, weights(step))
        trainer.flush()
        disk.settle()
    assert disk.snapshots() == list(range(2, 17, 2))


def train(trainer, steps):
    for step in itertools.islice(steps, 12):
        trainer.push(step, weights(step), wait=True)


@pytest.mark.parametrize("is_watched", [False, True])
def test_an_evaluator_s_later_versions_are_kept_once_it_has_scored(disk, is_watched):
    disk.start()
    steps = itertools.count(1)
    with disk.trainer(schedule=RAW) as trainer, emad.Client(disk.process.url, WAIT_SECONDS) as evaluator:
        views = evaluator.watch(NAME) if is_watched else (evaluator.view(NAME) for _ in itertools.count())
        train(trainer, steps)
        with next(views) as view:
            view.score(accuracy=1)
        train(trainer, steps)
        with next(views) as view:
            pass
        train(trainer, steps)
        view.score(accuracy=2)
        with evaluator.view(NAME, best="accuracy") as best:
            assert best.step == 24 and (best["w"] == 24).all()


def test_a_reader_that_gives_no_score_has_nothing_written(disk):
    disk.start()
    with disk.trainer() as trainer, emad.Client(disk.process.url, WAIT_SECONDS) as reader:
        trainer.push(1, weights(1), wait=True)
        reader.view(NAME).close()
        assert disk.versions() == []


def test_a_reader_that_stops_scoring_does_not_fill_the_disk(disk):
    disk.start()
    with disk.trainer() as trainer, emad.Client(disk.process.url, WAIT_SECONDS) as reader:
        for step in range(1, 21):
            trainer.push(step, weights(step), wait=True)
            with reader.view(NAME) as view:
                if step in (1, 15):
                    view.score(accuracy=step)
            if step == 14:
                assert disk.versions() == [1, 2, 3, 4, 5]
        disk.settle()
        assert disk.best() == 15 and disk.versions()[-5:] == [15, 16, 17, 18, 19]
