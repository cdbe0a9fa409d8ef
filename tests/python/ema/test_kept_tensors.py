"""Whatever a script keeps of the averaged module shows the current EMA, and takes writes, as with PyTorch's class."""

from __future__ import annotations

import copy
import io
import os
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any

import emad.torch
import pytest
import torch
import torchscript
from torch import nn
from torch.optim import swa_utils

pytestmark = pytest.mark.filterwarnings("error::emad.EmadWarning", "ignore::DeprecationWarning")

X = torch.ones(2, 512)


class Pair:
    """The same training with emad's class and with PyTorch's."""

    def __init__(self, client: Any, is_scripted: bool = False) -> None:
        model = nn.Sequential(nn.Linear(512, 512), nn.BatchNorm1d(512)).eval()
        self.model = torchscript.script(model) if is_scripted else model
        self.ours = emad.torch.AveragedModel(self.model, use_buffers=True, client=client)
        self.theirs = swa_utils.AveragedModel(self.model, use_buffers=True)
        self.train()

    def train(self, count: int = 2) -> None:
        for _ in range(count):
            for parameter in self.model.parameters():
                parameter.data.add_(torch.randn_like(parameter) / 10)
            self.ours.update_parameters(self.model)
            self.theirs.update_parameters(self.model)

    def both(self, function: Callable[[Any], Any]) -> list[Any]:
        return [function(self.ours.module), function(self.theirs.module)]

    def check(self) -> None:
        torch.testing.assert_close(self.ours.state_dict(), self.theirs.state_dict())

    @property
    def has_memory(self) -> bool:
        return bool(self.ours._engine.shadow.mirror.has_memory)


@pytest.fixture
def pair(client: Any) -> Iterator[Pair]:
    made = Pair(client)
    with made.ours:
        yield made


def through_a_file(value: Any) -> Any:
    torch.save(value, file := io.BytesIO())
    assert b"emad" not in file.getvalue()
    return torch.load(io.BytesIO(file.getvalue()))


def in_thread(function: Callable[[], Any]) -> Any:
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function).result()


def in_child(function: Callable[[], torch.Tensor]) -> torch.Tensor:
    reading, writing = os.pipe()
    if not (child := os.fork()):
        try:
            os.write(writing, function().detach().numpy().tobytes())
        finally:
            os._exit(0)
    os.close(writing)
    with open(reading, "rb") as file:
        values = torch.frombuffer(bytearray(file.read()), dtype=torch.float32)
    os.waitpid(child, 0)
    return values


# What a script keeps, and how it uses that later.
KEPT: dict[str, tuple[Callable[[Any], Any], Callable[[Any], Any]]] = {
    "parameter": (lambda module: module[0].weight, lambda kept: kept + 0),
    "in a list": (lambda module: module[0].bias, lambda kept: torch.cat([X[0], kept])),
    "state_dict": (lambda module: module.state_dict(), copy.deepcopy),
    "saved state_dict": (lambda module: module.state_dict(), through_a_file),
    "saved parameter": (lambda module: module[0].bias, through_a_file),
    "other thread": (lambda module: module, lambda kept: in_thread(lambda: kept(X))),
    "parameter in other thread": (lambda module: module[0].bias, lambda kept: in_thread(kept.clone)),
    "forked child": (lambda module: module[0], lambda kept: in_child(lambda: kept.bias)),
    "data": (lambda module: module[0].weight.data, torch.clone),
    "view": (lambda module: module[0].weight.detach()[3], torch.clone),
    "array": (lambda module: module[0].bias.detach().numpy(), torch.tensor),
    "state_dict of a layer": (lambda module: module[0].state_dict(), copy.deepcopy),
    "shared memory": (lambda module: module.share_memory()[0].bias, torch.clone),
}
KEPT["torch.func"] = lambda module: module, lambda kept: torch.func.grad(lambda x: kept(x).sum())(X)
KEPT["trace"] = lambda module: torchscript.trace(module, X), lambda kept: kept(X)


@pytest.mark.parametrize("way", KEPT)
def test_what_a_script_keeps_is_never_stale(pair: Pair, way: str) -> None:
    keep, use = KEPT[way]
    kept = pair.both(keep)
    for _ in range(2):
        pair.train()
        torch.testing.assert_close(*map(use, kept), atol=1e-4, rtol=1e-4)


