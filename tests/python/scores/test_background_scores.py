"""score(wait=False): training does not wait for the disk, and the job's checkpoint restores what a kill loses."""

import contextlib
import io
import shutil
import signal
import time
import warnings

import emad
import emad.torch
import pytest
import torch
from conftest import WAIT_SECONDS, DaemonProcess

pytestmark = pytest.mark.filterwarnings("error::emad.MetricWarning")


class SlowDaemon(DaemonProcess):
    """Its disk can be stalled: a version then takes longer than any test, so that whoever waits for one hangs."""

    def __init__(self, directory, settings=""):
        super().__init__(directory, settings)
        self.settings = settings
        self.start()

    def set_disk(self, is_stalled):
        self.configuration.write_text(self.settings + "[checkpoint]\ncheckpoint-bandwidth=1K\n" * is_stalled)
        count = self.log().count("reloaded")
        self.signal(signal.SIGHUP)
        self.logged("reloaded", count + 1)

    def kill_and_restart(self):
        self.kill()
        self.configuration.write_text(self.settings)
        self.start()


@pytest.fixture
def slow(tmp_path):
    process = SlowDaemon(tmp_path)
    yield process
    process.kill()


class Job:
    def __init__(self, daemon, name="net", kind="ModelEMA", checkpoint=None, **options):
        self.client, self.model, self.step, self.seen = emad.Client(daemon.url), torch.nn.Linear(1024, 1024), 0, {}
        options = {"name": name, "url": daemon.url, **options}
        if kind == "AveragedModel":
            self.ema = emad.torch.AveragedModel(self.model, **options)
            self.update = self.ema.update_parameters
        elif kind == "EMAModel":
            self.ema = emad.torch.EMAModel(self.model.parameters(), decay=0.5, module=self.model, **options)
            self.update = lambda model: self.ema.step(model.parameters())
        else:
            self.ema = emad.torch.ModelEMA(self.model, schedule="constant:decay=0.5", **options)
            self.update = self.ema.update
        if checkpoint:
            self.step, weights, state = torch.load(io.BytesIO(checkpoint), weights_only=False)
            self.model.load_state_dict(weights)
            self.ema.load_state_dict(state)

    def train(self, count=4):
        for _ in range(count):
            self.step += 1
            with torch.no_grad():
                self.model.weight.fill_(self.step)
            self.update(self.model)
        self.ema.flush()

    def validate(self, loss, wait=False):
        """Returns the checkpoint that follows the validation."""
        self.train()
        with self.client.view(self.ema.name) as view:
            self.seen[self.step] = view.state_dict()["weight"].clone()
        self.ema.score(loss=loss, wait=wait)
        torch.save((self.step, self.model.state_dict(), self.ema.state_dict()), file := io.BytesIO())
        return file.getvalue()

    def die_with(self, daemon):
        daemon.kill()
        with warnings.catch_warnings(), contextlib.suppress(emad.Error):
            warnings.simplefilter("ignore")
            self.ema._engine.abandon()
        daemon.kill_and_restart()

    def losses(self):
        rows = self.client.scores(self.ema.name).get("loss", {"scores": []})["scores"]
        return {row["step"]: row["value"] for row in rows}

    def assert_best(self, step, seen):
        for name, options in (self.ema.name, {"best": "loss"}), (f"{self.ema.name}@{step}", {}):
            with self.client.view(name, **options) as view:
                assert view.step == step and torch.equal(view.state_dict()["weight"], seen[step])


def wait_until(condition):
    deadline = time.monotonic() + WAIT_SECONDS
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.01)


def test_training_goes_on_and_the_best_version_is_read_before_it_is_written(slow):
    job = Job(slow)
    slow.set_disk(is_stalled=True)
    for loss in 1, 2, 3:
        job.validate(loss)
        job.assert_best(4, job.seen)
    assert job.losses() == {4: 1, 8: 2, 12: 3}
    slow.set_disk(is_stalled=False)
    job.ema.close()
    slow.kill_and_restart()
    assert job.losses() == {4: 1, 8: 2, 12: 3}
    job.assert_best(4, job.seen)


