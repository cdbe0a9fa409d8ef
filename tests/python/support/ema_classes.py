"""The six classes of emad.torch behind one interface, for tests that treat them alike."""

import copy
from collections.abc import Callable
from typing import Any, NamedTuple

import emad.torch
import torch


class Kind(NamedTuple):
    make: Callable[..., Any]
    """(model, **options)"""
    update: Callable[[Any, Any], Any]
    """(ema, model)"""
    shown: Callable[[Any], Any]
    """The averaged parameters, as the class hands them out."""


def own_function(average, weight, _count):
    return 0.75 * average + 0.25 * weight


def parameters_of(attribute):
    return lambda ema: list(getattr(ema, attribute).parameters())


KINDS = {
    "ModelEMA": Kind(
        lambda model, **options: emad.torch.ModelEMA(model, 0.9, tau=2, **options),
        lambda ema, model: ema.update(model),
        parameters_of("ema"),
    ),
    "AveragedModel": Kind(
        lambda model, **options: emad.torch.AveragedModel(model, **{"avg_fn": emad.torch.ema(0.8), **options}),
        lambda ema, model: ema.update_parameters(model),
        parameters_of("module"),
    ),
    "ModelEmaV3": Kind(
        lambda model, **options: emad.torch.ModelEmaV3(model, 0.8, **options),
        lambda ema, model: ema.update(model),
        parameters_of("module"),
    ),
    "ExponentialMovingAverage": Kind(
        lambda model, **options: emad.torch.ExponentialMovingAverage(model.parameters(), 0.8, **options),
        lambda ema, model: ema.update(),
        lambda ema: list(ema.shadow_params),
    ),
    "EMAModel": Kind(
        lambda model, **options: emad.torch.EMAModel(model.parameters(), 0.8, **options),
        lambda ema, model: ema.step(model.parameters()),
        lambda ema: list(ema.shadow_params),
    ),
    "EMA": Kind(
        lambda model, **options: emad.torch.EMA(model, beta=0.8, update_after_step=0, update_every=1, **options),
        lambda ema, model: ema.update(),
        parameters_of("ema_model"),
    ),
}


class Training:
    """A small model, its optimizer and an EMA. The data of a step follows from its number.

    With `gives_optimizer` the weights are copied in the background, which is the way with more that can go wrong.
    """

    def __init__(self, kind, seed=0, gives_optimizer=True, layers=None, place="cpu", **options):
        with torch.random.fork_rng(devices=[]):
            torch.manual_seed(seed)
            self.model = layers() if layers else torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.BatchNorm1d(3))
        self.place = place
        if place != "cpu":
            self.model.to(place)
        self.optimizer = torch.optim.SGD(self.model.parameters(), 0.1, momentum=0.5, foreach=False)
        self.kind, self.steps = KINDS[kind], 0
        self.options = {"non_blocking": True, **options, "optimizer": self.optimizer} if gives_optimizer else options
        self.ema = self.make()

    def make(self, **options):
        return self.kind.make(self.model, **{**self.options, **options})

    def backward(self):
        self.steps += 1
        inputs = torch.randn(4, 3, generator=torch.Generator().manual_seed(self.steps)).to(self.place)
        self.model.zero_grad()
        (self.model(inputs) - inputs.flip(1)).square().mean().backward()

    def step(self):
        self.backward()
        self.optimizer.step()

    def update(self):
        self.kind.update(self.ema, self.model)

    def train(self, count):
        for _ in range(count):
            self.step()
            self.update()
        return self

    def saved(self):
        return copy.deepcopy(self.ema.state_dict())

    def shown(self):
        return plain(self.kind.shown(self.ema))


def plain(value):
    """A state as lists and numbers, which == compares. Its run's ids are left out."""
    if isinstance(value, dict):
        return {key: plain(one) for key, one in value.items() if key != "header"}
    if isinstance(value, (list, tuple)):
        return [plain(one) for one in value]
    return value.cpu().tolist() if isinstance(value, torch.Tensor) else value
