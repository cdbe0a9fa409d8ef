"""A daemon that is gone costs a job neither its checkpoint nor a validation, as long as any EMA is within reach."""

import copy
import shutil

import emad
import pytest
import torch
from conftest import WAIT_SECONDS
from ema_classes import KINDS, Training, plain

pytestmark = pytest.mark.filterwarnings("ignore::emad.DaemonWarning", "ignore::emad.ResumeWarning")


@pytest.fixture
def client(own_daemon):
    with emad.Client(own_daemon.url, timeout=WAIT_SECONDS) as opened:
        yield opened


def of_ema(state):
    return {key: plain(value) for key, value in state.items() if not key.startswith("online_model.")}


def resumed(kind, first, state, **options):
    job = Training(kind, seed=1, **options)
    job.model.load_state_dict(first.model.state_dict())
    job.optimizer.load_state_dict(copy.deepcopy(first.optimizer.state_dict()))
    job.ema.load_state_dict(state)
    job.steps = first.steps
    return job


@pytest.mark.parametrize("newest", ["checkpoint", "module"])
@pytest.mark.parametrize("kind", KINDS)
def test_a_state_and_a_validation_get_the_newest_ema_within_reach(own_daemon, client, name, kind, newest):
    job, twin = Training(kind, name=name, client=client).train(2), Training(kind, client=client).train(4)
    wanted, shown = of_ema(twin.saved()), twin.shown()
    twin.ema.close()
    for is_checkpoint in (newest != "checkpoint", newest == "checkpoint"):
        job.ema.flush()
        client.checkpoint(name) if is_checkpoint else job.shown()
        job.train(2).ema.flush()
    own_daemon.kill()
    with pytest.warns(emad.DaemonWarning, match="state_dict has the EMA of step 4"):
        assert of_ema(job.saved()) == wanted
    assert job.shown() == shown
    if hasattr(job.ema, "average_parameters"):
        with job.ema.average_parameters(*[] if kind in ("EMA", "ExponentialMovingAverage") else [job.model]):
            assert plain(list(job.model.parameters())) == shown
    job.ema.close()


@pytest.mark.parametrize("kind", KINDS)
def test_without_any_ema_the_state_is_nan_and_resumes_by_name(own_daemon, client, name, kind):
    options = {"client": client, "profiles": {"slow": "swa"}}
    with (whole := Training(kind, **options).train(7)).ema:
        wanted = whole.shown()
    job = Training(kind, name=name, **options).train(4)
    job.ema.flush()
    own_daemon.stop()
    checkpoints = own_daemon.directory / "state" / "checkpoints"
    checkpoints.rename(hidden := checkpoints.with_name("out-of-reach"))
    with pytest.warns(emad.DaemonWarning, match="NaN instead of the EMA"):
        state = job.saved()
    assert "nan" in str(plain(state))
    job.ema.close()
    hidden.rename(checkpoints)
    own_daemon.start()
    with (second := resumed(kind, job, state, name=name, **options)).ema:
        assert second.train(3).shown() == wanted


def test_the_checkpoint_of_an_earlier_run_is_not_taken(own_daemon, client, name, tmp_path):
    with Training("ModelEMA", seed=1, name=name, client=client).train(2).ema as earlier:
        earlier.flush()
        client.checkpoint(name)
    directory = client.history(name)["directory"]
    shutil.copytree(directory, tmp_path / "earlier")
    job = Training("ModelEMA", name=name, client=client).train(4)
    job.ema.flush()
    own_daemon.kill()
    # The new run's first checkpoint takes the place of the earlier run's, sooner or later. Here it has not yet.
    shutil.rmtree(directory, ignore_errors=True)
    shutil.copytree(tmp_path / "earlier", directory)
    assert all(one.isnan().all() for one in job.saved()["ema"].values() if one.is_floating_point())
    with pytest.raises(emad.AwayError), job.ema.average_parameters(job.model):
        pass
    assert torch.isfinite(job.model[0].weight).all()
    job.ema.close()
