"""On a tight disk a run keeps its results, and best= gives the best version or an error."""

import contextlib
import copy
import signal
import subprocess

import emad
import pytest
from conftest import HTTP_SETTINGS, WAIT_SECONDS, Web
from pages import upgrade_step
from test_shared_state import until
from tight_disk import NAME, VERSION, Disk, weights

pytestmark = pytest.mark.filterwarnings("ignore::emad.DaemonWarning")


@pytest.fixture
def disks(tmp_path_factory):
    with contextlib.ExitStack() as stack:
        yield lambda *more: stack.enter_context(contextlib.closing(Disk(tmp_path_factory.mktemp("disk"), *more)))


@pytest.fixture
def disk(disks):
    return disks()


def push(disk, trainer, *steps):
    for step in steps:
        trainer.push(step, weights(step), wait=True)
        disk.settle()


# ---- results and spares ----


@pytest.mark.parametrize(
    ("setting", "marked", "kept"),
    [
        ("", None, [7]),
        ("", 3, [3, 7]),
        ("checkpoint-keep=3", None, [5, 6, 7]),
        ("checkpoint-keep-steps=3", None, [3, 6]),
    ],
)
def test_checkpoints_that_somebody_wants_are_no_spares(disk, emactl, setting, marked, kept):
    disk.start("checkpoint-updates=1", setting)
    with disk.trainer() as trainer:
        push(disk, trainer, 1, 2, 3, 4)
        if marked:
            mark = [emactl, "-s", disk.process.url, "checkpoint", NAME, "--keep", "--step", str(marked)]
            subprocess.run(mark, check=True)
        disk.leave(1.5)
        push(disk, trainer, 5, 6, 7)
        assert disk.checkpoints() == kept and disk.free() > 1.4


@pytest.mark.parametrize("is_scored", [False, True])
@pytest.mark.parametrize("later_room", [4.5, 5.5])
def test_a_score_does_not_displace_a_requested_checkpoint(disk, is_scored, later_room):
    disk.start()
    disk.leave(6.5)
    with disk.trainer() as trainer:
        disk.score(trainer, 1, accuracy=9)
        disk.score(trainer, 2, accuracy=1) if is_scored else push(disk, trainer, 2)
        disk.client.checkpoint(NAME)
        disk.leave(later_room)
        for step in (3, 4, 5):
            disk.score(trainer, step, accuracy=1)
            disk.settle()
            # The first checkpoint shares its files with the best version, so deleting it would free nothing.
            assert disk.checkpoints() == [1, 2] and disk.free() >= 4
        disk.score(trainer, 6, accuracy=10)
        disk.settle()
        assert disk.best() == disk.checkpoint()["step"] == 6 and disk.free() >= 4


def test_a_requested_checkpoint_does_not_cost_a_run_its_best_version(disk):
    disk.start("keep-free=0")
    disk.leave(3.5)
    with disk.trainer() as trainer:
        disk.score(trainer, 1, accuracy=2)
        disk.client.checkpoint(NAME)
        disk.score(trainer, 2, accuracy=1)
        disk.client.checkpoint(NAME)
        assert disk.checkpoints() == [1, 2]
        disk.score(trainer, 3, accuracy=3)
        assert disk.best() == 3 and disk.checkpoints()[-1] == 3


@pytest.mark.long
def test_a_requested_checkpoint_outlasts_retries_until_a_periodic_one_is_due(disk):
    disk.start("checkpoint-updates=5")
    disk.leave(6.5)
    with disk.trainer() as trainer:
        push(disk, trainer, 1)
        disk.client.checkpoint(NAME)
        with disk.client.view(NAME) as view:
            view.score(accuracy=9)
        (manifest,) = disk.state.glob(f"checkpoints/{NAME}/*/manifest.json")
        text = manifest.read_text()
        manifest.write_text("{}")  # It cannot take the score, so a new checkpoint is due.
        disk.score(trainer, 2, accuracy=1)
        manifest.write_text(text)
        until(lambda: disk.checkpoint()["failures"] > 1)
        assert disk.checkpoints() == [1]
        push(disk, trainer, 3, 4, 5, 6)
        until(lambda: disk.checkpoints() == [6])