def test_a_new_best_does_not_wait_for_a_checkpoint_that_nobody_has_asked_for(slow):
    job = Job(slow)
    job.validate(2, wait=True)
    slow.set_disk(is_stalled=True)
    (manifest,) = slow.directory.glob("state/checkpoints/net/0*/manifest.json")
    text = manifest.read_text()
    manifest.write_text("{}")  # It cannot take the worse score, which therefore needs a checkpoint.
    job.validate(3)
    wait_until(lambda: len(list(manifest.parent.parent.glob("*/*.safetensors*"))) > 1)
    manifest.write_text(text)
    job.validate(1)
    job.train()
    job.assert_best(12, job.seen)
    assert job.client.status()["counters"]["checkpoints_failed"] == 0
    slow.set_disk(is_stalled=False)
    job.ema.close()
    slow.kill_and_restart()
    assert job.losses() == {4: 2, 8: 3, 12: 1}


def test_a_blocking_score_also_writes_those_that_were_handed_over(slow):
    job = Job(slow)
    job.validate(1)
    job.validate(2, wait=True)
    job.die_with(slow)
    assert job.losses() == {4: 1, 8: 2}
    job.assert_best(4, job.seen)


def test_a_number_named_wait_is_a_metric(slow):
    job = Job(slow)
    job.train()
    job.ema.score(wait=0, lower=True)
    job.ema.score({"wait": 0.5}, lower=True, wait=False)
    assert [row["value"] for row in job.client.scores("net")["wait"]["scores"]] == [0.5]
    job.ema.close()


def test_no_snapshot_is_skipped_for_a_version_that_is_written_in_the_background(tmp_path):
    slow = SlowDaemon(tmp_path, "[checkpoint]\ncheckpoint-bandwidth=40M\n")
    with contextlib.closing(Job(slow, profiles={"kept": "constant:decay=0.9,snapshot=6"}).ema) as ema:
        model, client = ema._engine.session.source.module, emad.Client(slow.url)
        for step in range(1, 10):
            ema.update(model)
            ema.flush()
            if step == 4:
                ema.score(loss=1, wait=False)
        wait_until(lambda: not client.show("net")["snapshot_pending"])
    assert [path.stem.lstrip("0") for path in tmp_path.glob("state/snapshots/**/*.safetensors")] == ["6"]
    slow.kill()


@pytest.mark.parametrize("kind", ["ModelEMA", "AveragedModel", "EMAModel"])
@pytest.mark.parametrize("before, loss", [([], 1), ([2], 1), ([2], 3)], ids=["first", "best", "no best"])
def test_the_checkpoint_of_a_validation_restores_it_after_a_kill(slow, kind, before, loss):
    job = Job(slow, kind=kind)
    for earlier in before:
        job.validate(earlier, wait=True)
    slow.set_disk(is_stalled=True)
    checkpoint, losses = job.validate(loss), job.losses()
    wait_until((slow.directory / "state/checkpoints/net@4").exists)
    job.die_with(slow)
    resumed = Job(slow, kind=kind, checkpoint=checkpoint)
    resumed.train()
    resumed.ema.close()
    slow.kill_and_restart()
    assert resumed.losses() == losses
    resumed.assert_best(min(losses, key=losses.get), job.seen)


def test_a_best_score_whose_version_is_lost_is_dropped_with_one_warning(slow):
    job = Job(slow)
    job.validate(3, wait=True)
    slow.set_disk(is_stalled=True)
    for loss in 1, 4, 2:
        checkpoint = job.validate(loss)
    unfinished = slow.directory / "state/checkpoints/net@8"
    wait_until(lambda: any(file.stat().st_size for file in unfinished.glob("*/*")))
    job.die_with(slow)
    resumed = Job(slow, checkpoint=checkpoint)
    with pytest.warns(emad.MetricWarning, match="step 8") as warned:
        resumed.train()
    assert len(warned) == 1 and resumed.losses() == {4: 3, 12: 4, 16: 2}
    resumed.assert_best(16, job.seen)
    resumed.ema.close()
    wait_until(lambda: not unfinished.exists())
    slow.logged("scored version of step 8")


