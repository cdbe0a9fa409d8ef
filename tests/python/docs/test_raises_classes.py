"""The calls of emad.torch and emad.migrate raise what their docstrings name under "Raises:"."""

import builtins
import inspect
import operator
import re
import types

import emad
import emad.migrate
import emad.torch
import pytest
import torch
from ema_classes import KINDS, Training

NAMES = types.SimpleNamespace(**{**vars(builtins), **vars(emad), "emad": emad})
UPDATES = {"AveragedModel": "update_parameters", "EMAModel": "step"}


def raises_as_documented(call):
    section = re.search(r"^Raises:\n((?: .*\n?)+)", inspect.getdoc(call), re.M)[1]
    names = ", ".join(re.findall(r"^    ([\w., ]+):", section, re.M)).split(", ")
    return pytest.raises(tuple(operator.attrgetter(name)(NAMES) for name in names))


def wider():
    return torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.Linear(4, 3))


@pytest.fixture(params=KINDS)
def training(request, client, name):
    made = Training(request.param, name=name, client=client).train(1)
    with made.ema:
        yield made


def test_a_state_that_does_not_fit_or_has_nan(client, training):
    other = Training(type(training.ema).__name__, layers=wider, client=client).train(1)
    spoiled = training.saved()
    tensors = spoiled.get("shadow_params") or spoiled.get("ema", spoiled).values()
    for tensor in tensors:
        if isinstance(tensor, torch.Tensor) and tensor.is_floating_point():
            tensor.fill_(float("nan"))
    with other.ema:
        for state in (other.saved(), spoiled):
            with raises_as_documented(training.ema.load_state_dict):
                training.ema.load_state_dict(state)


def test_a_model_that_has_changed(training):
    training.ema.fence()
    training.model[0].weight.data = torch.zeros(5, 5)
    with raises_as_documented(getattr(training.ema, UPDATES.get(type(training.ema).__name__, "update"))):
        training.update()


@pytest.mark.parametrize("suffix", ["safetensors", "pt"])
def test_a_file_that_cannot_be_written(training, tmp_path, suffix):
    with raises_as_documented(training.ema.save):
        training.ema.save(tmp_path / "missing" / f"ema.{suffix}")


def test_a_closed_ema_whose_run_is_removed(client, training):
    training.ema.close()
    client.remove(training.ema.name)
    for method in filter(None, (getattr(training.ema, name, None) for name in ("state_dict", "restore", "copy_to"))):
        if "Raises:" in inspect.getdoc(method):
            takes = [name for name in inspect.signature(method).parameters if name in ("model", "parameters")]
            with raises_as_documented(method):
                method(*(training.model if name == "model" else training.model.parameters() for name in takes))


@pytest.mark.parametrize("kind", KINDS)
def test_a_refused_registration(client, name, kind):
    with raises_as_documented(getattr(emad.torch, kind)):
        Training(kind, name=name, client=client, resume="must")


def test_arguments_that_are_invalid(client, tmp_path):
    torch.save({"epoch": 1}, tmp_path / "no-ema.pt")
    (tmp_path / "text.pt").write_text("no checkpoint")
    calls = [(emad.migrate.load, tmp_path / file) for file in ("no-ema.pt", "text.pt", "missing.pt")]
    calls += [
        (emad.torch.ema, 2),
        (emad.torch.EMA, [1]),
        (emad.torch.EMAModel(wider().parameters()).save_pretrained, tmp_path),
    ]
    for call, argument in calls:
        with raises_as_documented(call):
            call(argument)
