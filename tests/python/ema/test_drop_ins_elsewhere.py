"""Averages where the originals are expected: copied, pickled, compiled, in the place of torch's class, with buffers left as they are."""

from __future__ import annotations

import copy
import importlib
import io
import pickle
import warnings
from collections.abc import Callable
from typing import Any

import pytest
import torch
from conftest import in_time
from emad.torch import AveragedModel, ModelEMA, ModelEmaV3, ema
from models import WithBuffers, assert_close, assert_same, change
from torch.optim import swa_utils

Original = swa_utils.AveragedModel


@pytest.fixture(params=["imported", "put in the place of torch's"])
def place(request: Any, monkeypatch: Any) -> None:
    if request.param != "imported":
        monkeypatch.setattr(swa_utils, "AveragedModel", AveragedModel)


def half(average: torch.Tensor, weight: torch.Tensor, _count: Any) -> torch.Tensor:
    return average / 2 + weight / 2


def nine_tenths(average: torch.Tensor, weight: torch.Tensor, _count: Any) -> torch.Tensor:
    return average * 0.9 + weight * 0.1


# The arguments of our class, and those of torch's.
FUNCTIONS: dict[str, tuple[dict[str, Any], dict[str, Any]]] = {
    "default": ({}, {}),
    "swa": ({"multi_avg_fn": "swa"}, {}),
    "ema": ({"avg_fn": ema(0.9)}, {"avg_fn": nine_tenths}),
    "one's own": ({"avg_fn": half}, {"avg_fn": half}),
}


def pickled(average: Any) -> Any:
    return pickle.loads(pickle.dumps(average))


def saved(average: Any) -> Any:
    file = io.BytesIO()
    torch.save(average, file)
    file.seek(0)
    return torch.load(file, weights_only=False)


@pytest.mark.usefixtures("place")
@pytest.mark.parametrize("function", FUNCTIONS)
def test_a_copy_is_of_torch_s_class_and_goes_on(client: Any, name: str, model: WithBuffers, function: str) -> None:
    ours, theirs = FUNCTIONS[function]
    generator = torch.Generator().manual_seed(1)
    reference = Original(torch.nn.Module())
    reference.module = copy.deepcopy(model)
    vars(reference).update(theirs)
    with AveragedModel(model, name=name, client=client, **ours) as averaged:
        for _ in range(2):
            change(model, generator)
            for one in (reference, averaged):
                one.update_parameters(model)
        copies = [make(averaged) for make in (copy.copy, copy.deepcopy, pickled, saved)]
    for _ in range(2):
        change(model, generator)
        for one in (reference, *copies):
            one.update_parameters(model)
    for one in copies:
        assert type(one) is Original
        assert_close(dict(one.named_parameters()), dict(reference.named_parameters()))


def test_a_stored_average_is_read_where_the_class_has_been_replaced(
    client: Any, name: str, model: WithBuffers, monkeypatch: Any
) -> None:
    """An average of torch's class, and a pickled copy of emad's."""
    theirs = Original(model, avg_fn=half)
    with AveragedModel(model, name=name, client=client) as averaged:
        stored = [pickle.dumps(one) for one in (theirs, averaged)]
    monkeypatch.setattr(swa_utils, "AveragedModel", AveragedModel)
    for one in map(pickle.loads, stored):
        assert type(one) is Original
        one.update_parameters(model)
        assert_same(one.module.state_dict(), model.state_dict())


@pytest.mark.parametrize("schedule", ["constant:decay=0.9", "yolo", "torch-ema"])
def test_buffers_are_the_model_s_unless_they_are_to_be_averaged(
    client: Any, name: str, model: WithBuffers, schedule: str
) -> None:
    """Also by schedules that average buffers for other classes."""
    model.register_buffer("weight", torch.zeros(2))  # a buffer with a name that parameters often have
    model.frozen = torch.nn.ModuleList(torch.nn.Module() for _ in range(20))
    for layer in model.frozen:
        layer.register_buffer("bias", torch.zeros(2))
    generator = torch.Generator().manual_seed(1)
    with AveragedModel(model, avg_fn=schedule, name=name, client=client) as averaged:
        for _ in range(3):
            change(model, generator)
            for layer in model.frozen:
                layer.bias.zero_()
            averaged.update_parameters(model)
        assert_same(dict(averaged.module.named_buffers()), dict(model.named_buffers()))
        assert not torch.equal(averaged.module.head.weight, model.head.weight)


