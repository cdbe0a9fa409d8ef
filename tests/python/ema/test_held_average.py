"""What is handed out of an average and held: each update of the originals changes it in place, so it has the latest average here, too."""

from __future__ import annotations

import contextlib
import copy
import gc
import io
import pickle
import warnings
from collections.abc import Callable
from typing import Any, NamedTuple

import emad.torch
import pytest
import torch
import torchscript
from torch import nn
from torch.optim import swa_utils

HALF = "constant:decay=0.5"


class Kind(NamedTuple):
    make: Callable[..., Any]
    take: Callable[[Any], nn.Module]
    update: str


KINDS = {
    "ModelEMA": Kind(
        lambda model, **options: emad.torch.ModelEMA(model, schedule=HALF, **options), lambda ema: ema.ema, "update"
    ),
    "AveragedModel": Kind(
        lambda model, **options: emad.torch.AveragedModel(model, avg_fn=HALF, **options),
        lambda ema: ema.module,
        "update_parameters",
    ),
    "ModelEmaV3": Kind(
        lambda model, **options: emad.torch.ModelEmaV3(model, 0.5, **options), lambda ema: ema.module, "update"
    ),
}

pytestmark = pytest.mark.filterwarnings("ignore:.*weights_only")


@pytest.fixture(params=KINDS)
def kind(request: Any) -> Kind:
    return KINDS[request.param]


class Net(nn.Module):
    """Has a recurrent layer, which keeps its weights in a list, too."""

    def __init__(self) -> None:
        super().__init__()
        self.inside = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3))
        self.cells = nn.GRU(3, 3)

    def forward(self, x: torch.Tensor) -> torch.Tensor:
        found: torch.Tensor = self.cells(self.inside(x))[0]
        return found


def add(model: nn.Module, amount: float) -> None:
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.add_(amount)


READS = {
    "a call": lambda held, x: held.eval()(x),
    "a part": lambda held, x: held.inside[0].weight,
    "parameters()": lambda held, x: next(held.parameters()),
    "state_dict()": lambda held, x: held.state_dict()["inside.0.bias"],
    "a copy": lambda held, x: copy.deepcopy(held).cells.weight_hh_l0,
    "a trace": lambda held, x: torchscript.trace(held.eval(), x)(x),
}
READS["a script"] = lambda held, x: torchscript.script(held.eval())(x)
READS["a functional call"] = lambda held, x: torch.func.functional_call(
    held.eval(), dict(held.named_parameters()), (x,)
)


@pytest.mark.parametrize("way", [pytest.param(way, marks=[pytest.mark.long] * (way == "a script")) for way in READS])
@pytest.mark.quick("ModelEMA-a script")
def test_a_module_that_is_held_has_the_latest_average(client: Any, name: str, kind: Kind, way: str) -> None:
    model, x = Net(), torch.randn(2, 3)
    with kind.make(model, name=name, client=client) as ema:
        held = kind.take(ema)
        for _ in range(3):
            add(model, 1)
            getattr(ema, kind.update)(model)
            found = READS[way](held, x).clone()
            assert kind.take(ema) is held
            torch.testing.assert_close(found, READS[way](held, x))
            expected = copy.deepcopy(model)
            expected.load_state_dict(ema.state_dict()["ema"] if "ema" in ema.state_dict() else held.state_dict())
            torch.testing.assert_close(found, READS[way](expected, x))


def test_parts_of_a_held_module_have_the_latest_average_too(client: Any, name: str, kind: Kind) -> None:
    model = Net()
    with kind.make(model, name=name, client=client) as ema:
        part, before = kind.take(ema).inside, model.inside[0].bias.detach().clone()
        add(model, 2)
        getattr(ema, kind.update)(model)
        torch.testing.assert_close(part[0].bias.detach(), before + 1)


