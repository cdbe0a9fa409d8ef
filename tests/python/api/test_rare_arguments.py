"""Arguments of the Python package that few scripts pass have the effect that the reference gives them."""

import json
import signal

import emad.migrate
import emad.torch
import numpy as np
import pytest
import torch
from conftest import BUILD, WAIT_SECONDS
from test_hugging_face import Folder

HALF = {"ema": "constant:decay=0.5"}


def weights(value, dtype="f4"):
    return {"w": np.full(3, value, dtype)}


def test_a_seed_has_its_calls_and_all_its_bits(client, name):
    with client.trainer(name, weights(0, "f2"), profiles=HALF, device=True, trained={"w": 3}) as trainer:
        trainer.seed("ema", weights(1 / 3), 3, 7, WAIT_SECONDS, calls=2.5, dtype=np.float32)
        with client.view(name) as view:
            assert (view.step, view.updates, float(view.image_metadata["emad.calls"])) == (7, 3, 2.5)
            assert view["w"].tolist() == weights(1 / 3)["w"].tolist()


def test_a_push_in_the_background_has_its_weight_and_the_latest_attributes(client, name):
    with client.trainer(name, weights(0), profiles=HALF) as trainer:
        trainer.set_attributes({"epoch": 2}, timeout=WAIT_SECONDS)
        trainer.push_begin(1, weights(1), weight=2)
        trainer.fence(timeout=WAIT_SECONDS)
        trainer.flush()
        with client.view(name) as view:
            assert (view["w"][0], view.attributes) == (1 - 0.5**2, {"epoch": 2})


def test_a_closed_view_still_tells_what_it_had(client, name):
    with client.trainer(name, weights(0), profiles="ema=swa") as trainer:
        trainer.push(1, weights(1), loss=torch.ones((), requires_grad=True), wait=True)
    with client.view(name, "ema") as counted, client.view(name) as listed:
        assert list(listed) == ["w"]
    assert (len(counted), len(listed), "w" in listed, "x" in listed) == (1, 1, True, False)


def test_a_tensor_of_another_shape_is_refused_although_it_fits_in_the_same_memory(client, name):
    tensors = {"w": np.ones((2, 3))}
    with client.trainer(name, tensors, profiles=HALF) as trainer:
        trainer.push(1, tensors, wait=True)
        tensors["w"].resize((3, 2), refcheck=False)
        for call in lambda: trainer.push(2, tensors), lambda: trainer.seed("ema", tensors, 1, 2):
            with pytest.raises(ValueError):
                call()


def test_a_checkout_finds_its_own_library(run_python):
    done = run_python("import emad; emad.Client().status(); print(open('/proc/self/maps').read())", EMAD_LIBRARY="")
    assert str(BUILD / "libemad.so") in done.stdout


def test_a_migration_takes_the_count_the_step_and_the_attributes_that_it_is_given(client, name, tmp_path):
    model = torch.nn.Linear(2, 2)
    emad.migrate.save(model.state_dict(), "averaged-model", tmp_path / "ema.pt", module=model, updates=3)
    loaded = emad.migrate.load(tmp_path / "ema.pt")
    assert emad.migrate.start(client, name, loaded, "ema=swa", step=12, attributes={"epoch": 2}) == 12
    with client.view(name) as view:
        assert (view.step, view.updates, view.attributes["epoch"]) == (12, 3, 2)
        assert view["weight"].tolist() == model.weight.tolist()


def test_a_rollback_before_a_change_takes_no_version_since(client, name):
    for steps, tensors in ((1, 2), weights), ((3,), lambda step: {**weights(step), "more": np.ones(1, "f4")}):
        with client.trainer(name, tensors(0), profiles=HALF, resume="adapt") as trainer:
            for step in steps:
                trainer.push(step, tensors(step), wait=True)
                client.checkpoint(name)
    with pytest.raises(emad.NoVersionError):  # Only a model on several nodes keeps the version before a change.
        client.rollback(name, 3, before_change=True)
    assert client.rollback(name, 3).step == 3
    for view in client.watch(name, "ema", part=True, until_step=3):
        assert (view.step, view["w"][0]) == (3, 2.125)


@pytest.mark.parametrize("ending", ["safetensors", "pt"])
def test_a_merge_names_its_profile_and_reports_progress(client, name, tmp_path, ending):
    files, reports, out = [tmp_path / f"{stem}.{ending}" for stem in "ba"], [], tmp_path / "out.safetensors"
    with client.trainer(name, weights(0), profiles=HALF) as trainer:
        for step, file in enumerate(files, 1):
            trainer.push(step, weights(step), wait=True)
            client.export(name, None, file)
    assert emad.merge(files[::-1], out, profile="mean", progress=lambda a, b: reports.append(a / b)).step == 2
    content = out.read_bytes()
    header = json.loads(content[8 : 8 + int.from_bytes(content[:8], "little")])
    assert (header["__metadata__"]["emad.profile"], reports[-1]) == ("mean", 1)
    assert np.frombuffer(content[-12:], "f4").tolist() == [(0.5 + 1.25) / 2] * 3