def test_an_average_that_began_with_averaged_buffers_goes_on_with_them(
    client: Any, name: str, model: WithBuffers
) -> None:
    """Earlier releases averaged buffers by such schedules."""
    state = model.state_dict()
    buffers = [key for key, _ in model.named_buffers() if key in state]
    with client.trainer(name, state, profiles={"ema": "constant:decay=0.9"}, buffers=buffers) as trainer:
        trainer.push(1, state)
        trainer.flush()
    with AveragedModel(model, avg_fn="constant:decay=0.9", name=name, client=client) as averaged:
        assert int(averaged.n_averaged) == 1
        assert averaged.report.startswith("ema: 8 averaged, 1 copied")


@pytest.mark.parametrize(("kind", "update"), [(AveragedModel, "update_parameters"), (ModelEmaV3, "update")])
def test_an_average_may_be_compiled(
    client: Any, name: str, model: WithBuffers, kind: Callable[..., Any], update: str
) -> None:
    """torch.compile leaves out how the average asks the daemon: compiling that would take long and bring a warning."""
    images = torch.randn(4, 1, 6, 6)
    with kind(model, name=name, client=client) as averaged, warnings.catch_warnings():
        warnings.simplefilter("error")
        compiled = torch.compile(averaged, backend="eager")
        for value in (1.0, 2.0):
            torch.nn.init.constant_(model.head.bias, value)
            getattr(averaged, update)(model)
            torch.testing.assert_close(compiled(images), averaged.module(images))


def test_model_ema_v3_shows_the_average_in_the_dtype_that_was_asked_for(
    client: Any, name: str, model: WithBuffers
) -> None:
    with ModelEmaV3(model.bfloat16(), 0.5, dtype=torch.float32, name=name, client=client) as averaged:
        before = model.head.bias.detach().float()
        torch.nn.init.constant_(model.head.bias, 3)
        averaged.update(model)
        assert torch.equal(averaged.module.head.bias, before / 2 + 1.5)
        assert model.head.bias.dtype == torch.bfloat16


def in_turn(average: Any, model: Any, images: torch.Tensor) -> torch.Tensor:
    with average.average_parameters(model):
        found: torch.Tensor = model(images)
    return found


# How a training step may read the average, for example as a teacher.
READS: dict[str, tuple[type, Callable[..., torch.Tensor]]] = {
    "a call": (AveragedModel, lambda average, _, images: average(images)),
    "its module": (ModelEMA, lambda average, _, images: average.ema(images)),
    "its state": (AveragedModel, lambda average, _, images: average.state_dict()["module.head.bias"].clone()),
    "in the model's place": (ModelEMA, in_turn),
}


@pytest.mark.parametrize("way", READS)
@pytest.mark.long
@pytest.mark.quick("a call", "its module", "its state")
def test_a_compiled_step_may_read_the_average(client: Any, name: str, model: WithBuffers, way: str) -> None:
    kind, read = READS[way]
    images = torch.randn(4, 1, 6, 6)
    with kind(model.eval(), name=name, client=client) as average, warnings.catch_warnings():
        warnings.simplefilter("error")
        compiled = torch.compile(lambda: read(average, model, images), backend="eager")
        for value in (1.0, 2.0):
            torch.nn.init.constant_(model.head.bias, value)
            average.update_parameters(model) if kind is AveragedModel else average.update(model)
            torch.testing.assert_close(compiled(), read(average, model, images))


def test_a_warning_names_the_line_of_the_program(own_daemon: Any, name: str, model: WithBuffers) -> None:
    """Also where functions of PyTorch lie in between, as they do around what torch.compile is to leave alone."""
    importlib.import_module("torch._dynamo")
    held = in_time(lambda: ModelEMA(model, name=name, url=own_daemon.url, timeout=0.5))
    own_daemon.kill()
    with pytest.warns(RuntimeWarning, match="emad:") as told:
        held.update(model)
    assert {one.filename for one in told} == {__file__}
