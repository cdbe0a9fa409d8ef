"""A distributed checkpoint has all profiles, also of the classes whose state dict can have no further key."""

import copy
import io

import emad.migrate
import emad.torch
import pytest
import torch
from ema_classes import KINDS, Training, plain

dcp = pytest.importorskip("torch.distributed.checkpoint")
pytestmark = [
    pytest.mark.filterwarnings("ignore:.*torch.distributed is", "error::emad.EmadWarning"),
]
OPTIONS = {"profiles": {"slow": "swa"}, "posthoc": 4}
MODULES = ["AveragedModel", "ModelEmaV3", "EMA"]


def state_of(job, has_parent=False):
    ema = torch.nn.ModuleList([job.ema]) if has_parent else job.ema
    return {"model": job.model.state_dict(), "ema": ema.state_dict()}


def profiles_of(client, job):
    job.ema.flush()
    found = {}
    for row in client.show(job.ema.name)["profiles"]:
        with client.view(job.ema.name, row["name"], part=True) as view:
            found[row["name"]] = view.updates, plain(dict(view.state_dict()))
    return found


def resumed(kind, first, path, has_parent=False, **options):
    job = Training(kind, seed=1, **OPTIONS, **options)
    dcp.load(state := state_of(job, has_parent), checkpoint_id=path)
    job.model.load_state_dict(state["model"])
    job.optimizer.load_state_dict(copy.deepcopy(first.optimizer.state_dict()))
    (torch.nn.ModuleList([job.ema]) if has_parent else job.ema).load_state_dict(state["ema"])
    job.steps = first.steps
    return job


@pytest.mark.parametrize(
    ("kind", "way"),
    [(kind, "save") for kind in KINDS] + [(kind, way) for kind in MODULES for way in ("async", "parent")],
)
def test_a_job_without_its_stored_run_resumes_every_profile(client, name, tmp_path, kind, way):
    first = Training(kind, name=name, client=client, **OPTIONS).train(6)
    if way == "async":
        dcp.async_save(state_of(first), checkpoint_id=tmp_path).result()
    else:
        dcp.save(state_of(first, way == "parent"), checkpoint_id=tmp_path)
    second = resumed(kind, first, tmp_path, way == "parent", name=f"{name}/elsewhere", client=client)
    with first.ema, second.ema:
        assert profiles_of(client, second.train(3)) == profiles_of(client, first.train(3))


@pytest.mark.parametrize("kind", MODULES)
def test_a_checkpoint_of_plain_tensors_loads_as_in_release_0_8(client, name, tmp_path, kind):
    with (first := Training(kind, name=name, client=client, **OPTIONS).train(6)).ema:
        state, wanted = state_of(first), profiles_of(client, first)
        dcp.save({**state, "ema": {key: one.clone() for key, one in state["ema"].items()}}, checkpoint_id=tmp_path)
    with (second := resumed(kind, first, tmp_path, name=name, client=client)).ema:
        assert profiles_of(client, second) == wanted


@pytest.mark.parametrize("kind", MODULES)
def test_other_readers_get_the_plain_tensors(client, tmp_path, kind):
    with (job := Training(kind, client=client, **OPTIONS).train(6)).ema:
        state = job.ema.state_dict()
        torch.save(state, file := io.BytesIO())
        loaded = torch.load(io.BytesIO(file.getvalue()), weights_only=True)
        assert {type(one) for one in loaded.values()} == {torch.Tensor} and plain(loaded) == plain(state)
        dcp.save(state, checkpoint_id=tmp_path / "distributed")
        torch.save(state, tmp_path / "file.pt")
        for source in ("distributed", "file.pt"):
            emad.merge([tmp_path / source], tmp_path / f"{source}.safetensors")
        one, other = (emad.migrate.load(tmp_path / f"{source}.safetensors") for source in ("distributed", "file.pt"))
        assert plain(dict(one.tensors)) == plain(dict(other.tensors))
