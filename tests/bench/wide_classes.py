"""The rows of the wide table for the classes and the callbacks, each beside its original."""

from __future__ import annotations

import contextlib
import copy
import functools
import itertools
import time
from collections.abc import Callable, Iterator
from typing import Any, NamedTuple

import diffusers.training_utils
import ema_pytorch
import emad.lightning
import emad.torch
import emad.transformers
import lightning.pytorch as pl
import torch
import torch_ema
import transformers
from peers import timm_class
from stand import seconds_of
from torch.optim import swa_utils

DECAY, CALLBACK_STEPS = 0.99, 8

Timer = Callable[[], float]
"""Does something once, and returns the seconds that count."""


class Case(NamedTuple):
    feature: str
    ours: Timer
    peer: str
    theirs: Timer


class Yolo:
    """The class that YOLOv5 and Ultralytics have in their training scripts."""

    def __init__(self, model: torch.nn.Module) -> None:
        self.ema = copy.deepcopy(model).eval().requires_grad_(False)

    def update(self, model: torch.nn.Module) -> None:
        weights = model.state_dict()
        for name, average in self.ema.state_dict().items():
            average.mul_(DECAY).add_((1 - DECAY) * weights[name])

    def state_dict(self) -> Any:
        return self.ema.state_dict()

    def load_state_dict(self, state: Any) -> None:
        self.ema.load_state_dict(state)


class Kind(NamedTuple):
    ours: Callable[..., Any]
    theirs: Callable[..., Any]
    update: Callable[[Any, Any], object]
    module: str = ""
    """The attribute with the averaged module. A class without one takes a list of parameters."""
    arguments: tuple[tuple[str, Any], ...] = ()

    def make(self, is_ours: bool, model: torch.nn.Module, **options: Any) -> Any:
        given = model if self.module else model.parameters()
        arguments = dict(self.arguments)
        return self.ours(given, **arguments, **options) if is_ours else self.theirs(given, **arguments)

    def evaluate(self, ema: Any, model: Any) -> None:
        """Runs a batch with the EMA's weights, as the class's users do."""
        with torch.no_grad(), contextlib.ExitStack() as stack:
            if not self.module:
                ema.store(model.parameters())
                stack.callback(ema.restore, model.parameters())
                ema.copy_to(model.parameters())
            (getattr(ema, self.module) if self.module else model)(torch.ones(1, model[0].in_features))


KINDS = {
    "ModelEMA": Kind(emad.torch.ModelEMA, Yolo, lambda ema, model: ema.update(model), "ema"),
    "AveragedModel": Kind(
        emad.torch.AveragedModel, swa_utils.AveragedModel, lambda ema, model: ema.update_parameters(model), "module",
        (("multi_avg_fn", swa_utils.get_ema_multi_avg_fn(DECAY)),),
    ),
    "ModelEmaV3": Kind(emad.torch.ModelEmaV3, timm_class(), lambda ema, model: ema.update(model), "module"),
    "EMA": Kind(
        emad.torch.EMA, ema_pytorch.EMA, lambda ema, _: ema.update(), "ema_model",
        (("update_every", 1), ("update_after_step", 0)),
    ),
    "ExponentialMovingAverage": Kind(
        emad.torch.ExponentialMovingAverage, torch_ema.ExponentialMovingAverage, lambda ema, _: ema.update(), "",
        (("decay", DECAY),),
    ),
    "EMAModel": Kind(
        emad.torch.EMAModel, diffusers.training_utils.EMAModel, lambda ema, model: ema.step(model.parameters())
    ),
}  # fmt: skip


