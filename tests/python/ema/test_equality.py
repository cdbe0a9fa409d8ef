"""The average of emad.torch.ModelEMA is that of the class in PyTorch, bit for bit."""

import pytest
import torch
from models import InProcess, WithBuffers, adds_products_unrounded, assert_same, train_step
from peers import timm_class, torch_ema_class
from torch.optim import swa_utils

import emad.torch


@pytest.mark.long
@pytest.mark.parametrize("asynchronous", [False, True], ids=["synchronous", "asynchronous"])
def test_a_thousand_updates_are_equal_to_the_last_bit(client, name, asynchronous):
    torch.manual_seed(7)
    generator = torch.Generator().manual_seed(7)
    model = WithBuffers()
    optimizer = torch.optim.SGD(model.parameters(), lr=0.01, momentum=0.9)
    reference = InProcess(model, decay=0.999, tau=100)
    ema = emad.torch.ModelEMA(
        model, 0.999, tau=100, optimizer=optimizer if asynchronous else None, name=name, client=client
    )
    with ema:
        for count in range(1, 1001):
            train_step(model, optimizer, generator)
            reference.update(model)
            ema.update(model)
            if count in (1, 2, 10, 500, 1000):
                assert_same(ema.ema.state_dict(), reference.ema.state_dict())
        assert ema.updates == reference.updates == 1000
    assert reference.ema.norm.num_batches_tracked == 0  # frozen at the start, as the original does


@pytest.mark.parametrize("decay, tau, updates", [(0.9999, 2000, 0), (0.5, 1, 0), (0.9, 30, 12345)])
def test_averages_are_equal_to_the_last_bit_with_any_decay_and_tau(client, name, decay, tau, updates):
    torch.manual_seed(1)
    model = WithBuffers()
    reference = InProcess(model, decay, updates, tau)
    with emad.torch.ModelEMA(model, decay, updates=updates, tau=tau, name=name, client=client) as ema:
        for _ in range(50):
            with torch.no_grad():
                for parameter in model.parameters():
                    parameter.add_(torch.randn_like(parameter), alpha=0.1)
            reference.update(model)
            ema.update(model)
        assert ema.updates == updates + 50
        assert_same(ema.ema.state_dict(), reference.ema.state_dict())


def test_averages_of_float64_weights_are_equal_to_the_last_bit(client, name):
    torch.manual_seed(3)
    model = WithBuffers().double()
    reference = InProcess(model, 0.99, 0, 10)
    with emad.torch.ModelEMA(model, 0.99, tau=10, name=name, client=client) as ema:
        for _ in range(100):
            with torch.no_grad():
                for parameter in model.parameters():
                    parameter.add_(torch.randn_like(parameter), alpha=0.1)
            reference.update(model)
            ema.update(model)
        assert_same(ema.ema.state_dict(), reference.ema.state_dict())


@pytest.mark.skipif(not adds_products_unrounded(), reason="this processor has no fused multiply-add")
def test_averages_are_equal_to_those_of_the_loop_in_many_training_scripts(client, name):
    torch.manual_seed(4)
    model = torch.nn.Linear(100, 7)
    average = [parameter.detach().clone() for parameter in model.parameters()]
    schedule = "constant:decay=0.999,form=mul-fused"
    with emad.torch.ModelEMA(model, schedule=schedule, name=name, client=client) as ema, torch.no_grad():
        for _ in range(50):
            for kept, parameter in zip(average, model.parameters()):
                parameter.add_(torch.randn_like(parameter), alpha=0.1)
                kept.mul_(0.999).add_(parameter, alpha=1 - 0.999)
            ema.update(model)
        for kept, parameter in zip(average, ema.ema.parameters()):
            assert torch.equal(kept, parameter)


# An original, and its drop-in: how to make one, what updates it, and the average as a state.


def yolo(model):
    reference = InProcess(model, 0.99, tau=10)
    return reference.update, lambda: reference.ema.state_dict()


def our_yolo(model, **options):
    ema = emad.torch.ModelEMA(model, 0.99, tau=10, **options)
    return ema.update, lambda: ema.ema.state_dict()


