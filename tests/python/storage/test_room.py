"""emad leaves room on a small file system, gives up its own spare versions first, and says what it takes."""

import itertools
import logging
import re
import signal
import subprocess
import warnings

import emad
import pytest
from advice import shell  # noqa: F401
from conftest import WAIT_SECONDS, on_terminal
from test_shared_state import until
from tight_disk import NAME, VERSION, Disk, weights

PERIODIC = "checkpoint-updates=1"


@pytest.fixture
def disk(tmp_path, monkeypatch):
    monkeypatch.setattr("emad._base.on_disk._PATIENCE_SECONDS", WAIT_SECONDS)
    monkeypatch.setattr("emad._base.disk_usage._ANSWER_SECONDS", WAIT_SECONDS)
    made = Disk(tmp_path)
    yield made
    made.close()


@pytest.fixture
def said(caplog):
    """Returns the warnings and the log lines so far that contain a text."""
    with warnings.catch_warnings(record=True) as heard:
        warnings.simplefilter("always")

        def containing(part):
            logged = [record.getMessage() for record in caplog.records if record.levelno >= logging.WARNING]
            return [text for text in [str(warning.message) for warning in heard] + logged if part in text]

        yield containing


# ---- the reserve ----


@pytest.mark.parametrize(("keep_free", "room", "is_written"), [(4, 4.8, False), (4, 5.4, True), (0, 1.4, True)])
def test_a_periodic_checkpoint_leaves_the_reserve(disk, said, keep_free, room, is_written):
    disk.start(f"keep-free={keep_free}", "checkpoint-updates=3")
    with disk.trainer() as trainer:
        disk.leave(room)
        for step in (1, 2):
            trainer.push(step, weights(step), wait=True)
        until(lambda: disk.checkpoint()["failures"] or disk.checkpoint()["step"])
        assert (disk.checkpoint()["step"] == 2) == is_written
        assert disk.free() >= keep_free


def test_the_last_checkpoint_and_a_requested_one_only_have_to_fit(disk, said, emactl):
    disk.start(PERIODIC)
    disk.leave(3)
    with disk.trainer() as trainer:
        trainer.push(1, weights(1), wait=True)
        mark = [emactl, "-s", disk.process.url, "checkpoint", NAME, "--keep"]  # No later checkpoint can replace it.
        subprocess.run(mark, check=True)
        assert disk.checkpoint()["step"] == 1
        trainer.push(2, weights(2), wait=True)
        until(lambda: disk.checkpoint()["failures"])
    assert disk.checkpoint()["step"] == 2
    assert not said("not on disk") and len(said("was not written")) == 1


def test_a_write_that_cannot_fit_is_not_begun(disk, said):
    disk.start()
    disk.leave(0.9)
    with disk.trainer() as trainer:
        trainer.push(1, weights(1), wait=True)
        with pytest.raises(OSError, match="No space left"):
            disk.client.checkpoint(NAME)
        assert not list(disk.state.glob("checkpoints/*/.*"))
        with open(f"/proc/{disk.process.process.pid}/io") as counts:
            assert int(re.search(r"wchar: (\d+)", counts.read())[1]) < VERSION / 2
    (text,) = said("not on disk")
    assert str(disk.state) in text and "state-dir=" in text and "EMAD_STATE_DIR" not in text


def test_snapshots_leave_the_reserve_and_resume_when_there_is_room(disk, said):
    disk.start()
    with disk.trainer(schedule="constant:decay=0.5,snapshot=1") as trainer:
        for step, room in enumerate([20, 4.5, 4.5, 20], 1):
            disk.leave(room)
            trainer.push(step, weights(step), wait=True)
            until(lambda: not disk.client.show(NAME)["snapshot_pending"])
    steps = {int(path.stem) for path in disk.state.glob("snapshots/net/ema/*.safetensors")}
    assert steps - {0} == {1, 4}
    assert len(said("was not written")) == 1


