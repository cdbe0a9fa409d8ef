"""What people give to the drop-ins and assign to them as they did to the originals: it works, or the refusal names what was meant."""

from __future__ import annotations

import copy
import math
import warnings
from pathlib import Path
from typing import Any

import emad
import pytest
import torch
from emad.torch import AveragedModel, ExponentialMovingAverage, ModelEMA, ModelEmaV3
from torch import nn

MODEL = nn.Linear(3, 3)
OPTIMIZER = torch.optim.SGD(MODEL.parameters(), 0.1)

REFUSED = {
    "ModelEMA('run', model)": (lambda: ModelEMA("run", MODEL), "decay is a Linear; .* the model as the first argument"),
    "ModelEMA(parameters)": (lambda: ModelEMA(MODEL.parameters()), "model is a generator; .* not model.parameters"),
    "ModelEMA(model, 'run')": (lambda: ModelEMA(MODEL, "run"), "decay is 'run'; expected a number.* name='run'"),
    "ModelEMA(model, Path)": (lambda: ModelEMA(MODEL, Path("a/run")), "decay is .* name='a/run'"),
    "ModelEMA(decya=)": (lambda: ModelEMA(MODEL, decya=0.9), "did you mean 'decay'"),
    "ModelEMA(beta=)": (lambda: ModelEMA(MODEL, beta=0.9), "did you mean 'decay'"),
    "ModelEMA(xyz=)": (lambda: ModelEMA(MODEL, xyz=0.9), "decay, updates, tau, .*posthoc"),
    "ModelEMA(profiles=decays)": (lambda: ModelEMA(MODEL, profiles={"slow": 0.999}), "constant:decay="),
    "ModelEMA(model, optimizer)": (lambda: ModelEMA(MODEL, OPTIMIZER), "decay is a SGD; .* optimizer="),
    "ModelEMA(model, 0.9, optimizer)": (lambda: ModelEMA(MODEL, 0.9, OPTIMIZER), "updates is a SGD; .* optimizer="),
    "ModelEMA(model, name=model)": (lambda: ModelEMA(MODEL, name=MODEL), "name is a Linear; expected a string"),
    "ModelEmaV3(model, 'run')": (lambda: ModelEmaV3(MODEL, "run"), "decay is 'run'.* name='run'"),
    "ModelEmaV3(model, 0.9, optimizer)": (
        lambda: ModelEmaV3(MODEL, 0.9, OPTIMIZER),
        "min_decay is a SGD; .* optimizer=",
    ),
    "AveragedModel(model, 0.999)": (
        lambda: AveragedModel(MODEL, 0.999),
        r"device is 0\.999; .*avg_fn=emad\.torch\.ema\(0\.999\)",
    ),
    "AveragedModel(model, 'run')": (lambda: AveragedModel(MODEL, "run"), "device is 'run'; .* name='run'"),
    "AveragedModel(model, model)": (lambda: AveragedModel(MODEL, MODEL), "device is a Linear"),
    "Exponential(model)": (
        lambda: ExponentialMovingAverage(MODEL, 0.9),
        r"parameters is a Linear; give model\.parameters\(\)",
    ),
    "Exponential('run')": (lambda: ExponentialMovingAverage("run", 0.9), "parameter 0 is a str; give model.parameters"),
    "Exponential(optimizer)": (lambda: ExponentialMovingAverage(OPTIMIZER, 0.9), "parameters is a SGD; .* optimizer="),
    "Exponential(weight)": (
        lambda: ExponentialMovingAverage(MODEL.weight, 0.9),
        "parameters is a Parameter; expected model",
    ),
    "Exponential(parameters, 'run')": (
        lambda: ExponentialMovingAverage(MODEL.parameters(), "run"),
        "decay is 'run'.* name='run'",
    ),
}


@pytest.mark.parametrize("typed", REFUSED)
def test_an_argument_in_another_one_s_place_is_named(typed: str) -> None:
    action, sentence = REFUSED[typed]
    with pytest.raises(TypeError, match=sentence):
        action()


def test_a_path_may_be_a_model_s_name(client: Any, name: str) -> None:
    with ModelEMA(MODEL, name=Path(name, "run"), client=client) as ema:  # type: ignore[arg-type]
        assert ema.name == f"{name}/run"


