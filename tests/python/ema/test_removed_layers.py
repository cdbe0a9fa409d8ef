"""Layers removed from the averaged module stay off, added ones stay, and fusing never enters the EMA."""

import copy

import emad
import pytest
import torch
from ema_classes import KINDS
from torch import nn
from torch.nn.utils.fusion import fuse_linear_bn_eval

pytestmark = pytest.mark.filterwarnings("error::emad.DaemonWarning")

MODULES = {"ModelEMA": "ema", "AveragedModel": "module", "ModelEmaV3": "module", "EMA": "ema_model"}
REMOVALS = {
    "Identity": lambda module: setattr(module, "head", nn.Identity()),
    "None": lambda module: setattr(module, "head", None),
    "del": lambda module: delattr(module, "head"),
    "the first ones": lambda module: setattr(module, "head", module.head[:1]),
    "renumbered": lambda module: setattr(module, "head", nn.Sequential(*module.head[2:])),
}


class Net(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.body, self.norm = nn.Linear(2, 2), nn.BatchNorm1d(2)
        self.head = nn.Sequential(nn.Linear(2, 2), nn.BatchNorm1d(2), nn.Linear(2, 4).requires_grad_(False))

    def forward(self, inputs):
        return self.head(self.norm(self.body(inputs)))


class Pair:
    """Two EMAs of one model. The tests change the averaged module of `ours`, and leave `whole` alone."""

    def __init__(self, kind, name, client):
        self.model, self.kind, self.attribute = Net(), KINDS[kind], MODULES[kind]
        self.ours, self.whole = (self.kind.make(self.model, name=f"{name}-{one}", client=client) for one in "ab")

    @property
    def module(self):
        return getattr(self.ours, self.attribute)

    def train(self, count):
        for _ in range(count):
            self.model(torch.randn(4, 2))
            for parameter in self.model.parameters():
                parameter.data.add_(parameter.requires_grad)
            for ema in (self.ours, self.whole):
                self.kind.update(ema, self.model)

    def compare(self):
        expected = getattr(self.whole, self.attribute)
        torch.testing.assert_close(dict(self.module.named_parameters()), dict(expected.named_parameters()))

    def compare_body(self):
        expected = getattr(self.whole, self.attribute)
        torch.testing.assert_close(self.module.body.state_dict(), expected.body.state_dict(), rtol=0, atol=0)


@pytest.fixture(params=MODULES)
def pair(request, name, client):
    made = Pair(request.param, name, client)
    yield made
    made.ours.close()
    made.whole.close()


@pytest.mark.parametrize("updates", [0, 4])
@pytest.mark.parametrize("is_held", [False, True])
@pytest.mark.parametrize("removal", REMOVALS)
def test_a_removed_layer_stays_off_and_the_rest_follows(pair, removal, is_held, updates):
    pair.train(updates)
    head = pair.module.head if is_held else None
    REMOVALS[removal](pair.module)
    keys = list(pair.module.state_dict())
    pair.train(4)
    assert pair.ours._engine.shadow.mirror.has_memory == is_held
    assert list(pair.module.state_dict()) == keys
    pair.compare_body()
    if removal == "renumbered":
        assert torch.equal(pair.module.head[0].weight, getattr(pair.whole, pair.attribute).head[2].weight)
    torch.testing.assert_close(pair.ours._engine.state().values, pair.whole._engine.state().values)
    if is_held:
        pair.module.head = head
        pair.compare()
        pair.train(2)
        pair.compare()


def test_a_kept_and_converted_module_follows_too(pair):
    module = pair.module
    pair.train(2)
    module.half()
    module.head = nn.Identity()
    module.float()
    pair.train(2)
    pair.compare_body()


@pytest.mark.parametrize("change", ["removed", "added"])
@pytest.mark.parametrize("is_held", [False, True])
def test_a_load_into_the_changed_module_is_never_dropped(pair, change, is_held):
    kept = pair.module if is_held else None
    pair.train(4)
    setattr(pair.module, *(("head", nn.Identity()) if change == "removed" else ("probe", nn.Linear(2, 2))))
    keys = list(pair.module.state_dict())
    for module in (pair.module, getattr(pair.whole, pair.attribute)):
        module.load_state_dict({"body.weight": torch.full((2, 2), 7.0)}, strict=False)
    del module
    pair.train(4)
    pair.compare_body()
    assert list(pair.module.state_dict()) == keys and kept in (None, pair.module)


def test_the_class_loads_its_own_state_without_bringing_the_layer_back(pair):
    pair.train(2)
    pair.module.head = nn.Identity()
    states = [copy.deepcopy(one.state_dict()) for one in (pair.ours, pair.whole)]
    pair.train(4)
    for one, state in zip((pair.ours, pair.whole), states):
        one.load_state_dict(state)
    pair.train(4)
    pair.compare_body()
    assert isinstance(pair.module.head, nn.Identity)


def fuse_in_place(module):
    fused = fuse_linear_bn_eval(module.body.eval(), module.norm.eval())
    module.body.weight.data.copy_(fused.weight + 1)
    module.norm = nn.Identity()


def fuse_in_place_and_load(module):
    fuse_in_place(module)
    module.load_state_dict(copy.deepcopy(module.state_dict()))


def fuse_and_load(module):
    fuse(module)
    module.load_state_dict(copy.deepcopy(module.state_dict()))


def merge_branches(module):
    module.head = nn.Linear(2, 4)


@pytest.mark.parametrize("is_held", [False, True])
@pytest.mark.parametrize("change", [fuse_in_place, fuse_in_place_and_load, fuse_and_load, merge_branches])
def test_what_cannot_be_told_from_fusing_is_refused_and_stays_out_of_the_ema(pair, change, is_held):
    kept = pair.module if is_held else None
    pair.train(4)
    change(kept or pair.module)
    shown = copy.deepcopy(pair.module.state_dict())
    pair.model(torch.randn(4, 2))
    with pytest.raises(emad.ManifestError, match="cannot tell that from fusing"):
        pair.kind.update(pair.ours, pair.model)
    torch.testing.assert_close(pair.module.state_dict(), shown)
    torch.testing.assert_close(pair.ours._engine.state().values, pair.whole._engine.state().values)


def test_the_ways_out_keep_a_teacher_following(pair):
    teacher = pair.module
    fuse(copy.deepcopy(teacher))
    teacher.head = nn.Identity()
    pair.train(2)
    teacher.probe = nn.Linear(2, 2)
    pair.train(2)
    for module in (teacher, getattr(pair.whole, pair.attribute)):
        module.load_state_dict({"body.bias": torch.zeros(2)}, strict=False)
    pair.train(2)
    torch.testing.assert_close(teacher.body.state_dict(), getattr(pair.whole, pair.attribute).body.state_dict())


def test_a_layer_may_be_off_between_updates_or_in_a_copy(pair):
    pair.train(2)
    head, pair.module.head = pair.module.head, nn.Identity()
    assert pair.module.eval()(torch.ones(1, 2)).shape == (1, 2)
    pair.ours.state_dict()
    pair.module.head = head
    del copy.deepcopy(pair.module).head
    pair.train(1)
    pair.compare()


def fuse(module):
    module.body, module.norm = fuse_linear_bn_eval(module.body.eval(), module.norm.eval()), nn.Identity()


def test_a_deep_copy_may_be_fused(pair):
    pair.train(2)
    fuse(copy.deepcopy(pair.module))
    pair.train(1)
    pair.compare()


def test_new_fused_layers_last_until_the_next_update(pair):
    pair.train(2)
    fuse(pair.module)
    pair.train(1)
    pair.compare()


def test_updates_go_on_after_a_load_that_the_fused_module_has_refused(name, client):
    pair = Pair("AveragedModel", name, client)
    state = copy.deepcopy(pair.ours.state_dict())
    fuse(pair.module)
    with pytest.raises(RuntimeError, match="Unexpected key"):
        pair.ours.load_state_dict(state)
    for count in (1, 2):
        pair.train(count)
        pair.compare()
