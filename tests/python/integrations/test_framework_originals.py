"""Schedules beside the classes that they follow, where these need the frameworks."""

from __future__ import annotations

import copy
import importlib
from collections.abc import Callable
from types import SimpleNamespace
from typing import Any

import pytest
import torch
from emad.torch import ModelEMA
from models import adds_products_unrounded


class Config(SimpleNamespace):
    def save_pretrained(self, _folder: Any) -> None:
        pass


class Net(torch.nn.Module):
    """A model with what TRL asks for."""

    def __init__(self, config: Any = None) -> None:
        super().__init__()
        self.config = config or Config()
        self.layer = torch.nn.Linear(40, 40)


Original = Callable[..., tuple[Callable[[int], Any], Callable[[], torch.nn.Module]]]


def library(name: str) -> Any:
    try:
        return importlib.import_module(name)
    except (ImportError, RuntimeError) as error:
        pytest.skip(f"{name} cannot be imported: {error}")


def of_lightning(model: torch.nn.Module, **options: Any) -> Any:
    callback = library("lightning.pytorch.callbacks").EMAWeightAveraging(**options)
    trainer, module = SimpleNamespace(global_step=0), library("lightning.pytorch").LightningModule()
    module.layer = model.layer
    callback.setup(trainer, module, "fit")

    def update(step: int) -> None:
        trainer.global_step = step
        callback.on_train_batch_end(trainer, module, None, None, step)

    return update, lambda: callback._average_model.module


def of_trl(model: torch.nn.Module, **options: Any) -> Any:
    callback = library("trl").BEMACallback(**options)
    callback.on_train_begin(None, None, None, model=model)
    return lambda step: callback.on_step_end(
        None, SimpleNamespace(global_step=step), None, model=model
    ), lambda: callback.running_model


def of_mmengine(kind: str) -> Original:
    def make(model: torch.nn.Module, **options: Any) -> Any:
        average = getattr(library("mmengine.model"), kind)(model, **options)
        return lambda _: average.update_parameters(model), lambda: average.module

    return make


def of_diffusers(model: torch.nn.Module, **options: Any) -> Any:
    average = library("diffusers.training_utils").EMAModel(model.parameters(), **options)

    def read() -> torch.nn.Module:
        shown = copy.deepcopy(model)
        average.copy_to(shown.parameters())
        return shown

    return lambda _: average.step(model.parameters()), read


CASES: list[tuple[Original, str, dict[str, Any], int]] = [
    (of_lightning, "lightning", {"decay": 0.9}, 1),
    (of_lightning, "lightning", {"decay": 0.9, "update_every_n_steps": 5, "update_starting_at_step": 12}, 5),
    (of_lightning, "lightning", {"decay": 0.9, "update_every_n_steps": 1, "update_starting_at_step": 7}, 1),
    (of_trl, "bema", {"update_freq": 4}, 4),
    (of_trl, "bema", {"update_freq": 4, "update_after": 3, "lag": 5, "ema_power": 0.7}, 4),
    (of_mmengine("ExponentialMovingAverage"), "mmengine", {"momentum": 0.1, "interval": 3}, 3),
    (of_mmengine("MomentumAnnealingEMA"), "mmengine-annealing", {"momentum": 0.05, "gamma": 9}, 1),
    (of_mmengine("StochasticWeightAverage"), "swa", {"interval": 2}, 2),
    (of_diffusers, "diffusers", {"decay": 0.9, "update_after_step": 2, "use_ema_warmup": True, "power": 0.75}, 1),
    (of_diffusers, "diffusers", {"decay": 0.95, "min_decay": 0.3}, 1),
]


@pytest.mark.parametrize(("original", "schedule", "options", "rhythm"), CASES)
@pytest.mark.parametrize("copies_rarely", [False, True])
def test_a_schedule_has_the_values_of_what_it_follows(
    client: Any, name: str, original: Original, schedule: str, options: dict[str, Any], rhythm: int, copies_rarely: bool
) -> None:
    """To the last bit, also if update() copies only the weights that the schedule needs."""
    torch.manual_seed(0)
    model = Net()
    update, read = original(model, **options)
    text = f"{schedule}:" + ",".join(f"{key}={float(value)!r}" for key, value in options.items())
    with ModelEMA(model, schedule=text, every=rhythm if copies_rarely else 1, name=name, client=client) as ema:
        for step in range(1, 31):
            with torch.no_grad():
                for parameter in model.parameters():
                    parameter += torch.randn(parameter.shape) * 0.1
            update(step)
            ema.update(model)
        found, expected = ema.state_dict()["ema"], read().state_dict()
        for key, value in found.items():
            if (
                schedule == "swa" or not adds_products_unrounded()
            ):  # "swa" follows torch's class, and mmengine's rounds otherwise
                torch.testing.assert_close(value, expected[key], rtol=2e-6, atol=2e-7)
            else:
                assert torch.equal(value, expected[key]), key
