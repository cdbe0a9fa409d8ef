"""A closed EMA can be read as one in the process can."""

import warnings

import emad
import pytest
import torch
from ema_classes import KINDS, Training, plain
from emad._files.torch_files import map_safetensors
from ranks import need_gloo, run_ranks

pytestmark = pytest.mark.filterwarnings("error::emad.EmadWarning")


def swapped(training):
    ema = training.ema
    takes_model = not isinstance(ema, (emad.torch.EMA, emad.torch.ExponentialMovingAverage, emad.torch.EMAModel))
    with ema.average_parameters(training.model) if takes_model else ema.average_parameters():
        return plain(list(training.model.parameters()))


def copied(training):
    ema, model = training.ema, training.model
    if isinstance(ema, emad.torch.EMA):
        ema.copy_params_from_ema_to_model()
    else:
        ema.copy_to(model.parameters() if hasattr(ema, "restore") else model)
    return plain(list(model.parameters()))


def reads(training, path):
    """What each way of reading gives. The last one overwrites the model."""
    training.ema.flush()
    step = training.ema.save(path).step
    found = [step, plain(map_safetensors(path)[0]), plain(training.saved())]
    if not isinstance(training.ema, emad.torch.EMAModel):
        found.append(swapped(training))
    return [*found, training.shown(), copied(training)]


@pytest.mark.parametrize("is_named", [False, True])
@pytest.mark.parametrize("kind", KINDS)
def test_each_read_gives_what_it_gives_of_an_open_ema(daemon, name, tmp_path, kind, is_named):
    closed = Training(kind, url=daemon.url, name=name if is_named else None).train(5)
    closed.ema.close()
    with pytest.raises(emad.ClosedError):
        closed.update()
    twin = Training(kind, url=daemon.url).train(5)
    assert reads(closed, tmp_path / "closed.safetensors") == reads(twin, tmp_path / "open.safetensors")
    twin.ema.close()
    closed.ema.close()


def resumed(training, client):
    later = Training("ModelEMA", client=client, name=training.ema.name)
    later.model.load_state_dict(training.model.state_dict())
    later.ema.load_state_dict(training.saved())
    later.train(3).ema.close()


def replaced(training, client):
    Training("ModelEMA", seed=1, client=client, name=training.ema.name, resume="never").train(5).ema.close()


@pytest.mark.parametrize("change", [resumed, replaced])
def test_it_keeps_its_version_when_another_job_takes_the_name(client, name, tmp_path, change):
    closed, twin = (Training("ModelEMA", client=client, name=one).train(5) for one in (name, f"{name}/twin"))
    closed.ema.close()
    client.checkpoint(name)
    change(closed, client)
    assert reads(closed, tmp_path / "closed.safetensors") == reads(twin, tmp_path / "open.safetensors")
    twin.ema.close()


@pytest.mark.filterwarnings("ignore::emad.ResumeWarning")
def test_another_jobs_edit_of_its_step_is_not_taken_for_it(client, name, tmp_path):
    closed = Training("ModelEMA", client=client, name=name).train(5)
    state = closed.saved()
    closed.ema.close()
    with Training("ModelEMA", client=client, name=name).ema as later:
        later.load_state_dict(state)
        later.flush()
        with pytest.warns(emad.DaemonWarning):  # nothing says whether the loaded state is this EMA's
            assert plain(closed.saved()["ema"]) == plain(state["ema"])
        later.ema[0].weight.detach().fill_(3)
        later.save(tmp_path / "edited.safetensors")
    with pytest.raises(emad.NoVersionError):
        closed.saved()


@pytest.mark.parametrize("is_retrained", [False, True])
def test_a_version_that_is_gone_is_an_error(client, name, tmp_path, is_retrained):
    closed = Training("ModelEMA", client=client, name=name).train(5)
    closed.ema.close()
    client.remove(name)
    if is_retrained:
        replaced(closed, client)
    for read in (Training.saved, Training.shown, swapped, copied, lambda one: one.ema.save(tmp_path / "ema.pt")):
        with pytest.raises(emad.NoVersionError):
            read(closed)


def test_it_outlives_its_client_and_a_restart_of_the_daemon(own_daemon):
    with emad.Client(own_daemon.url) as client:
        closed = Training("ModelEMA", client=client, name="net").train(5)
        wanted = plain(closed.saved())
    assert own_daemon.stop() == 0
    own_daemon.start()
    assert plain(closed.saved()) == wanted