def test_values_written_into_a_held_average_count_at_any_time(client: Any, name: str, kind: Kind) -> None:
    """Also by way of tensors that were taken out of the average long before. All other tensors are as the updates have made them."""
    model = Net()
    with kind.make(model, name=name, client=client) as ema:
        held = kind.take(ema)
        bias, start = held.inside[0].bias, held.inside[0].weight.detach().clone()
        for _ in range(2):
            getattr(ema, kind.update)(model)
        with torch.no_grad():
            held.cells.bias_hh_l0.fill_(3)
            model.cells.bias_hh_l0.fill_(1)
        getattr(ema, kind.update)(model)
        assert held.cells.bias_hh_l0.unique().tolist() == [2]
        add(model, 4)
        getattr(ema, kind.update)(model)
        bias.data.fill_(7)
        torch.testing.assert_close(held.inside[0].weight.detach(), start + 2)
        assert held.inside[0].bias.unique().tolist() == [7]


def test_values_written_after_others_were_asked_for_count_too(client: Any, name: str, kind: Kind) -> None:
    model = Net()
    with kind.make(model, name=name, client=client) as ema:
        getattr(ema, kind.update)(model)
        weight = kind.take(ema).inside[0].weight
        weight.data.fill_(7)
        ema.state_dict()
        weight.data.fill_(8)
        assert kind.take(ema).inside[0].weight.unique().tolist() == [8]


def test_a_copy_is_an_ordinary_module(client: Any, name: str, kind: Kind) -> None:
    """A copy can be read where emad is not installed, and no update changes it."""
    model, x = Net().eval(), torch.randn(2, 3)
    with kind.make(model, name=name, client=client) as ema:
        held = kind.take(ema).eval()
        getattr(ema, kind.update)(model)
        answer = held(x)
        file = io.BytesIO()
        torch.save(held, file)
        assert b"emad" not in file.getvalue()
        copies = [
            copy.deepcopy(held),
            pickle.loads(pickle.dumps(held)),
            torch.load(io.BytesIO(file.getvalue()), weights_only=False),
        ]
        add(model, 1)
        getattr(ema, kind.update)(model)
        for one in copies:
            assert type(one) is Net and type(one._parameters) is type(model._parameters) and not one._forward_pre_hooks
            assert torch.equal(one(x), answer)


class Student(nn.Module):
    def __init__(self, **options: Any) -> None:
        super().__init__()
        self.net = nn.Linear(3, 3)
        self.teacher = emad.torch.AveragedModel(self.net, **options)


@pytest.mark.parametrize("is_patched", [False, True])
def test_a_copy_of_an_averaged_model_is_torch_s_own(client: Any, name: str, monkeypatch: Any, is_patched: bool) -> None:
    """Also in a program that has put emad's class in the place of torch's."""
    original = swa_utils.AveragedModel
    if is_patched:
        monkeypatch.setattr(swa_utils, "AveragedModel", emad.torch.AveragedModel)
    student = Student(name=name, client=client)
    student.teacher.update_parameters(student.net)
    file = io.BytesIO()
    torch.save(student.teacher, file)
    assert is_patched or b"emad" not in file.getvalue()
    file.seek(0)
    for one in (copy.deepcopy(student).teacher, copy.deepcopy(student.teacher), torch.load(file, weights_only=False)):
        assert type(one) is original and int(one.n_averaged) == 1
        assert torch.equal(one.module.weight, student.net.weight)
        one.update_parameters(student.net)
    student.teacher.close()


def test_a_held_module_has_the_last_average_when_the_training_ends(client: Any, name: str, kind: Kind) -> None:
    def train(number: int, closes: bool) -> nn.Module:
        ema = kind.make(model, name=f"{name}/{number}", client=client)
        held = kind.take(ema)
        add(model, 2)
        getattr(ema, kind.update)(model)
        if closes:
            ema.close()
        return held

    model = nn.Linear(3, 3)
    for number, closes in enumerate((True, False)):
        start = model.bias.detach().clone()
        held = train(number, closes)
        gc.collect()
        torch.testing.assert_close(held.bias.detach(), start + 1)


