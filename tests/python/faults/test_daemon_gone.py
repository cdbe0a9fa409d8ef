"""A daemon that is gone costs a job neither its checkpoint nor a validation, as long as any EMA is within reach."""

import copy
import shutil

import emad
import pytest
import torch
from conftest import WAIT_SECONDS
from ema_classes import KINDS, Training, plain
from ranks import need_gloo, run_ranks

pytestmark = pytest.mark.filterwarnings("ignore::emad.DaemonWarning", "ignore::emad.ResumeWarning")


@pytest.fixture
def client(own_daemon):
    with emad.Client(own_daemon.url, timeout=WAIT_SECONDS) as opened:
        yield opened


def of_ema(state):
    return {key: plain(value) for key, value in state.items() if not key.startswith("online_model.")}


def resumed(kind, first, state, load, **options):
    job = Training(kind, seed=1, **options)
    job.model.load_state_dict(first.model.state_dict())
    job.optimizer.load_state_dict(copy.deepcopy(first.optimizer.state_dict()))
    load(job.ema, state) if load else job.ema.load_state_dict(state)
    job.steps = first.steps
    return job


@pytest.mark.parametrize("newest", ["checkpoint", "module"])
@pytest.mark.parametrize("kind", KINDS)
def test_a_state_and_a_validation_get_the_newest_ema_within_reach(own_daemon, client, name, kind, newest):
    job, twin = Training(kind, name=name, client=client).train(2), Training(kind, client=client).train(4)
    wanted, shown = of_ema(twin.saved()), twin.shown()
    twin.ema.close()
    job.ema.flush()
    client.checkpoint(name)
    _held = job.kind.shown(job.ema) if newest == "module" else job.shown()
    job.train(2).ema.flush()
    if newest == "checkpoint":
        client.checkpoint(name)
        job.train(2).ema.flush()
    own_daemon.kill()
    with pytest.warns(emad.DaemonWarning, match="state_dict has the EMA of step 4"):
        assert of_ema(job.saved()) == wanted
    assert job.shown() == shown
    if hasattr(job.ema, "average_parameters"):
        with job.ema.average_parameters(*[] if kind in ("EMA", "ExponentialMovingAverage") else [job.model]):
            assert plain(list(job.model.parameters())) == shown
    job.ema.close()


def load_as_yolo(ema, state):
    ema.ema.load_state_dict(state["ema"])
    ema.updates = state["updates"]


def load_and_validate(ema, state):
    ema.ema.load_state_dict(state["ema"])
    assert torch.isfinite(ema.ema(torch.ones(2, 3))).all()
    ema.updates = state["updates"]


def load_as_timm(ema, state):
    ema.module.load_state_dict({key[len("module.") :]: one for key, one in state.items() if key.startswith("module.")})


LOADS = [("ModelEMA", load_as_yolo), ("ModelEMA", load_and_validate), ("ModelEmaV3", load_as_timm)]


@pytest.mark.parametrize(("kind", "load"), [*((kind, None) for kind in KINDS), *LOADS])
def test_without_any_ema_the_state_is_nan_and_resumes_by_name(own_daemon, client, name, kind, load):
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
    with (second := resumed(kind, job, state, load, name=name, **options)).ema:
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


RANKS = """
import os, signal, sys, warnings
import emad.torch, torch, torch.distributed as dist, torch.distributed.checkpoint as dcp

warnings.simplefilter("ignore", emad.EmadWarning)
layout, reach, pid, directory = sys.argv[1:]
dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.Linear(4, 3)
if layout == "replicas":
    model = torch.nn.parallel.DistributedDataParallel(model)
else:
    torch.distributed.fsdp.fully_shard(model)
optimizer = torch.optim.Adam(model.parameters(), 0.1)
ema = emad.torch.ModelEMA(model, schedule="constant:decay=0.5", optimizer=optimizer, name="net", timeout=2)


def local(values):
    return [getattr(one, "to_local", one.detach)().clone() for one in values]


def train(count):
    for _ in range(count):
        model(torch.ones(2, 4)).sum().backward()
        optimizer.step()
        ema.update(model)


if pid == "resume":
    state = {"model": model.state_dict(), "ema": ema.state_dict()}
    dcp.load(state, checkpoint_id=directory)
    model.load_state_dict(state["model"])
    ema.load_state_dict(state["ema"])
    train(1)
    print("updates", ema.updates, all(one.isfinite().all() for one in local(ema.state_dict()["ema"].values())))
else:
    train(4)
    wanted = local(ema.state_dict()["ema"].values())
    if reach == "checkpoint" and dist.get_rank() == 0:
        emad.Client().checkpoint("net")
    train(2)
    ema.flush()
    dist.barrier()
    if dist.get_rank() == 0:
        os.kill(int(pid), signal.SIGKILL)
    dist.barrier()
    train(1)
    state = ema.state_dict()
    if reach == "checkpoint":
        assert state["updates"] == 4 and all(map(torch.equal, local(state["ema"].values()), wanted)), state
        with ema.average_parameters(model):
            assert all(map(torch.equal, local(model.parameters()), wanted))
    else:
        assert all(one.isnan().all() for one in local(state["ema"].values())), state
    dcp.save({"model": model.state_dict(), "ema": state}, checkpoint_id=directory)
ema.close()
dist.barrier()
"""


@need_gloo
@pytest.mark.long
@pytest.mark.parametrize(("reach", "updates"), [("checkpoint", 5), ("nothing", 1)])
@pytest.mark.parametrize("layout", ["replicas", "shards"])
def test_all_ranks_save_the_same_step_and_resume(own_daemon, tmp_path, layout, reach, updates):
    job = ["-c", "import torch.distributed.fsdp" + RANKS, layout, reach]
    run_ranks(own_daemon, [*job, str(own_daemon.process.pid), str(tmp_path / "saved")])
    own_daemon.kill()
    own_daemon.start()
    for said in run_ranks(own_daemon, [*job, "resume", str(tmp_path / "saved")]):
        assert f"updates {updates} True" in said