@pytest.mark.parametrize("is_quota", [False, True])
def test_the_last_checkpoint_does_not_take_the_room_of_the_stored_best(disk, is_quota):
    disk.start()
    disk.leave(6.5)
    with disk.trainer() as trainer:
        disk.score(trainer, 1, accuracy=1)
        with disk.snapshot():
            disk.limit_files() if is_quota else disk.leave(0.5)
            disk.score(trainer, 2, accuracy=2)
            trainer.close()
            disk.settle()
    assert disk.versions() == disk.checkpoints() == [1]


def test_a_failed_write_takes_only_the_spare_that_it_needs(disk):
    disk.start()
    with disk.trainer() as trainer:
        for step in range(1, 7):
            disk.score(trainer, step, accuracy=step)
        push(disk, trainer, 7)
        disk.limit_files()
        assert disk.client.checkpoint(NAME) == 7
        assert disk.versions() == [2, 3, 4, 5, 6] and disk.checkpoints() == [6, 7]


def test_no_further_spare_goes_until_deleting_has_helped(disk):
    disk.start()
    with disk.trainer() as trainer:
        for step in range(1, 7):
            disk.score(trainer, step, accuracy=step)
        with disk.snapshot():
            disk.limit_files()
            for step in (7, 8):
                disk.score(trainer, step, accuracy=0)
                with pytest.raises(OSError, match="No space left"):
                    disk.client.checkpoint(NAME)
            assert disk.versions() == [2, 3, 4, 5, 6] and disk.checkpoints() == [5, 6]
        assert disk.client.checkpoint(NAME) == 8
        push(disk, trainer, 9)
        disk.limit_files()
        assert disk.client.checkpoint(NAME) == 9 and disk.versions() == [3, 4, 5, 6]


def test_a_write_that_lacks_only_room_for_its_manifest_takes_another_spare(disk):
    disk.start("keep-free=0")
    with disk.trainer() as trainer:
        for step in range(1, 7):
            disk.score(trainer, step, **{f"accuracy{index}": step for index in range(16)})
        push(disk, trainer, 7)
        disk.leave(0)
        assert disk.client.checkpoint(NAME) == 7 and disk.versions() == [3, 4, 5, 6]


def test_a_snapshot_that_replaces_another_only_has_to_fit(disk):
    disk.start()
    with disk.trainer(schedule="constant:decay=0.5,snapshot=1,keep=1") as trainer:
        push(disk, trainer, 1)
        disk.leave(1.5)
        push(disk, trainer, 2, 3)
        assert disk.snapshots() == [3]


def test_a_version_stays_while_it_is_evaluated_and_no_longer(disk):
    disk.start()
    with disk.trainer() as trainer, emad.Client(disk.process.url, WAIT_SECONDS) as evaluator:
        disk.score(trainer, 1, accuracy=9, recall=9)
        disk.score(trainer, 2, accuracy=1)
        watch = evaluator.watch(NAME, score=True)
        view = next(watch)
        disk.leave(1.5)
        push(disk, trainer, 3)
        disk.client.checkpoint(NAME)
        view.score(recall=1)
        assert disk.versions() == [1, 2]
        disk.score(trainer, 4, accuracy=1)
        disk.leave(1.5)  # Deleting the version frees nothing while the evaluator has its file open.
        disk.client.checkpoint(NAME)
        assert disk.versions() == [1]


def test_a_rollback_is_written_at_once(disk):
    disk.start()
    with disk.trainer() as trainer:
        for step in range(1, 9):
            push(disk, trainer, step)
            if step in (1, 2):
                disk.client.checkpoint(NAME)
        disk.leave(3.5)
        disk.client.rollback(NAME, step=1)
        assert disk.checkpoint()["step"] == 1