def test_the_next_average_of_a_changed_model_takes_the_name_in_silence(client: Any, name: str, kind: Kind) -> None:
    """A script assigns the new average to the same variable, while it still holds the module of the former one."""
    model = Net()
    ema = kind.make(model, name=name, client=client)
    held = kind.take(ema)
    for amount in (0, 2):
        add(model, amount)
        getattr(ema, kind.update)(model)
    model.head = nn.Linear(3, 2)
    with warnings.catch_warnings(record=True) as told:  # a warning in __del__ cannot be raised
        warnings.simplefilter("always")
        ema = kind.make(model, name=name, client=client, resume="adapt")
        gc.collect()
    assert not told, told[0].message
    torch.testing.assert_close(held.inside[0].bias.detach(), model.inside[0].bias.detach() - 1)
    ema.close()


def test_a_training_with_a_teacher_goes_on_without_the_daemon(own_daemon: Any, name: str, kind: Kind) -> None:
    model = nn.Linear(3, 3)
    with emad.Client(own_daemon.url, timeout=1.0) as client, kind.make(model, name=name, client=client) as ema:
        held = kind.take(ema)
        getattr(ema, kind.update)(model)
        held(torch.randn(1, 3))
        own_daemon.kill()
        with warnings.catch_warnings(record=True) as told:
            warnings.simplefilter("always")
            for _ in range(3):
                getattr(ema, kind.update)(model)
                held(torch.randn(1, 3))
        assert [one for one in told if "training continues" in str(one.message)] == told and len(told) == 1
        assert kind.take(ema) is held


@pytest.mark.long
def test_a_held_module_may_be_compiled(client: Any, name: str, kind: Kind) -> None:
    model, x = nn.Sequential(nn.Linear(3, 3), nn.ReLU()), torch.randn(2, 3)
    with warnings.catch_warnings(), kind.make(model, name=name, client=client) as ema:
        warnings.simplefilter("error")
        held = kind.take(ema)
        compiled = torch.compile(held, backend="eager")
        compiled(x)
        stance = getattr(torch.compiler, "set_stance", lambda _: contextlib.nullcontext())
        with stance("fail_on_recompile"):
            for _ in range(3):
                add(model, 1)
                getattr(ema, kind.update)(model)
                answer = compiled(x)
                torch.testing.assert_close(answer, kind.take(ema)(x))


def test_shadow_params_have_the_latest_average_and_take_values(client: Any, name: str) -> None:
    """torch_ema has them, and programs also assign values to them."""
    model = nn.Linear(3, 3)
    with emad.torch.ExponentialMovingAverage(
        model.parameters(), 0.5, use_num_updates=False, name=name, client=client
    ) as ema:
        held, start = ema.shadow_params, model.bias.detach().clone()
        add(model, 2)
        ema.update()
        torch.testing.assert_close(held[1], start + 1)
        torch.testing.assert_close(list(held), [parameter.detach() - 1 for parameter in model.parameters()])
        held[1].fill_(0)
        with torch.no_grad():
            model.bias.fill_(4)
        ema.update()
        assert held[1].tolist() == [2] * 3
        ema.shadow_params = [shadow.double() + 1 for shadow in ema.shadow_params]
        ema.copy_to()
        assert model.bias.tolist() == [3] * 3
        assert type(pickle.loads(pickle.dumps(held))) is list
        ema.to(dtype=torch.float64)
        assert {shadow.dtype for shadow in ema.shadow_params} == {torch.float64}
    with emad.torch.ExponentialMovingAverage(model.parameters(), 0.999, name=f"{name}/counted", client=client) as ema:
        ema.num_updates = 50
        add(model, 1)
        ema.update()
        assert ema.num_updates == 51
        torch.testing.assert_close(ema.shadow_params[1], model.bias.detach() - (1 + 51) / (10 + 51))