@pytest.mark.parametrize(("is_shared", "is_written"), [(True, False), (False, True)])
def test_nodes_that_share_a_directory_leave_room_for_the_whole_model(disk, said, is_shared, is_written):
    disk.start("checkpoint-updates=2")
    if is_shared:
        (disk.state / "node-1").mkdir()
    disk.leave(10)
    with disk.trainer(attributes={"emad.nodes": {"id": "a", "node": 0, "nodes": 3}}) as trainer:
        trainer.push(1, weights(1), wait=True)
        until(lambda: disk.checkpoint()["failures"] or disk.checkpoint()["step"])
        assert (disk.checkpoint()["step"] == 1) == is_written


# ---- spare versions ----


def train_with_spares(disk, trainer):
    """Leaves the best versions of two metrics, at steps 2 and 6, and four spare ones."""
    for step in range(1, 7):
        disk.score(trainer, step, accuracy=step, recall=-abs(step - 2))
    until(lambda: disk.versions(trainer.model) == [1, 2, 3, 4, 5, 6])


@pytest.mark.parametrize("write", ["periodic", "requested", "last", "shutdown", "snapshot", "scored"])
def test_a_write_without_room_takes_the_place_of_spare_versions(disk, said, write):
    disk.start("checkpoint-updates=2" * (write == "periodic"))
    with disk.trainer("other") as trainer:
        train_with_spares(disk, trainer)
    others = sorted(disk.state.glob("checkpoints/other*/**/*"))
    with disk.trainer(schedule="constant:decay=0.5" + ",snapshot=8" * (write == "snapshot")) as trainer:
        train_with_spares(disk, trainer)
        disk.leave(3.5)
        trainer.push(7, weights(7), wait=True)
        trainer.push(8, weights(8), wait=True)
        if write == "requested":
            disk.client.checkpoint(NAME)
        elif write == "scored":
            disk.score(trainer, 9, accuracy=9)
        elif write == "snapshot":
            until(lambda: disk.client.show(NAME)["profiles"][0]["snapshot_step"] == 8)
        elif write == "periodic":
            until(lambda: disk.checkpoint()["step"] == 8)
        elif write == "shutdown":
            disk.process.signal(signal.SIGTERM)
            assert disk.process.process.wait(WAIT_SECONDS) == 0
            disk.process.start(disk.state)
    best = 9 if write == "scored" else 6
    disk.settle()
    # The first write needs the room of two spares, and a checkpoint that follows a snapshot needs a third.
    assert disk.versions() == {"scored": [2, 4, 5, 6, 9], "snapshot": [2, 5, 6]}.get(write, [2, 4, 5, 6])
    assert disk.free() >= 4 and 6 in disk.checkpoints()
    assert (disk.best(), disk.best("recall"), disk.checkpoint()["step"]) == (best, 2, max(best, 8))
    assert sorted(disk.state.glob("checkpoints/other*/**/*")) == others
    assert not said("was not written") and not said("not on disk")


def test_spare_versions_stay_again_once_there_is_room(disk, said):
    disk.start()
    with disk.trainer() as trainer:
        train_with_spares(disk, trainer)
        disk.leave(0.5)
        for step in (7, 8):
            disk.score(trainer, step, accuracy=step)
        until(lambda: disk.versions() == [2, 8])
        disk.leave(8.5)
        for step in (9, 10):
            disk.score(trainer, step, accuracy=step)
        assert disk.versions() == [2, 8, 9, 10]


def test_reading_a_run_on_a_full_disk_deletes_nothing(disk, said):
    disk.start()
    with disk.trainer() as trainer:
        train_with_spares(disk, trainer)
    disk.process.kill()
    disk.leave(0.2)
    disk.process.start(disk.state)
    for step in range(1, 7):
        with disk.client.view(NAME, step=step) as view:
            assert view.step == step
    with disk.trainer() as trainer:
        assert trainer.last_step == 6
    disk.client.checkpoint(NAME)
    assert disk.checkpoint()["step"] == 6 and disk.versions() == [1, 2, 3, 4, 5, 6]


# ---- the warning ----


