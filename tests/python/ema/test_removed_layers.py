"""An update never silently brings back a layer that the script has taken off the averaged module."""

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


@pytest.fixture(params=MODULES)
def pair(request, name, client):
    made = Pair(request.param, name, client)
    yield made
    made.ours.close()
    made.whole.close()


@pytest.mark.parametrize("updates", [0, 2])
@pytest.mark.parametrize("removal", REMOVALS)
def test_updates_are_refused_until_the_layer_is_put_back(pair, removal, updates):
    pair.train(updates)
    head = pair.module.head
    REMOVALS[removal](pair.module)
    for _ in range(2):
        with pytest.raises(emad.ManifestError, match=r"the layer of 'head\.\d\.weight' was removed"):
            pair.train(1)
        assert getattr(pair.module, "head", None) is not head
    pair.module.head = head
    pair.train(2)
    pair.compare()
    assert pair.module.head is head


def test_a_kept_and_converted_module_is_noticed_too(pair):
    module = pair.module
    pair.train(2)
    module.half()
    head, module.head = module.head, nn.Identity()
    module.float()
    with pytest.raises(emad.ManifestError, match="was removed"):
        pair.train(1)
    module.head = head.float()
    pair.train(1)
    pair.compare()


def test_a_kept_module_that_is_behind_does_not_run_without_its_layer(pair):
    module = pair.module
    pair.train(2)
    head, module.head = module.head, nn.Identity()
    with pytest.warns(emad.DaemonWarning), pytest.raises(emad.ManifestError, match="was removed"):
        module(torch.ones(2, 2))
    module.head = head
    pair.compare()
    pair.train(1)
    pair.compare()


def test_a_load_does_not_bring_it_back_either(name, client):
    pair = Pair("ModelEMA", name, client)
    pair.train(2)
    state = copy.deepcopy(pair.ours.state_dict())
    pair.train(1)
    pair.module.head = nn.Identity()
    pair.ours.load_state_dict(state)
    with pytest.raises(emad.ManifestError, match="was removed"):
        pair.module(torch.ones(2, 2))


def test_a_layer_may_be_off_between_updates_or_in_a_copy(pair):
    pair.train(2)
    head, pair.module.head = pair.module.head, nn.Identity()
    assert pair.module.eval()(torch.ones(1, 2)).shape == (1, 2)
    pair.ours.state_dict()
    pair.module.head = head
    del copy.deepcopy(pair.module).head
    pair.train(1)
    pair.compare()


def test_an_ema_of_the_other_part_has_its_values(pair, client):
    with pair.kind.make(pair.model.body, client=client) as part:
        for _ in range(3):
            pair.train(1)
            pair.kind.update(part, pair.model.body)
        torch.testing.assert_close(getattr(part, pair.attribute).state_dict(), pair.module.body.state_dict())


def fuse(module):
    module.body, module.norm = fuse_linear_bn_eval(module.body.eval(), module.norm.eval()), nn.Identity()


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