def class_cases(name: str, model: torch.nn.Module, client: emad.Client) -> Iterator[Case]:
    kind, numbers = KINDS[name], itertools.count()

    def start(is_ours: bool) -> float:
        begun = time.perf_counter()
        ema = kind.make(is_ours, model, client=client, name=f"start{next(numbers)}")
        kind.update(ema, model)
        seconds = time.perf_counter() - begun
        if is_ours:
            ema.close()
            client.remove(ema.name)
        return seconds

    yield Case("start", functools.partial(start, True), "original", functools.partial(start, False))
    ours, theirs = (kind.make(is_ours, model, client=client, name="net") for is_ours in (True, False))
    states = {}
    features: dict[str, Callable[[Any], object]] = {
        "update": lambda ema: kind.update(ema, model),
        "update and evaluate": lambda ema: (kind.update(ema, model), kind.evaluate(ema, model)),
        "evaluate again": lambda ema: kind.evaluate(ema, model),
        # The originals return their own tensors, which a checkpoint then copies.
        "state_dict()": lambda ema: states.update({id(ema): copy.deepcopy(ema.state_dict())}),
        "load and update": lambda ema: (ema.load_state_dict(states[id(ema)]), kind.update(ema, model)),
    }

    def timed(feature: str, ema: Any) -> float:
        if feature == "load and update":
            client.history("net")  # Waits until the step that the last round has abandoned is archived.
        return seconds_of(lambda: features[feature](ema))

    with ours:
        for feature in features:
            timers = [functools.partial(timed, feature, ema) for ema in (ours, theirs)]
            yield Case(feature, timers[0], "original", timers[1])
    client.remove("net")


class Task(pl.LightningModule):
    """Trains under Lightning and under the Trainer of transformers, and notes when each step begins."""

    def __init__(self, model: Any) -> None:
        super().__init__()
        self.model, self.begins = model, []
        self.data = [{"labels": torch.ones(model[0].in_features)}] * CALLBACK_STEPS

    def forward(self, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        self.begins.append(time.perf_counter())
        return {"loss": self.model(labels).square().mean()}

    def training_step(self, batch: Any) -> Any:
        return self(**batch)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), 1e-4)

    def step_seconds(self) -> float:
        return (self.begins[-1] - self.begins[3]) / (CALLBACK_STEPS - 4)


class InProcess(transformers.TrainerCallback):
    """The callback that people write, because transformers has none."""

    def __init__(self, model: torch.nn.Module) -> None:
        self.ema = timm_class()(model)

    def on_step_end(self, *_: object, model: Any, **__: object) -> None:
        self.ema.update(model)


def callback_cases(model: torch.nn.Module, client: emad.Client, directory: str) -> Iterator[Case]:
    def under_lightning(is_ours: bool) -> float:
        task = Task(model)
        callback = emad.lightning.EMACallback("net", url=client.url) if is_ours else pl.callbacks.EMAWeightAveraging()
        pl.Trainer(
            accelerator="cpu", max_epochs=1, callbacks=[callback], logger=False, enable_checkpointing=False,
            enable_progress_bar=False, enable_model_summary=False,
        ).fit(task, torch.utils.data.DataLoader(task.data))  # fmt: skip
        return task.step_seconds()

    def under_transformers(is_ours: bool) -> float:
        task = Task(model)
        arguments = transformers.TrainingArguments(
            directory, max_steps=CALLBACK_STEPS, per_device_train_batch_size=1, use_cpu=True, optim="sgd",
            save_strategy="no", report_to=[], disable_tqdm=True,
        )  # fmt: skip
        trainer = transformers.Trainer(task, arguments, train_dataset=task.data)
        trainer.remove_callback(transformers.PrinterCallback)
        ours = functools.partial(emad.transformers.EMACallback, trainer, name="net", url=client.url)
        trainer.add_callback(ours() if is_ours else InProcess(task))
        trainer.train()
        return task.step_seconds()

    for feature, play, peer in (
        ("a step under Lightning", under_lightning, "EMAWeightAveraging"),
        ("a step under transformers", under_transformers, "a callback with timm's class"),
    ):
        yield Case(feature, functools.partial(play, True), peer, functools.partial(play, False))
        client.remove("net")