def test_the_script_is_warned_once_and_writing_resumes(disk, said):
    disk.start(PERIODIC)
    with disk.trainer() as trainer:
        disk.score(trainer, 1, accuracy=8)
        disk.leave(4.5 - (len(disk.checkpoints()) - 1))
        for step in range(2, 9):
            disk.score(trainer, step, accuracy=step % 4)
        for view in itertools.islice(disk.client.watch(NAME, score=True), 1):
            assert view.step == 8
        assert disk.free() >= 4 and disk.versions() == [1]
        disk.leave(50)
        disk.score(trainer, 9, accuracy=9)
        assert (disk.best(), disk.checkpoint()["step"]) == (9, 9)
        trainer.push(10, weights(10), wait=True)
    (text,) = said("disk space")
    assert str(disk.state) in text and "state-dir=" in text and "1.6 MiB are free" in text and "keep-free=0" in text
    assert not said("work again")


def test_a_score_that_is_no_best_needs_no_room(disk, said):
    disk.start()
    with disk.trainer() as trainer:
        disk.score(trainer, 1, accuracy=1)
        disk.leave(0.5)
        disk.score(trainer, 2, accuracy=0)
        with emad.Client(f"dir://{disk.state}") as stored:
            assert len(stored.scores(NAME)["accuracy"]["scores"]) == 2 and not said("disk space")
        disk.leave(1.5)


def test_a_refusal_after_the_last_push_is_told_at_the_end(disk, said):
    disk.start("checkpoint-updates=2")
    disk.leave(3)
    with disk.trainer() as trainer:
        trainer.push(1, weights(1))
        until(lambda: disk.checkpoint()["failures"])
        assert not said("was not written")
    assert len(said("was not written")) == 1


def test_a_slow_last_checkpoint_after_a_refusal_is_not_called_a_failure(disk, said, monkeypatch):
    disk.start(PERIODIC, "checkpoint-bandwidth=4K")
    disk.leave(3)
    with disk.trainer() as trainer:
        trainer.push(1, weights(1), wait=True)
        until(lambda: disk.checkpoint()["failures"])
        monkeypatch.setattr("emad._base.on_disk._PATIENCE_SECONDS", 0.2)
    assert not said("not on disk")
    disk.process.configuration.write_text("")
    disk.process.signal(signal.SIGHUP)
    until(lambda: said("has left"))
    assert disk.checkpoint()["step"] == 1 and not said("not on disk")


@pytest.mark.long
def test_scores_that_are_handed_over_obey_the_same_rules(disk, said):
    torch = pytest.importorskip("torch")
    from emad.torch import ModelEMA

    def validate(accuracy):
        ema.update(model)
        ema.score(accuracy=accuracy, recall=accuracy, lower=False, wait=False)
        disk.settle()

    disk.start()
    model = torch.nn.Linear(256, 256, bias=False)
    with ModelEMA(model, name=NAME, client=disk.client) as ema:
        for accuracy in range(1, 6):
            validate(accuracy)
        for accuracy in (6, 7):
            disk.leave(0.5 if accuracy == 6 else 1.5)
            validate(accuracy)
        assert disk.versions() == [7] and not said("disk space")
        disk.leave(0.5)
        for accuracy in (9, 1):
            validate(accuracy)
        disk.leave(1.5)
    assert disk.versions() == [7] and disk.checkpoint()["step"] == 9
    assert len(said("disk space")) == 1 and not said("not on disk")
    with pytest.raises(emad.NoVersionError, match="net@7"):
        disk.best()


def test_a_version_that_is_better_in_all_metrics_replaces_the_best_without_a_warning(disk, said):
    disk.start()
    with disk.trainer() as trainer:
        for step in (1, 2, 3):
            disk.score(trainer, step, accuracy=step, recall=step)
            disk.leave(1.5)
    assert disk.versions() == [3] and not said("disk space")