def test_publish_writes_what_emactl_writes_with_the_same_options(client, daemon, name, run, tmp_path):
    like, token = Folder(tmp_path / "like"), tmp_path / "token"
    token.write_text("t" * 32)
    token.chmod(0o600)
    options = {"every": 2, "until_step": 2, "whole_every": 3, "checksum": "adler32", "notify_timeout": 9}
    with client.trainer(name, like.state(), profiles=HALF) as trainer:
        trainer.push(2, like.state(), wait=True)
        with emad.publish(name, like.path, tmp_path / "a", token_file=token, url=[daemon.url], **options) as publisher:
            assert publisher.wait(WAIT_SECONDS)
        words = [f"--{key.replace('_', '-')}={value}" for key, value in options.items()]
        assert run("publish", name, "--like", like.path, "--to", tmp_path / "b", *words).returncode == 0
    ours, theirs = ({file.name: file.read_bytes() for file in tmp_path.glob(f"{to}/weight_v*/model*")} for to in "ab")
    assert ours == theirs != {}


def test_the_first_value_outside_a_range_is_refused(client, name, tmp_path):
    model, file = torch.nn.Linear(1, 1), tmp_path / "weights.safetensors"
    emad.migrate.save(model.state_dict(), "safetensors", file)
    wrong = [{"every": 0}, {"posthoc": 0}, {"device_buffer": -1}, {"policy": "other"}, {"weights": 1}]
    for call, *arguments, options in [
        *((emad.torch.ModelEMA, model, {"client": client, **options}) for options in wrong),
        (emad.torch.ModelEMA, model, {"client": client, "decay": torch.ones(2)}),
        (emad.torch.ModelEMA, model, {"client": client, "weights": {"weight": torch.ones(1)}}),
        (emad.torch.EMAModel, model.parameters(), {"client": client, "module": torch.nn.Linear(1, 1)}),
        (client.watch, name, {"every": 0}),
        (client.tune, name, float, {"std_range": (0, 0.1)}),
        (client.tune, name, float, {"trials": 2}),
        (client.view, name, {"run": "0" * 16, "step": 1}),
        (client.view, name, {"run": "0" * 16, "min_step": 1}),
        (client.rollback, name, {"run": "0" * 16, "dry_run": True}),
        (client.show, name, {"timeout": -0.5}),
        (emad.migrate.load, file, {"key": "model"}),
        (emad.migrate.load, {"state_dict": {"v": model.bias}, "ema_state_dict": {"steps": 1, "module.w": 1}}, {}),
        (emad.migrate.save, model.state_dict(), "torch-ema", file, {"updates": 1, "schedule": "torch-ema:cadence=2"}),
        (emad.migrate.save, {"w": torch.ones(1, dtype=torch.cdouble)}, "safetensors", file, {}),
        (emad.merge, [f"{file}\0"], None, {}),
        (emad.merge, [file], None, {"key": "model"}),
        (emad.merge, [file], None, {"weights": "1"}),
    ]:
        with pytest.raises((TypeError, ValueError)):
            call(*arguments, **options)


@pytest.mark.parametrize("options", [{"decay": torch.tensor([0.5])}, {"device_buffer": 0}, {"posthoc": 1}])
def test_the_last_value_inside_it_is_taken(client, name, options):
    model = torch.nn.Linear(1, 1)
    with emad.torch.ModelEMA(model, **{"decay": 0.5, "tau": 1e-9, "name": name, "client": client, **options}) as ema:
        wanted = model.bias.item() + 1
        model.bias.data += 2
        ema.update(model)
        assert ema.ema.bias.item() == pytest.approx(wanted)


CALLS = {
    "export": (None, "never written"), "remove": (), "keep_checkpoint": (1,), "history": (), "scores": (), "show": (),
    "rollback": (1,), "set_profiles": (HALF,), "remove_profile": ("ema",),
}  # fmt: skip


def test_the_timeout_of_a_call_takes_the_place_of_the_clients(own_daemon, tmp_path, monkeypatch):
    """With the client's own timeout these calls would wait for longer than a test may take."""
    monkeypatch.chdir(tmp_path)
    with emad.Client(own_daemon.url, 10 * WAIT_SECONDS) as client:
        client.status()
        own_daemon.signal(signal.SIGSTOP)
        for method, arguments in [("status", ()), *((key, ("net", *more)) for key, more in CALLS.items())]:
            with pytest.raises(emad.TimeoutError):
                getattr(client, method)(*arguments, timeout=0.01)
        own_daemon.signal(signal.SIGCONT)