def test_a_third_argument_without_its_name_is_refused_unless_it_is_0(client: Any, name: str) -> None:
    with pytest.raises(TypeError, match=r"YOLOv5 and Ultralytics, write tau=7\. .*YOLOv7, write updates=7"):
        ModelEMA(MODEL, 0.9, 7, name=name, client=client)
    ModelEMA(MODEL, 0.9, 0, name=name, client=client).close()
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        ModelEMA(MODEL, 0.9, updates=7, tau=5, name=f"{name}/named", client=client).close()


def test_decay_can_be_read_as_a_number_and_called_as_a_function(client: Any, name: str) -> None:
    with ModelEMA(MODEL, 0.9, tau=10, name=name, client=client) as ema:
        assert ema.decay == 0.9 and ema.decay(5) == 0.9 * (1 - math.exp(-5 / 10))
    with (
        ModelEMA(MODEL, schedule="swa", name=f"{name}/swa", client=client) as ema,
        pytest.raises(AttributeError, match="swa"),
    ):
        ema.decay(5)
    with ModelEMA(MODEL, schedule="constant:decay=0.5", name=f"{name}/constant", client=client) as ema:
        assert ema.decay == 0.5
        with pytest.raises(TypeError, match="emactl explain constant"):
            ema.decay(5)


@pytest.mark.parametrize("kind", [ModelEMA, AveragedModel])
def test_another_module_may_be_put_in_the_place_of_the_averaged_one(client: Any, name: str, kind: Any) -> None:
    model, shown, half = nn.Linear(3, 3), "ema" if kind is ModelEMA else "module", "constant:decay=0.5"
    with kind(model, name=name, client=client, **({"schedule": half} if kind is ModelEMA else {"avg_fn": half})) as ema:
        other = copy.deepcopy(getattr(ema, shown))
        with torch.no_grad():
            other.bias.fill_(8)
            model.bias.fill_(4)
        setattr(ema, shown, other)
        (ema.update if kind is ModelEMA else ema.update_parameters)(model)
        assert getattr(ema, shown) is other and other.bias.tolist() == [6] * 3
        with pytest.raises(emad.ManifestError, match=f"'weight'.*name='{name}' and resume='adapt'"):
            setattr(ema, shown, nn.Linear(2, 3))
        for value in ("run", None):
            with pytest.raises(TypeError, match="the averaged module is .*; expected a torch.nn.Module"):
                setattr(ema, shown, value)


def test_a_name_in_the_place_of_the_model_is_told_where_it_belongs(client: Any) -> None:
    with pytest.raises(TypeError, match="pass the model first, and name='run42/net'"):
        ModelEMA("run42/net", client=client)


class Distillation(nn.Module):
    """As in Ultralytics, whose ModelEMA sets .ema.teacher_model to None."""

    __module__ = "ultralytics.nn"

    def __init__(self) -> None:
        super().__init__()
        self.teacher_model = nn.Linear(64, 64).requires_grad_(False)
        self.student_model = nn.Linear(3, 3)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        found: torch.Tensor = self.student_model(x)
        return found


def test_a_frozen_teacher_is_left_out(client: Any, name: str) -> None:
    model, half = Distillation(), "constant:decay=0.5"
    with ModelEMA(model, schedule=half, name=name, client=client) as ema:
        ema.update(model)
        assert ema.ema.teacher_model is None and ema.ema(torch.ones(1, 3)).shape == (1, 3)
        assert set(ema.state_dict()["ema"]) == {"student_model.weight", "student_model.bias"}
        ema.load_state_dict({"ema": model.state_dict(), "updates": 3})  # earlier releases averaged the teacher, too
        with ema.average_parameters(model):
            assert model.teacher_model is not None
    # An average that has the teacher already goes on with it.
    client.trainer(f"{name}/earlier", model.state_dict(), profiles={"ema": half}).close()
    with ModelEMA(model, schedule=half, name=f"{name}/earlier", client=client) as ema:
        ema.update(model)
        assert ema.updates == 1 and "teacher_model.weight" in ema.ema.state_dict()
    model.teacher_model.requires_grad_(True)
    with ModelEMA(model, name=f"{name}/trained", client=client) as ema:
        assert ema.ema.teacher_model is not None