def resumed_without_header(daemon, checkpoint):
    """Passes the state through torch.distributed.checkpoint, which drops its attribute `_metadata`."""
    dcp = pytest.importorskip("torch.distributed.checkpoint")
    job, directory = Job(daemon), daemon.directory / "distributed"
    job.step, weights, state = torch.load(io.BytesIO(checkpoint), weights_only=False)
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", "torch.distributed is")
        dcp.save({"model": weights, "ema": state}, checkpoint_id=directory)
        dcp.load({"model": job.model, "ema": job.ema}, checkpoint_id=directory)
    return job


def test_a_state_without_a_header_says_that_a_first_write_is_lost(slow, caplog):
    job = Job(slow)
    slow.set_disk(is_stalled=True)
    checkpoint = job.validate(1)
    job.die_with(slow)
    resumed = resumed_without_header(slow, checkpoint)
    resumed.train()
    assert sum("any earlier scores" in line for line in caplog.messages) == 1
    assert resumed.losses() == {}
    resumed.ema.close()


@pytest.mark.parametrize("is_written", [False, True])
def test_a_state_without_a_header_says_which_scores_may_be_lost(slow, caplog, is_written):
    job = Job(slow)
    job.validate(2, wait=True)
    slow.set_disk(is_stalled=not is_written)
    checkpoint = job.validate(1, wait=is_written)
    job.die_with(slow)
    resumed = resumed_without_header(slow, checkpoint)
    resumed.train()
    assert sum("ends at step 4, so later scores may be lost" in line for line in caplog.messages) == (not is_written)
    assert resumed.losses() == ({4: 2, 8: 1} if is_written else {4: 2})
    resumed.assert_best(8 if is_written else 4, job.seen)
    resumed.ema.close()


@pytest.mark.parametrize("every", [3, "auto"])
def test_a_gap_that_every_explains_is_not_called_a_loss(slow, caplog, every):
    job = Job(slow, every=3)
    job.train(8)
    values = {name: tensor.clone() for name, tensor in job.ema.ema.state_dict().items()}
    job.ema.close()
    resumed = Job(slow, every=every)
    resumed.model.load_state_dict(job.model.state_dict())
    resumed.ema.ema.load_state_dict(values)
    resumed.ema.updates = resumed.step = 8
    resumed.train()
    resumed.ema.close()
    assert "Resuming" in caplog.text and "may be lost" not in caplog.text


@pytest.mark.long
@pytest.mark.filterwarnings("ignore:.*is not on disk any more")
@pytest.mark.parametrize("resume", [None, "never"])
def test_scores_that_a_full_table_has_dropped_are_not_called_lost(slow, resume):
    model, client, states = torch.nn.Linear(2, 2), emad.Client(slow.url), {}

    def listed(last):
        table = client.scores("net")
        return {(name, row["step"]) for name in table for row in table[name]["scores"] if row["step"] <= last}

    with emad.torch.ModelEMA(model, name="net", url=slow.url) as ema:
        for step in range(1, 61):
            ema.update(model)
            ema.score({f"loss{k}": 1 / step for k in range(32)}, wait=False)
            states[step] = ema.state_dict()
    for step in range(40, 20, -3):
        before = listed(step - 1)
        if resume:  # It replaces a run at once if that is only on disk.
            assert slow.stop() == 0
            slow.start()
        with emad.torch.ModelEMA(model, name="net", url=slow.url, resume=resume) as ema:
            ema.load_state_dict(states[step])
            ema.update(model)
        assert len(before) < 32 * (step - 1) and listed(step - 1) == before