@pytest.mark.long
@pytest.mark.parametrize("resumes", [False, True])
@pytest.mark.parametrize("room", [4.3, 5.3])
def test_a_rerun_and_a_resume_leave_the_reserve_to_the_script(disk, resumes, room):
    torch = pytest.importorskip("torch")
    from emad.torch import ModelEMA

    disk.start()
    model = torch.nn.Linear(256, 256, bias=False)
    with ModelEMA(model, name=NAME, client=disk.client) as ema:
        ema.update(model)
        state = copy.deepcopy(ema.state_dict())
        for _ in range(8):
            ema.update(model)
    disk.settle()
    disk.leave(room)
    model.reset_parameters()
    with ModelEMA(model, name=NAME, client=disk.client) as ema:
        if resumes:
            ema.load_state_dict(state)
        ema.update(model)
        ema.flush()
        disk.settle()
        assert disk.free() >= 4 and (disk.checkpoints() == [9]) == (room < 5)
    disk.settle()
    assert disk.checkpoints() == [1 + resumes] and len(disk.client.history(NAME)["archived"]) == 1


def test_a_resume_from_an_earlier_step_needs_two_more_versions(disk):
    disk.start()
    disk.leave(9)
    with disk.trainer() as trainer:
        for step in range(1, 5):
            disk.score(trainer, step, accuracy=step)
    with disk.trainer(start_step=3, rewind="back") as trainer:
        for step in range(5, 8):
            disk.score(trainer, step, accuracy=step)
            disk.settle()
            assert step in disk.versions() and disk.free() >= 4


def test_eleven_versions_are_enough_for_a_script_that_saves_before_its_first_validation(disk):
    disk.start()
    disk.leave(11)
    with disk.trainer() as trainer:
        for step in range(1, 11):
            disk.score(trainer, step, accuracy=-abs(step - 6)) if step % 2 == 0 else push(disk, trainer, step)
            disk.settle()
            disk.write("last.pt", 3.9)
    disk.settle()
    assert disk.best() == 6 and disk.checkpoint()["step"] == 10


def test_abandoned_steps_keep_their_best_version_but_not_the_spares_of_the_run(disk):
    disk.start()
    with disk.trainer() as trainer:
        for step in range(1, 5):
            disk.score(trainer, step, accuracy=step)
    with disk.trainer(start_step=3, rewind="back") as trainer:
        disk.settle()
        disk.leave(0.5)
        disk.score(trainer, 5, accuracy=5)
        assert disk.versions() == [4, 5]
    with disk.client.view(NAME, best="accuracy", run=disk.client.history(NAME)["archived"][0]["id"]) as view:
        assert view.step == 4


# ---- the free space ----


@pytest.mark.long
def test_what_was_just_deleted_counts_as_free_on_btrfs(disks):
    disk = disks(600, "mkfs.btrfs")
    disk.start()
    with disk.trainer() as trainer:
        for step in range(1, 10):
            if step == 6:
                subprocess.run(["sync", "-f", disk.path], check=True)
                disk.leave(4.5)
            disk.score(trainer, step, accuracy=step)
        subprocess.run(["sync", "-f", disk.path], check=True)
        # The newest checkpoint has displaced an old one. With any more room, a spare was deleted in vain.
        assert disk.best() == 9 and disk.checkpoints() == [8, 9] and 4 < disk.free() < 6.2


def test_keep_free_0_writes_where_df_shows_no_room(disks):
    disk = disks(400, "mkfs.ext4")  # Root can write the last 5%.
    disk.start(*upgrade_step("`keep-free` is 8"))
    disk.leave(0)
    with disk.trainer() as trainer:
        disk.score(trainer, 1, accuracy=1)
    assert disk.free() < 1 and disk.versions() == disk.checkpoints() == [1]


def test_a_write_that_fails_by_itself_takes_the_place_of_spares(disk):
    disk.start("keep-free=0")
    disk.leave(3.5)
    with disk.trainer() as trainer:
        for step in range(1, 6):
            disk.score(trainer, step, accuracy=step)
            assert disk.best() == disk.checkpoint()["step"] == step


def test_the_metrics_have_the_free_space_as_it_is_now(disk):
    disk.start(HTTP_SETTINGS)
    for room in (50, 5):
        disk.leave(room)
        text = Web(disk.process).request("/metrics").text.decode()
        assert f"\nemad_disk_free_bytes {round(disk.free() * VERSION)}\n" in text


