"""The classes that emad's stand in for, and those that its schedules follow, are asked for their arguments and for their values."""

from __future__ import annotations

import importlib
import inspect
from collections.abc import Callable
from typing import Any

import emad
import peers
import pytest
import torch
from diffusers_formula import diffusers_or_formula
from emad import _library
from emad.torch import EMA, AveragedModel, EMAModel, ExponentialMovingAverage, ModelEMA, ModelEmaV3
from torch.optim import swa_utils


def karras_class() -> Any:
    peers.library("ema_pytorch")
    return importlib.import_module("ema_pytorch.post_hoc_ema").KarrasEMA


def torch_class() -> Any:
    return swa_utils.AveragedModel


CLASSES: list[tuple[Callable[[], Any], Any]] = [
    (torch_class, AveragedModel),
    (peers.timm_class, ModelEmaV3),
    (peers.torch_ema_class, ExponentialMovingAverage),
    (peers.ema_pytorch_class, EMA),
    (diffusers_or_formula, EMAModel),
]


@pytest.mark.parametrize(("original", "own"), CLASSES, ids=["torch", "timm", "torch_ema", "ema_pytorch", "diffusers"])
def test_a_class_takes_the_arguments_of_its_original(original: Callable[[], Any], own: Any) -> None:
    theirs, ours = ([*inspect.signature(one.__init__).parameters.values()] for one in (original(), own))
    theirs = [one for one in theirs if one.kind is not one.VAR_KEYWORD]
    assert [(one.name, one.default) for one in ours[: len(theirs)]] == [(one.name, one.default) for one in theirs]


SCHEDULES = {"timm": peers.timm_class, "torch-ema": peers.torch_ema_class, "ema-pytorch": peers.ema_pytorch_class,
             "ema-pytorch-karras": karras_class, "diffusers": peers.diffusers_class}  # fmt: skip


@pytest.mark.parametrize("schedule", SCHEDULES)
def test_a_schedule_has_the_defaults_of_what_it_follows(schedule: str) -> None:
    """Written in full, they are left out where the schedule has them, too."""
    known = 0
    for parameter in inspect.signature(SCHEDULES[schedule]().__init__).parameters.values():
        if not isinstance(parameter.default, (int, float)):
            continue
        try:
            found = _library.schedule(f"{schedule}:{parameter.name}={float(parameter.default)!r}")
        except emad.ScheduleError:
            continue  # of how it is computed there
        assert found == schedule, parameter
        known += 1
    assert known >= 1


def as_timm(model: torch.nn.Module, **options: Any) -> tuple[Callable[[], Any], Callable[[], Any]]:
    average = peers.timm_class()(model, **options)
    steps = iter(range(1, 1000))
    return lambda: average.update(model, step=next(steps)), lambda: average.module.state_dict()


def as_ema_pytorch(model: torch.nn.Module, **options: Any) -> tuple[Callable[[], Any], Callable[[], Any]]:
    average = peers.ema_pytorch_class()(model, **options)
    return average.update, lambda: average.ema_model.state_dict()


def as_karras(model: torch.nn.Module, **options: Any) -> tuple[Callable[[], Any], Callable[[], Any]]:
    average = karras_class()(model, **options)
    return average.update, lambda: average.ema_model.state_dict()


REPLAYS = [
    (as_timm, "timm", {"decay": 0.9, "min_decay": 0.1, "update_after_step": 2, "use_warmup": True}),
    (as_timm, "timm", {"decay": 0.99}),
    (as_ema_pytorch, "ema-pytorch", {"beta": 0.95, "update_after_step": 0, "update_every": 1}),
    (
        as_ema_pytorch,
        "ema-pytorch",
        {"beta": 0.9, "update_after_step": 7, "update_every": 3, "power": 0.75, "inv_gamma": 2.0},
    ),
    (as_karras, "ema-pytorch-karras", {"sigma_rel": 0.1, "update_every": 4}),
    (as_karras, "ema-pytorch-karras", {"gamma": 3.0, "update_every": 1}),
]


@pytest.mark.parametrize(("original", "schedule", "options"), REPLAYS)
@pytest.mark.parametrize("copies_rarely", [False, True])
def test_a_schedule_has_the_values_of_what_it_follows(
    client: Any, name: str, original: Any, schedule: str, options: dict[str, Any], copies_rarely: bool
) -> None:
    """To the last bit, also if only those weights are copied which it needs."""
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(40, 40), torch.nn.BatchNorm1d(40))
    update, read = original(model, **options)
    keys = ",".join(f"{key}={float(value)!r}" for key, value in options.items())
    every = options.get("update_every", 1) if copies_rarely else 1
    with ModelEMA(model, schedule=f"{schedule}:{keys}", every=every, name=name, client=client) as ema:
        for _ in range(30):
            with torch.no_grad():
                for tensor in model.state_dict().values():
                    tensor += torch.randn(tensor.shape) * 0.1 if tensor.is_floating_point() else 1
            update()
            ema.update(model)
        found, expected = ema.state_dict()["ema"], read()
        for key in expected:
            if expected[key].is_floating_point():
                assert torch.equal(found[key], expected[key]), (key, (found[key] - expected[key]).abs().max())


def test_every_that_misses_updates_of_the_schedule_gives_a_warning(client: Any, name: str) -> None:
    model = torch.nn.Linear(2, 2)
    with pytest.warns(RuntimeWarning, match="once in 4 steps, but every=3 skips some"):
        ModelEMA(model, schedule="bema:update_freq=4", every=3, name=name, client=client).close()