def torch_moving(model):
    average = swa_utils.AveragedModel(model, multi_avg_fn=swa_utils.get_ema_multi_avg_fn(0.9), use_buffers=True)
    return average.update_parameters, average.state_dict


def our_moving(model, **options):
    average = emad.torch.AveragedModel(model, avg_fn=emad.torch.ema(0.9), use_buffers=True, **options)
    return average.update_parameters, average.state_dict


def torch_equal_weights(model):
    average = swa_utils.AveragedModel(model)
    return average.update_parameters, average.state_dict


def our_equal_weights(model, **options):
    average = emad.torch.AveragedModel(model, **options)
    return average.update_parameters, average.state_dict


def timm(model):
    average = timm_class()(model, decay=0.9, use_warmup=True, stochastic_rounding=False)
    return average.update, average.state_dict


def our_timm(model, **options):
    average = emad.torch.ModelEmaV3(model, decay=0.9, use_warmup=True, **options)
    return average.update, average.state_dict


def torch_ema(model):
    average = torch_ema_class()(model.parameters(), 0.95)
    return lambda _: average.update(), lambda: dict(enumerate(average.shadow_params))


def our_torch_ema(model, **options):
    average = emad.torch.ExponentialMovingAverage(model.parameters(), 0.95, **options)
    dtype = next(model.parameters()).dtype
    return lambda _: average.update(), lambda: {index: one.to(dtype) for index, one in enumerate(average.shadow_params)}


def torchs_own(kind, **arguments):
    """One of torch's averaging functions, given to both."""

    def make(average_kind):
        def made(model, **options):
            argument = "multi_avg_fn" if "multi" in kind else "avg_fn"
            average = average_kind(model, **{argument: getattr(swa_utils, kind)(**arguments)}, **options)
            return average.update_parameters, average.state_dict

        return made

    return make(swa_utils.AveragedModel), make(emad.torch.AveragedModel)


PAIRS = {
    "ModelEMA": (yolo, our_yolo),
    "AveragedModel": (torch_moving, our_moving),
    "AveragedModel-equal": (torch_equal_weights, our_equal_weights),
    "AveragedModel-ema": torchs_own("get_ema_avg_fn", decay=0.95),
    "AveragedModel-swa": torchs_own("get_swa_avg_fn"),
    "AveragedModel-multi-swa": torchs_own("get_swa_multi_avg_fn"),
    "ModelEmaV3": (timm, our_timm),
    "ExponentialMovingAverage": (torch_ema, our_torch_ema),
}


@pytest.mark.long
@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16, torch.float32], ids=str)
@pytest.mark.parametrize("kind", PAIRS)
def test_each_drop_in_rounds_as_its_original_does(client, name, kind, dtype):
    torch.manual_seed(5)
    model = WithBuffers(width=37).to(dtype)
    original, drop_in = PAIRS[kind]
    (update, state), (our_update, our_state) = original(model), drop_in(model, precision="model", name=name, client=client)
    for _ in range(60):
        for tensor in model.state_dict().values():
            if tensor.is_floating_point():
                tensor.add_(torch.randn(tensor.shape).to(dtype), alpha=0.1)
        update(model)
        our_update(model)
    assert_same(our_state(), state())


def test_half_precision_weights_have_a_finer_average_unless_told_otherwise(client, name):
    """At a decay of 0.9999 an average in bfloat16 never leaves its start."""
    model = torch.nn.Linear(4, 4).bfloat16()
    start = {key: tensor.clone() for key, tensor in model.state_dict().items()}
    options = {"decay": 0.9999, "tau": 0.01, "client": client}
    with emad.torch.ModelEMA(model, name=name, **options) as fine:
        with emad.torch.ModelEMA(model, name=f"{name}-model", precision="model", **options) as coarse, torch.no_grad():
            for parameter in model.parameters():
                parameter.mul_(1.5)
            for _ in range(200):
                fine.update(model)
                coarse.update(model)
            assert_same(coarse.ema.state_dict(), start)
            assert not torch.equal(fine.ema.weight, start["weight"])