def test_after_refused_updates_it_has_the_last_good_version(client, name):
    closed = Training("ModelEMA", client=client, name=name).train(5)
    wanted = plain(closed.saved())["ema"]
    closed.model[0].weight.data.fill_(float("nan"))
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", emad.DaemonWarning)  # whether it comes depends on how soon the daemon answers
        closed.train(3).ema.close()
    assert plain(closed.saved())["ema"] == wanted


@pytest.mark.parametrize("has_run", [False, True])
def test_without_an_update_it_has_the_first_weights_or_the_loaded_state(client, name, has_run):
    other = Training("ModelEMA", seed=1, client=client, name=name if has_run else f"{name}/other").train(3)
    state = other.saved()
    other.ema.close()
    fresh = Training("ModelEMA", client=client, name=name)
    fresh.ema.close()
    assert fresh.shown() == plain(list(fresh.model.parameters()))
    loaded = Training("ModelEMA", client=client, name=name)
    loaded.ema.load_state_dict(state)
    loaded.ema.close()
    assert plain(loaded.saved()) == plain(state)


def test_what_is_written_into_its_module_is_in_its_state(client, name):
    closed = Training("ModelEMA", client=client, name=name).train(5)
    closed.ema.close()
    with torch.no_grad():
        closed.ema.ema[0].weight.fill_(3)
    assert (closed.saved()["ema"]["0.weight"] == 3).all()


@pytest.mark.parametrize("kind", KINDS)
def test_it_loads_a_state_and_leaves_the_run_alone(client, name, tmp_path, kind):
    closed, twin = (Training(kind, client=client, name=one).train(2) for one in (name, f"{name}/twin"))
    best = closed.saved()
    closed.train(3).ema.close()
    closed.ema.load_state_dict(best)
    closed.model.load_state_dict(twin.model.state_dict())
    with pytest.raises(emad.ClosedError):
        closed.update()
    assert reads(closed, tmp_path / "closed.safetensors") == reads(twin, tmp_path / "open.safetensors")
    assert client.show(name)["step"] == 5
    twin.ema.close()


def test_its_count_and_its_attributes_can_be_set(client, name):
    closed = Training("ModelEMA", client=client, name=name).train(5)
    wanted = plain(closed.saved())
    closed.ema.close()
    closed.model.names, closed.ema.updates = ["cat"], 20
    closed.ema.update_attr(closed.model)
    assert closed.ema.ema.names == ["cat"] and plain(closed.saved()) == {**wanted, "updates": 20}


@pytest.mark.parametrize("kind", KINDS)
def test_a_module_that_was_read_before_needs_no_daemon(client, name, kind):
    closed = Training(kind, client=client, name=name).train(5)
    wanted = closed.shown()
    closed.ema.close()
    client.remove(name)
    assert closed.shown() == wanted


def test_it_warns_if_the_daemon_has_died_with_its_last_updates(own_daemon):
    with emad.Client(own_daemon.url) as client:
        closed = Training("ModelEMA", client=client, name="net").train(4)
        wanted = plain(closed.saved())["ema"]
        client.checkpoint("net")
        closed.train(4).ema.flush()
        own_daemon.kill()
    own_daemon.start()
    with pytest.warns(emad.DaemonWarning):
        assert plain(closed.saved())["ema"] == wanted


ON_RANKS = """
import sys, warnings
import emad.torch, torch, torch.distributed as dist
from torch.distributed.fsdp import fully_shard

warnings.simplefilter("error", emad.EmadWarning)
dist.init_process_group("gloo")
for wrap in (torch.nn.parallel.DistributedDataParallel, fully_shard):
    torch.manual_seed(0)
    model = wrap(torch.nn.Linear(4, 4))
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    name = f"{sys.argv[1]}/{wrap.__name__}"
    with emad.torch.ModelEMA(model, schedule="constant:decay=0", optimizer=optimizer, name=name) as ema:
        for _ in range(5):
            model(torch.randn(2, 4)).sum().backward()
            optimizer.step()
            ema.update(model)
    wanted = [one.detach().clone() for one in model.parameters()]
    optimizer.step()
    with ema.average_parameters(model):
        assert all(map(torch.equal, model.parameters(), wanted))
    assert ema.state_dict()["updates"] == ema.save(f"{sys.argv[2]}/{dist.get_rank()}.safetensors").step == 5
    ema.load_state_dict({**ema.state_dict(), "updates": 9})
    with ema.average_parameters(model):
        assert ema.updates == 9 and all(map(torch.equal, model.parameters(), wanted))
    dist.barrier()
"""


@pytest.mark.long
@need_gloo
def test_each_rank_reads_it(daemon, name, tmp_path):
    run_ranks(daemon, ["-c", ON_RANKS, name, tmp_path])
