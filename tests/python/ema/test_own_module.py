"""Models with a child of their own that is called "module", as wrappers call what they wrap, beside tensors of the same names."""

import copy

import emad.migrate
import pytest
import torch
from emad.torch import AveragedModel, ExponentialMovingAverage, ModelEMA, ModelEmaV3
from models import InProcess, assert_same
from torch.optim import swa_utils


class Scaled(torch.nn.Module):
    def __init__(self, inner):
        super().__init__()
        self.module = inner
        self.weight = torch.nn.Parameter(torch.rand(3))
        self.register_buffer("bias", torch.rand(3))

    def forward(self, inputs):
        return self.module(inputs * self.weight + self.bias)


def linear():
    return torch.nn.Linear(3, 3)


MODELS = {
    "a model": lambda: Scaled(linear()),
    "layers": lambda: torch.nn.Sequential(Scaled(linear()), Scaled(linear())),
    "one in another": lambda: Scaled(Scaled(linear())),
    "without namesakes": lambda: torch.nn.Sequential(torch.nn.ModuleDict({"module": linear()})),
    "in a wrapper": lambda: torch.nn.DataParallel(Scaled(linear())),
}


@pytest.fixture(params=MODELS)
def model(request):
    torch.manual_seed(0)
    return MODELS[request.param]()


def change(model):
    with torch.no_grad():
        for tensor in model.state_dict().values():
            tensor.add_(torch.rand(tensor.shape))


def inner(model):
    return model.module if isinstance(model, torch.nn.DataParallel) else model


def test_each_tensor_has_its_own_average(client, name, model):
    reference = InProcess(inner(model))
    with ModelEMA(model, name=name, client=client) as average:
        for _ in range(3):
            change(model)
            average.update(model)
            reference.update(inner(model))
        assert_same(average.ema.state_dict(), reference.ema.state_dict())
        with average.average_parameters(model):
            assert_same(inner(model).state_dict(), reference.ema.state_dict())
        state = copy.deepcopy(average.state_dict())
        change(model)
        average.update(model)
        average.load_state_dict(state)
        assert_same(average.ema.state_dict(), reference.ema.state_dict())
        average.flush()
        with client.view(name) as view:
            change(model)
            view.load_into(model)
            assert_same(inner(model).state_dict(), reference.ema.state_dict())
            loaded = emad.migrate.load(dict(view.state_dict()), module=model)
    written = emad.migrate.export(loaded, "averaged-model", module=model, updates=3)
    del written["n_averaged"]
    assert_same(written, {f"module.{key}": value for key, value in reference.ema.state_dict().items()})


def test_states_go_there_and_back(client, name, model):
    reference = swa_utils.AveragedModel(inner(model), use_buffers=True)
    with AveragedModel(model, use_buffers=True, name=name, client=client) as average:
        change(model)
        average.update_parameters(model)
        reference.update_parameters(inner(model))
        assert_same(average.state_dict(), reference.state_dict())
        change(reference.module)
        answer = average.load_state_dict(reference.state_dict())
        assert not answer.missing_keys and not answer.unexpected_keys
        assert_same(average.state_dict(), reference.state_dict())


def test_model_ema_v3_and_exponential_moving_average_take_such_models_too(client, name, model):
    with ModelEmaV3(model, decay=0.5, name=name, client=client) as average:
        change(model)
        average.update(model, step=1)
        assert list(average.module.state_dict()) == list(inner(model).state_dict())
    named = ExponentialMovingAverage(
        model.parameters(), decay=0.5, name=f"{name}/parameters", client=client, module=model
    )
    named.update()
    assert [tensor.shape for tensor in named.shadow_params] == [tensor.shape for tensor in model.parameters()]
    named.close()


def test_masters_stand_for_the_tensors_of_their_names(client, name):
    model = Scaled(linear())
    masters = {"module.weight": torch.full((3, 3), 2.0), "weight": torch.full((3,), 4.0)}
    with ModelEMA(model, schedule="constant:decay=0", weights=masters, name=name, client=client) as average:
        average.update(model)
        state = average.ema.state_dict()
        assert state["module.weight"].unique().tolist() == [2] and state["weight"].unique().tolist() == [4]


@pytest.mark.parametrize("prefix", ["", "module.", "_orig_mod.", "_orig_mod.module."])
def test_the_module_loads_states_with_and_without_a_wrapper_s_prefix(client, name, prefix):
    model, other = (torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.BatchNorm1d(3)) for _ in range(2))
    state = other.state_dict(prefix=prefix)
    with AveragedModel(torch.nn.DataParallel(model), name=name, client=client) as averaged:
        averaged.module.load_state_dict(state)
        assert torch.equal(averaged.state_dict()["module.0.weight"], state[f"{prefix}0.weight"])
        assert not copy.deepcopy(averaged.module)._load_state_dict_pre_hooks