def test_a_state_dict_can_be_taken_inside_a_transform(pair: Pair) -> None:
    def gradient(ema):
        return torch.func.grad(lambda x: torch.func.functional_call(ema, ema.state_dict(), (x,)).sum())(X)

    pair.train()
    torch.testing.assert_close(gradient(pair.ours), gradient(pair.theirs))


def test_updates_are_cheap_again_once_the_alias_is_gone(pair: Pair) -> None:
    kept = pair.ours.module[0].weight.data
    pair.train()
    del kept
    pair.train()
    assert not pair.has_memory


def test_a_loaded_state_reaches_what_was_kept(pair: Pair) -> None:
    state = copy.deepcopy(pair.ours.state_dict())
    kept = pair.ours.module[0].weight.data
    pair.train()
    pair.ours.load_state_dict(state)
    assert torch.equal(kept, state["module.0.weight"])


def test_a_kept_tensor_is_a_plain_one(pair: Pair) -> None:
    kept, state = pair.ours.module[0].weight, pair.ours.state_dict()
    pair.train()
    assert type(kept) is nn.Parameter
    assert {type(one) for one in pair.ours.parameters()} == {type(kept)} == {nn.Parameter}
    pair.train()
    assert type(copy.deepcopy(kept)) is type(kept) is nn.Parameter
    pair.train()
    pair.ours.close()
    assert {type(one) for one in state.values()} == {torch.Tensor}
    torch.testing.assert_close(state["module.0.weight"], pair.theirs.module[0].weight)


@pytest.mark.long
@pytest.mark.parametrize("way", ["argument", "closure", "layer"])
@pytest.mark.parametrize("is_stale_at_first", [False, True])
def test_compiled_code_gets_the_current_ema(pair: Pair, way: str, is_stale_at_first: bool) -> None:
    torch._dynamo.reset()
    layer, weight = pair.ours.module[0], pair.ours.module[0].weight
    function = {
        "argument": lambda given: nn.functional.linear(X, given, None) + 0,
        "closure": lambda _: nn.functional.linear(X, weight),
        "layer": lambda _: layer(X) - layer.bias,
    }[way]
    compiled = torch.compile(function, backend="eager")
    for count in (int(is_stale_at_first), 1, 1, 0, 1):
        pair.train(count)
        torch.testing.assert_close(compiled(weight), X @ pair.theirs.module[0].weight.T, atol=1e-4, rtol=1e-4)


@pytest.mark.long
def test_a_kept_module_of_a_scripted_model_is_never_stale(client: Any) -> None:
    pair = Pair(client, is_scripted=True)
    with pair.ours:
        kept = pair.ours.module
        pair.train()
        torch.testing.assert_close(kept(X), pair.theirs(X), atol=1e-4, rtol=1e-4)


WRITES: dict[str, Callable[[Any], object]] = {
    "one value": lambda module: module[0].weight.data[0, :1].add_(1),
    "two rows exchanged": lambda module: module[0].weight.data[:2].copy_(module[0].weight.data[:2].flip(0)),
    "doubled statistics": lambda module: module[1].running_var.data.mul_(2),
    "assigned buffer": lambda module: setattr(module[1], "running_var", torch.full((512,), 1.1)),
    "assigned data": lambda module: setattr(module[1].running_mean, "data", torch.full((512,), 0.3)),
    "masked data": lambda module: setattr(module[0].bias, "data", module[0].bias.data * (torch.arange(512) > 0)),
}


@pytest.mark.parametrize("way", WRITES)
def test_a_write_that_has_no_version_counter_enters_the_ema(pair: Pair, way: str) -> None:
    pair.both(WRITES[way])
    pair.train()
    pair.check()


def test_a_kept_parameter_takes_a_write_right_after_a_save(pair: Pair, tmp_path: Any) -> None:
    kept = pair.both(lambda module: module[0].weight)
    for _ in range(2):
        pair.ours.save(tmp_path / "ema.safetensors")
        for one in kept:
            one.data[0, 0] += 1
        pair.train()
        pair.check()


def test_ema_model_follows_a_non_persistent_buffer(client: Any) -> None:
    model = nn.Linear(2, 2)
    model.register_buffer("mean", torch.zeros(2), persistent=False)
    with emad.torch.EMA(model, update_every=1, client=client) as ema:
        kept = ema.ema_model
        model.mean.fill_(3)
        ema.update()
        assert kept.mean.tolist() == [3, 3]