def stall(disk):
    """Makes each write take longer than any test, until the daemon stops."""
    with open(disk.process.configuration, "a") as file:
        file.write("checkpoint-bandwidth=1K\n")
    disk.process.signal(signal.SIGHUP)
    disk.process.logged("reloaded")


@pytest.mark.long
def test_a_write_in_the_reserve_yields_to_the_script(disk):
    disk.start("checkpoint-updates=2")
    with disk.trainer() as trainer:
        push(disk, trainer, 1, 2)
        disk.leave(4.2)
        stall(disk)
        trainer.push(3, weights(3), wait=True)
        until(lambda: list(disk.state.glob("checkpoints/net/.*/.*")))
        disk.write("last.pt", 3.5)
        until(lambda: disk.checkpoint()["failures"])
        assert "keep-free" in disk.checkpoint()["space_warning"] and not list(disk.state.glob("checkpoints/net/.*"))
        assert disk.checkpoints() == [1]


@pytest.mark.long
def test_the_reserve_is_free_when_the_script_has_its_state(disk):
    torch = pytest.importorskip("torch")
    from emad.torch import ModelEMA

    disk.start("checkpoint-bandwidth=1M")
    disk.leave(6.2)
    model = torch.nn.Linear(256, 256, bias=False)
    with ModelEMA(model, name=NAME, client=disk.client) as ema:
        for step in (1, 2, 3):
            ema.update(model)
            ema.score(accuracy=step, recall=step, wait=False)
            ema.state_dict()
            assert disk.free() >= 4 and disk.versions()[-1] == disk.checkpoints()[-1] == step


def test_a_sigterm_before_a_refusal_still_gets_the_last_checkpoint(disk):
    disk.start("checkpoint-updates=2")
    stall(disk)
    with disk.trainer("other") as other, disk.trainer() as trainer:
        other.push(1, weights(1), wait=True)
        until(lambda: list(disk.state.glob("checkpoints/other/.*/.*")))
        disk.leave(3.5)
        trainer.push(1, weights(1), wait=True)
        until(lambda: disk.checkpoint()["writing"])
        assert not disk.checkpoint()["failures"]  # It waits behind the other run's write.
        disk.process.stop()
        assert disk.checkpoints() == [1]
        disk.start()


# ---- best= ----


def test_the_best_is_read_from_a_checkpoint_of_that_version(disk):
    disk.start()
    disk.leave(1.5)
    with disk.trainer() as trainer:
        disk.score(trainer, 1, accuracy=1)
        with pytest.raises(emad.NoVersionError):
            disk.best()
    disk.settle()
    assert disk.versions() == [] and disk.best() == 1
    disk.process.stop()
    with emad.Client(f"dir://{disk.state}") as files, files.view(NAME, best="accuracy") as view:
        assert view.step == 1
    disk.start()
    assert disk.best() == 1
    with disk.trainer(resume="never") as trainer:
        push(disk, trainer, 1)
    (archived,) = disk.client.history(NAME)["archived"]
    with disk.client.view(NAME, best="accuracy", run=archived["id"]) as view:
        assert view.step == 1


def test_a_checkpoint_of_a_step_that_was_averaged_again_is_not_the_best(disk):
    disk.start()
    with disk.trainer() as trainer:
        push(disk, trainer, 1)
        disk.leave(1.5)
        disk.score(trainer, 2, accuracy=1)
    disk.leave(4.5)
    with disk.trainer(start_step=1, rewind="continue") as trainer:
        push(disk, trainer, 2)
    disk.settle()
    for url in (disk.process.url, f"dir://{disk.state}"):
        with emad.Client(url) as client, pytest.raises(emad.NoVersionError, match="step 2"):
            client.view(NAME, best="accuracy")