@pytest.mark.parametrize("room", [0, 1.5])
def test_an_evaluator_continues_from_memory_and_is_warned_once(disk, said, monkeypatch, room):
    def keep_while_training(version, **options):
        kept = keep(version, **options)
        if not options:
            for _ in range(4):
                trainer.push(next(steps), weights(0), wait=True)
        return kept

    keep, steps = emad._scores.keep, itertools.count(2)
    monkeypatch.setattr("emad._scores.keep", keep_while_training)
    disk.start()
    with disk.trainer() as trainer:
        trainer.push(1, weights(1), wait=True)
        disk.leave(room)
        for view in itertools.islice(disk.client.watch(NAME, score=True), 3):
            view.score(accuracy=view.step)
    assert [row["step"] for row in disk.client.scores(NAME)["accuracy"]["scores"]] == [5, 9, 13]
    assert len(said("was not written")) == 1 and disk.versions() == []


# ---- what a run takes ----


def mebibytes(pattern, text):
    return float(re.search(pattern.replace("SIZE", r"([\d.]+) MiB"), text)[1])


@pytest.mark.parametrize("kind", ["trainer", "class", "posthoc"])
def test_a_sizeable_run_says_what_it_takes_in_two_lines(disk, said, shell, kind):  # noqa: F811
    disk.start()
    with disk.trainer("earlier") as trainer:
        trainer.push(1, weights(1))
    assert not said(f"in {disk.state}")
    if kind == "trainer":
        with disk.client.trainer("my net", weights(0, 2**19)) as trainer:
            for step in (1, 2):
                trainer.push(step, weights(step, 2**19))
    else:
        torch = pytest.importorskip("torch")
        from emad.torch import ModelEMA

        model = torch.nn.Linear(1024, 512, bias=False)
        with ModelEMA(model, name="my net", client=disk.client, posthoc=100 if kind == "posthoc" else None) as ema:
            for _ in range(2):
                ema.update(model)
    start, end = said("my net: ")
    assert str(disk.state) in start and "state-dir=" in start and "EMAD_STATE_DIR" not in start
    assert mebibytes("takes? up to SIZE", start) == pytest.approx(2.1 * (49 if kind == "posthoc" else 3), rel=0.01)
    assert mebibytes("Another SIZE", start) == pytest.approx(2.1 * (6 if kind == "posthoc" else 4), rel=0.01)
    assert "Earlier runs take 356" in start
    on_disk = sum(path.stat().st_size for path in disk.state.glob("*/my*/**/*") if path.is_file())
    assert mebibytes("has left SIZE", end) == pytest.approx(on_disk / 2**20, abs=0.1)
    shell.add_namesake("my net")
    shell.follow(end, "prune")
    assert {row["model"]: row["spare_bytes"] for row in disk.client.list()["models"]}["my net"] == 0
    shell.follow(end, "remove")
    assert [row["model"] for row in disk.client.list()["models"]] == ["earlier"]


def test_a_run_that_scores_have_made_sizeable_says_so_at_its_end(disk, said):
    disk.start()
    disk.leave(50)
    with disk.trainer() as trainer:
        train_with_spares(disk, trainer)
    (text,) = said("net: ")
    assert "emactl remove net" in text and "state-dir=" in text and "EMAD_STATE_DIR" not in text


def test_a_job_that_makes_no_update_says_nothing(disk, said):
    disk.start()
    disk.client.trainer(NAME, weights(0, 2**19)).close()
    assert not said("net: ")


def test_list_ends_with_the_total_and_the_free_space_on_a_terminal_only(disk, said, emactl):
    disk.start()
    for name in "abcdefgh":
        with disk.trainer(name) as trainer:
            trainer.push(1, weights(1))
    arguments = "--socket", disk.process.url, "list"
    last = on_terminal("sh", "-c", 'stty cols 300; "$@"', "sh", emactl, *arguments)[0].splitlines()[-1]
    total = sum(row["disk_bytes"] for row in disk.client.list()["models"])
    assert mebibytes("Total: SIZE", last) == pytest.approx(total / 2**20, abs=0.01) and str(disk.state) in last
    assert mebibytes("SIZE free", last) == pytest.approx(disk.free() * VERSION / 2**20, abs=0.1)
    assert len(subprocess.check_output([emactl, *arguments]).splitlines()) == 9