def test_a_version_that_no_checkpoint_lists_yet_is_found_again(slow):
    job, stored = Job(slow), slow.directory / "state/checkpoints/net"
    job.validate(3, wait=True)
    shutil.copytree(stored, slow.directory / "before")
    slow.set_disk(is_stalled=True)
    job.validate(1)
    checkpoint = job.validate(2)
    slow.set_disk(is_stalled=False)
    wait_until(lambda: job.client.show("net")["checkpoint"]["step"] > 4)
    job.die_with(slow)
    shutil.rmtree(stored)
    shutil.copytree(slow.directory / "before", stored)
    slow.kill_and_restart()
    resumed = Job(slow, checkpoint=checkpoint)
    resumed.train()
    assert resumed.losses() == {4: 3, 8: 1, 12: 2}
    resumed.assert_best(8, job.seen)
    resumed.ema.close()


@pytest.mark.parametrize("options", [{"name": "other"}, {}], ids=["another name", "removed"])
def test_a_new_run_inherits_no_scores(slow, options):
    job = Job(slow)
    job.validate(2, wait=True)
    slow.set_disk(is_stalled=True)
    checkpoint = job.validate(1)
    job.die_with(slow)
    if not options:
        job.client.remove("net")
    new = Job(slow, checkpoint=checkpoint, **options)
    new.train()
    assert new.losses() == {}
    new.ema.close()


@pytest.mark.parametrize("removed", ["net", "*"], ids=["only its checkpoint is lost", "all is deleted"])
def test_a_first_validation_is_restored_only_if_the_disk_has_its_version(slow, removed):
    job = Job(slow)
    slow.set_disk(is_stalled=True)
    checkpoint = job.validate(1)
    slow.set_disk(is_stalled=False)
    job.ema.close()
    slow.kill()
    for directory in slow.directory.glob(f"state/checkpoints/{removed}"):
        shutil.rmtree(directory)
    slow.start()
    resumed = Job(slow, checkpoint=checkpoint)
    resumed.train()
    resumed.ema.close()
    assert resumed.losses() == ({4: 1} if removed == "net" else {})
    if removed == "net":
        resumed.assert_best(4, job.seen)


def test_a_job_that_only_loads_the_checkpoint_changes_nothing(slow):
    job = Job(slow)
    job.validate(2, wait=True)
    slow.set_disk(is_stalled=True)
    checkpoint = job.validate(1)
    job.die_with(slow)
    Job(slow, checkpoint=checkpoint).ema.close()
    assert job.losses() == {4: 2}


@pytest.mark.filterwarnings("ignore::RuntimeWarning")
def test_a_trainer_that_outlives_the_daemon_is_warned_once(slow):
    job = Job(slow)
    job.validate(2, wait=True)
    slow.set_disk(is_stalled=True)
    job.validate(1)
    slow.kill_and_restart()
    with pytest.warns(emad.MetricWarning) as warned:
        job.validate(3)
    job.ema.close()
    assert ["step 8" in str(one.message) for one in warned if one.category is emad.MetricWarning] == [True]
    job.assert_best(4, job.seen)


@pytest.mark.filterwarnings("ignore::RuntimeWarning")
def test_a_daemon_whose_memory_survives_writes_the_version_itself(tmp_path):
    (tmp_path / "segments").mkdir(mode=0o700)
    slow = SlowDaemon(tmp_path, f"[daemon]\nsegments-dir={tmp_path}/segments\n")
    job = Job(slow)
    slow.set_disk(is_stalled=True)
    job.validate(1)
    job.train()
    slow.kill_and_restart()
    job.train()
    job.ema.close()
    slow.kill()
    shutil.rmtree(tmp_path / "segments")
    slow.settings = ""
    slow.kill_and_restart()
    job.assert_best(4, job.seen)
    slow.kill()


def test_a_daemon_that_is_stopped_finishes_the_writes(slow):
    job = Job(slow)
    slow.set_disk(is_stalled=True)
    job.validate(1)
    job.train()
    assert slow.stop() == 0
    job.die_with(slow)
    job.assert_best(4, job.seen)
    assert job.client.show("net")["step"] == 8