@pytest.mark.long
@pytest.mark.parametrize("wait", [True, False])
@pytest.mark.parametrize("full_from", [1, 2])
@pytest.mark.parametrize("best", [2, 3])
def test_a_score_that_could_not_be_stored_travels_in_the_state(disk, wait, full_from, best):
    torch = pytest.importorskip("torch")
    from emad.torch import ModelEMA

    disk.start()
    model = torch.nn.Linear(256, 256, bias=False)
    ema = ModelEMA(model, name=NAME, url=disk.process.url)
    for step in (1, 2, 3):
        if step == full_from:
            disk.leave(0.5)
        ema.update(model)
        ema.score(accuracy=-abs(step - best), wait=wait)
        disk.settle()
    state = ema.state_dict()
    disk.process.kill()
    with contextlib.suppress(emad.Error):
        ema._engine.abandon()
    disk.leave(50)
    disk.start()
    with ModelEMA(model, name=NAME, url=disk.process.url) as ema:
        ema.load_state_dict(state)
        ema.update(model)
        ema.score(accuracy=-0.5)
    assert [row["step"] for row in disk.client.scores(NAME)["accuracy"]["scores"]] == [1, 2, 3, 4]
    with pytest.raises(emad.NoVersionError, match="step 2.*net@4") if best == 2 else contextlib.nullcontext():
        assert disk.best() == best


# ---- shards ----


@contextlib.contextmanager
def sharded(disks):
    """Yields two nodes, and a function that trains and scores a step on both."""

    def shard(node, step):
        return {f"w{node}": weights(step)["w"]}

    def validate(step, **scores):
        for node, trainer in enumerate(trainers):
            trainer.push(step, shard(node, step), wait=True)
            with nodes[node].client.view(NAME, part=True) as view:
                view.score(scores, lower=False)

    nodes, trainers = [disks(), disks()], []
    with contextlib.ExitStack() as stack:
        for node, disk in enumerate(nodes):
            disk.start()
            mark = {"id": "a", "launch": "b", "node": node, "nodes": 2, "shard": node, "shards": 2}
            trainer = disk.client.trainer(NAME, shard(node, 0), attributes={"emad.nodes": mark})
            trainers.append(stack.enter_context(trainer))
        yield nodes, validate
    for disk in nodes:
        disk.settle()


def readers(nodes, directory):
    for node, disk in enumerate(nodes):
        (directory / str(node)).symlink_to(disk.state)
    for url in (",".join(disk.process.url for disk in nodes), f"dir://{directory}"):
        with emad.Client(url, WAIT_SECONDS) as client:
            yield client


@pytest.mark.parametrize("room", [1.5, 2.5, 5.5])
def test_nodes_with_different_room_keep_the_same_best(disks, tmp_path, room):
    with sharded(disks) as (nodes, validate):
        validate(1, accuracy=-100)
        nodes[1].leave(room)
        for step in range(2, 12):
            validate(step, accuracy=-abs(step - 10))
    for client in readers(nodes, tmp_path):
        with client.view(NAME, best="accuracy") as view:
            assert view.step == 10 and sorted(view) == ["w0", "w1"]


def test_nodes_keep_their_shards_of_the_best_under_an_exceeded_quota(disks):
    with sharded(disks) as (nodes, validate):
        validate(1, accuracy=1)
        with nodes[0].snapshot(), nodes[1].snapshot():
            for disk in nodes:
                disk.settle()
                disk.limit_files()
            validate(2, accuracy=2)
            assert [disk.versions() for disk in nodes] == [[1], [1]]


@pytest.mark.parametrize("last", [3, 4])
def test_only_a_version_that_all_nodes_have_is_named(disks, tmp_path, last):
    with sharded(disks) as (nodes, validate):
        validate(1, accuracy=9, recall=-9)
        for step in range(2, last + 1):
            nodes[1].leave(1.5)
            validate(step, accuracy=0, recall=-abs(step - 3))
    assert nodes[1].versions() == [1]
    for client in readers(nodes, tmp_path):
        best = client.scores(NAME)["recall"]["best"]
        # The second node's last checkpoint has its shard of the last step.
        with client.view(best["model"] or best["fallback"]["model"]) as view:
            assert best["step"] == 3 and (view.step == 3) == (last == 3) and sorted(view) == ["w0", "w1"]
