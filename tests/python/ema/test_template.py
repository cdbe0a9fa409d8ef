"""The copy of a model that its EMA takes in the constructor: it has no weights, and the model may do what it likes afterwards."""

import gc
import weakref

import emad.torch
import pytest
import torch
import torchscript
from emad._models.template import Template
from models import assert_same
from torch import nn

LARGE = 1 << 15


def tensors_of_their_own():
    """The bytes of all tensors in this process that have memory, each view counted once."""
    gc.collect()
    found = (one for one in gc.get_objects() if type(one) in (torch.Tensor, nn.Parameter) and one.device.type == "cpu")
    return sum(
        {one.data_ptr(): one.numel() * one.element_size() for one in found if one.layout is torch.strided}.values()
    )


def heavy():
    model = nn.Sequential(nn.Linear(LARGE, 2), torchscript.script(nn.Linear(2, LARGE)), nn.LSTM(2, 128))
    model.register_buffer("mask", torch.rand(LARGE), persistent=False)
    model.table, model.more, model.teacher = torch.rand(LARGE), {"rows": [torch.rand(LARGE)]}, [nn.Linear(LARGE, 2)]
    model.computed = model[0].weight * 2
    return model


@pytest.mark.filterwarnings("ignore::DeprecationWarning", "ignore::FutureWarning")
def test_a_template_takes_no_memory_and_its_module_shares_none():
    model = heavy()
    before = tensors_of_their_own()
    template = Template(model, {})
    assert tensors_of_their_own() - before < LARGE
    module = template.module(model, {}, None)
    assert_same(module.state_dict(), model.state_dict())
    for part in (lambda one: one.mask, lambda one: one.table, lambda one: one.more["rows"][0], lambda one: one.teacher[0].weight,
                 lambda one: one.computed, lambda one: one[1].weight, lambda one: one[2].all_weights[0][1]):  # fmt: skip
        assert torch.equal(part(module), part(model)) and part(module).data_ptr() != part(model).data_ptr()
    x = torch.randn(3, 2)
    assert torch.equal(module[2](x)[0], model[2](x)[0])


def test_weights_that_the_model_has_replaced_are_freed(client, name):
    model = nn.Linear(4, 4)
    with emad.torch.ModelEMA(model, name=name, client=client) as ema:
        first, model.weight = weakref.ref(model.weight), nn.Parameter(torch.ones(4, 4))
        ema.update(model)
        ema.flush()
        gc.collect()
        assert first() is None


def remove_head(model):
    model[1] = nn.Identity()


def resize_head(model):
    model[1] = nn.Linear(4, 9)


def remove_parametrization(model):
    nn.utils.remove_spectral_norm(model[0])


@pytest.mark.parametrize(
    "change", [remove_head, resize_head, remove_parametrization, nn.Module.half, lambda model: model.to("meta")]
)
def test_the_averaged_module_is_first_read_when_the_model_has_become_another(client, name, change):
    model = nn.Sequential(nn.utils.spectral_norm(nn.Linear(4, 4)), nn.Linear(4, 2))
    with emad.torch.ModelEMA(model, name=name, client=client) as ema:
        ema.update(model)
        expected = ema.state_dict()["ema"]
        change(model)
        assert_same(ema.ema.state_dict(), expected)
        assert ema.ema(torch.ones(4)).shape == (2,)


@pytest.mark.parametrize("kind", [emad.torch.AveragedModel, emad.torch.ModelEmaV3])
def test_changing_mode_and_dtype_waits_for_the_first_read(client, name, kind):
    with kind(heavy()[0], name=name, client=client) as ema:
        before = tensors_of_their_own()
        nn.Sequential(ema).eval().double().train()
        assert tensors_of_their_own() - before < LARGE
        assert ema.module.training and ema.module.weight.dtype == torch.float64


def test_attributes_that_a_script_gives_a_wrapper_reach_the_averaged_module(client, name):
    model = nn.DataParallel(nn.Linear(2, 2))
    model.names, model.stride = ["cat", "dog"], 32
    with emad.torch.ModelEMA(model, name=name, client=client) as ema:
        ema.update_attr(model)
        assert (ema.ema.names, ema.ema.stride) == (["cat", "dog"], 32) and not hasattr(ema.ema, "device_ids")
