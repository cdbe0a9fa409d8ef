"""Tensors that are replaced or moved between two updates are noticed, although nobody looks at each of them."""

import warnings

import emad
import pytest
import torch
from conftest import WAIT_SECONDS
from emad._ema.write_check import CHECKED_STEPS
from emad.torch import ModelEMA
from torch.nn import BatchNorm1d, Linear, Parameter, Sequential


def layers():
    return Sequential(Linear(4, 4, bias=False), BatchNorm1d(4), Sequential(Linear(4, 4)))


def other(model):
    return torch.rand_like(model[0].weight)


def exchange(model):
    """Puts another parameter into the same Python object."""
    torch.utils.swap_tensors(model[0].weight, Parameter(other(model)))


CHANGES = {
    "nothing": lambda model: None,
    "values": lambda model: model[0].weight.data.copy_(other(model)),
    "a parameter": lambda model: setattr(model[0], "weight", Parameter(other(model))),
    "a buffer": lambda model: setattr(model[1], "running_mean", torch.rand(4)),
    "memory": lambda model: setattr(model[0].weight, "data", other(model)),
    "what is in a parameter": exchange,
    "order in memory": lambda model: setattr(model[0].weight, "data", model[0].weight.data.t()),
    "a module": lambda model: setattr(model, "2", Sequential(Linear(4, 4))),
    "an inner module": lambda model: setattr(model[2], "0", Linear(4, 4)),
}


def step(ema, model):
    """Updates the average, and waits until the next update can be pushed at once."""
    ema.update(model)
    ema.fence()
    ema._engine.session.trainer._background.settle()


def test_whatever_is_replaced_is_averaged_at_the_next_update(client, name):
    model = layers()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    options = {"optimizer": optimizer, "non_blocking": True, "name": name, "client": client}
    with ModelEMA(model, schedule="constant:decay=0", **options) as ema:
        for what, change in 2 * list(CHANGES.items()):
            for _ in range(3):
                step(ema, model)
            change(model)
            ema.update(model)
            ema.flush(WAIT_SECONDS)
            with client.view(name) as view:
                for key, value in model.state_dict().items():
                    if value.is_floating_point():
                        assert torch.equal(view.state_dict()[key], value), (what, key)


def test_the_weights_are_averaged_after_other_values_were_made_the_average(client, name):
    model = layers()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with ModelEMA(model, client=client, name=name, optimizer=optimizer, schedule="constant:decay=0") as ema:
        for _ in range(3):
            step(ema, model)
        with torch.no_grad():
            ema.ema[0].weight.fill_(3)
        with ema.average_parameters(model):
            assert (model[0].weight == 3).all()
        step(ema, model)
        assert torch.equal(ema.ema[0].weight, model[0].weight)


def test_an_update_counts_once_where_ctrl_c_comes_right_behind_its_push(client, name, monkeypatch):
    def interrupted(begin):
        def begin_and_raise(*arguments):
            assert begin(*arguments) == 0
            raise KeyboardInterrupt

        return begin_and_raise

    model = layers()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    schedule = "constant:decay=0"
    with ModelEMA(model, client=client, name=name, optimizer=optimizer, non_blocking=True, schedule=schedule) as ema:
        for _ in range(CHECKED_STEPS):
            step(ema, model)
        library = ema._engine.session.trainer._library
        with monkeypatch.context() as patch, pytest.raises(KeyboardInterrupt):
            patch.setattr(library, "emad_push_begin", interrupted(library.emad_push_begin))
            ema.update(model)
        with warnings.catch_warnings():
            warnings.simplefilter("error")
            model[0].weight.grad = torch.ones(4, 4)
            optimizer.step()  # waits for the copy
            step(ema, model)
            assert torch.equal(ema.ema[0].weight, model[0].weight)
        with client.view(name) as view:
            assert view.step == ema.updates == CHECKED_STEPS + 2


def test_an_update_after_close_raises(client, name):
    model = layers()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with ModelEMA(model, client=client, name=name, optimizer=optimizer) as ema:
        for _ in range(3):
            step(ema, model)
    with pytest.raises(emad.ClosedError, match=name):
        ema.update(model)


def test_a_parameter_in_a_module_that_had_none_is_noticed_at_the_next_update(client, name):
    model = Sequential(Linear(4, 4), torch.nn.ReLU())
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with ModelEMA(model, optimizer=optimizer, name=name, client=client) as ema:
        for _ in range(4):
            step(ema, model)
        model[1].slope = Parameter(torch.ones(1))
        with pytest.raises(emad.ManifestError, match="'1.slope'.*resume='adapt'"):
            step(ema, model)


def test_a_module_that_is_put_into_the_table_of_children_is_averaged_at_the_next_update(client, name):
    """So torch.ao.quantization exchanges modules, and PyTorch calls no hook then."""
    model = Sequential(*(Linear(2, 2) for _ in range(100)))
    with ModelEMA(model, schedule="constant:decay=0", name=name, client=client) as ema:
        for _ in range(3):
            ema.update(model)
            ema.update(model)
            model._modules["99"] = Linear(2, 2)
            ema.update(model)
            assert torch.equal(ema.ema[99].weight, model[99].weight)


def test_a_parameter_in_the_place_of_none_is_noticed_at_the_next_update(client, name):
    model = Sequential(Linear(2, 2), *(BatchNorm1d(2, affine=False, track_running_stats=False) for _ in range(100)))
    with ModelEMA(model, name=name, client=client) as ema:
        ema.update(model)
        model[100].bias = Parameter(torch.ones(2))
        with pytest.raises(emad.ManifestError, match="'100.bias'.*resume='adapt'"):
            ema.update(model)
