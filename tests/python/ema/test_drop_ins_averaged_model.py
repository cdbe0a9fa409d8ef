"""emad.torch.AveragedModel beside torch's class of that name."""

import copy
import math

import pytest
import torch
from models import WithBuffers, assert_close, assert_same, change, train_step
from torch.optim import swa_utils

import emad.torch
from emad.torch import AveragedModel, ExponentialMovingAverage


def warmed_up(averages, weights, count):
    """A multi_avg_fn as people write them."""
    decay = min(0.9, (1 + int(count)) / (10 + int(count)))
    for average, weight in zip(averages, weights):
        average.mul_(decay).add_(weight, alpha=1 - decay)


# The arguments of our class, and those of torch's.
STRATEGIES = {
    "default": lambda: ({}, {}),
    "swa": lambda: ({"avg_fn": emad.torch.swa()}, {}),
    "ema": lambda: ({"avg_fn": emad.torch.ema(0.9)}, {"multi_avg_fn": swa_utils.get_ema_multi_avg_fn(0.9)}),
    "specification": lambda: ({"avg_fn": "averaged-model:decay=0.9"}, {"multi_avg_fn": swa_utils.get_ema_multi_avg_fn(0.9)}),
    "torch's ema": lambda: ({"avg_fn": swa_utils.get_ema_avg_fn(0.9)},) * 2,
    "torch's multi ema": lambda: ({"multi_avg_fn": swa_utils.get_ema_multi_avg_fn(0.9)},) * 2,
    "torch's swa": lambda: ({"avg_fn": swa_utils.get_swa_avg_fn()},) * 2,
    "torch's multi swa": lambda: ({"multi_avg_fn": swa_utils.get_swa_multi_avg_fn()},) * 2,
    "one's own": lambda: ({"avg_fn": lambda average, weight, _: 0.1 * average + 0.9 * weight, "use_buffers": True},) * 2,
    "one's own multi": lambda: ({"multi_avg_fn": warmed_up},) * 2,
}


@pytest.mark.parametrize("strategy", STRATEGIES)
def test_averaged_model_averages_as_torch_s(client, name, model, strategy):
    ours, theirs = STRATEGIES[strategy]()
    generator = torch.Generator().manual_seed(1)
    reference = swa_utils.AveragedModel(model, **theirs)
    with AveragedModel(model, name=name, client=client, **ours) as averaged:
        assert_close(averaged.state_dict(), reference.state_dict())
        for count in range(1, 8):
            change(model, generator)
            averaged.update_parameters(model)
            reference.update_parameters(model)
            assert int(averaged.n_averaged) == count
            assert_same(averaged.state_dict(), reference.state_dict())


@pytest.mark.parametrize("schedule", [emad.torch.ema(0.9), "constant:decay=0.9", "keras:momentum=0.9;average=head.*"])
def test_averaged_model_averages_buffers_on_request(client, name, model, schedule):
    """Also by schedules that have no setting for buffers."""
    generator = torch.Generator().manual_seed(1)
    reference = swa_utils.AveragedModel(model, avg_fn=swa_utils.get_ema_avg_fn(0.9), use_buffers=True)
    reference.update_parameters(model)
    with AveragedModel(model, avg_fn=schedule, use_buffers=True, name=name, client=client) as averaged:
        averaged.update_parameters(model)  # this first update copies, or averages equal values
        for _ in range(5):
            change(model, generator)
            averaged.update_parameters(model)
            reference.update_parameters(model)
        found, expected = averaged.state_dict(), reference.state_dict()
        for state in (found, expected):
            del state["module.norm.num_batches_tracked"]  # torch averages integers too, and cuts off their fractions
        assert_close(found, expected)


def test_averaged_model_has_the_model_s_buffers_that_are_not_persistent(client, name, model):
    """As in torch's class: a training may change these buffers, before and after the average was first looked at."""
    model.register_buffer("scale", torch.zeros(2), persistent=False)
    model.register_buffer("cache", torch.zeros(2), persistent=False)
    reference = swa_utils.AveragedModel(model)
    with AveragedModel(model, name=name, client=client) as averaged, torch.inference_mode(False):
        for _ in range(2):
            assert torch.equal(averaged.module.scale, model.scale)
            model.scale += 1
            averaged.update_parameters(model)
            reference.update_parameters(model)
            assert torch.equal(averaged.module.scale, reference.module.scale)
        averaged.module.cache = torch.ones(3)  # as a forward pass with a longer input leaves it
        averaged.update_parameters(model)
        assert torch.equal(averaged.module.cache, torch.ones(3))
        with torch.inference_mode():
            averaged.module.scale = model.scale + 1
        averaged.update_parameters(model)
        assert torch.equal(averaged.module.scale, model.scale)
        model.cache = None  # as a model without a cache leaves it until the next input
        averaged.update_parameters(model)
        torch.nn.init.constant_(next(averaged.module.parameters()), 1e6)
        averaged.update_parameters(model)
        assert next(averaged.module.parameters()).min() > 1e5


def test_averaged_model_is_a_module_like_torch_s(client, name, model):
    reference = swa_utils.AveragedModel(model)
    images = torch.randn(4, 1, 6, 6)
    with AveragedModel(model, name=name, client=client) as averaged:
        assert isinstance(averaged, torch.nn.Module)
        for one in (averaged, reference):
            one.update_parameters(model)
            one.eval()
        assert not averaged.module.training and model.training
        assert averaged.module is averaged.module and averaged.module is not model
        assert torch.equal(averaged(images), reference(images))
        assert [key for key, _ in averaged.named_parameters()] == [key for key, _ in reference.named_parameters()]
        assert [key for key, _ in averaged.named_buffers()] == [key for key, _ in reference.named_buffers()]
        assert [key for key, _ in averaged.named_modules()] == [key for key, _ in reference.named_modules()]
        assert len(list(averaged.parameters())) == len(list(model.parameters()))
        averaged.train()
        assert averaged.module.training
        averaged.double()
        assert averaged.module.head.weight.dtype == torch.float64
        model.head.weight.data.fill_(2)
        averaged.update_parameters(model)
        assert averaged.module.head.weight.dtype == torch.float64
        torch.testing.assert_close(averaged.module.head.weight, (reference.module.head.weight.double() + 2) / 2)


def test_averaged_model_follows_updates_whichever_way_it_is_asked(client, name, model):
    ways = {
        "module": lambda averaged: averaged.module.head.bias,
        "parameters": lambda averaged: list(averaged.parameters())[-1],
        "named_parameters": lambda averaged: dict(averaged.named_parameters())["module.head.bias"],
        "modules": lambda averaged: [one for one in averaged.modules() if isinstance(one, torch.nn.Linear)][0].bias,
        "state_dict": lambda averaged: averaged.state_dict()["module.head.bias"],
    }
    with AveragedModel(model, avg_fn=emad.torch.ema(0), name=name, client=client) as averaged:
        for value, ask in enumerate(ways.values()):
            model.head.bias.data.fill_(value)
            averaged.update_parameters(model)
            assert (ask(averaged) == value).all()
            model.head.bias.data.fill_(value + 0.5)
            averaged.update_parameters(model)
            assert (averaged(torch.zeros(1, 1, 6, 6)) != 0).any()
            assert (averaged.module.head.bias == value + 0.5).all()


def test_an_average_asked_for_in_inference_mode_is_brought_up_to_date_outside(client, name, model):
    with AveragedModel(model, name=name, client=client) as averaged:
        for _ in range(2):
            with torch.no_grad():
                model.head.bias.add_(1)
            averaged.update_parameters(model)
            with torch.inference_mode():
                averaged(torch.zeros(1, 1, 6, 6))
            assert list(averaged.state_dict())[0] == "n_averaged"
        torch.testing.assert_close(averaged.module.head.bias, model.head.bias - 0.5)


def test_update_bn_works_on_an_averaged_model(client, name, model):
    reference = swa_utils.AveragedModel(model)
    batches = [torch.randn(8, 1, 6, 6) for _ in range(4)]
    with AveragedModel(model, name=name, client=client) as averaged:
        for one in (averaged, reference):
            one.update_parameters(model)
            swa_utils.update_bn(batches, one)
        assert_close(averaged.state_dict(), reference.state_dict())


@pytest.mark.parametrize("asynchronous", [False, True], ids=["synchronous", "asynchronous"])
def test_averaged_model_has_the_values_of_torch_s_at_every_step_of_a_training(client, name, model, asynchronous):
    generator = torch.Generator().manual_seed(0)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    reference = swa_utils.AveragedModel(model, multi_avg_fn=swa_utils.get_ema_multi_avg_fn(0.9))
    arguments = {"optimizer": optimizer} if asynchronous else {}
    with AveragedModel(model, avg_fn=emad.torch.ema(0.9), name=name, client=client, **arguments) as averaged:
        for _ in range(10):
            train_step(model, optimizer, generator)
            averaged.update_parameters(model)
            reference.update_parameters(model)
        assert_close(averaged.state_dict(), reference.state_dict())
        with averaged.average_parameters(model):
            assert_close(model.state_dict(), reference.module.state_dict())


def test_wrapped_models_have_the_names_of_what_they_wrap(client, name, model):
    outer = torch.nn.DataParallel(model)
    with AveragedModel(outer, name=name, client=client) as averaged:
        averaged.update_parameters(outer)
        averaged.update_parameters(model)
        assert type(averaged.module) is WithBuffers
        assert set(averaged.state_dict()) == {"n_averaged"} | {f"module.{key}" for key in model.state_dict()}


def test_torch_s_averaged_model_loads_the_state(client, name, model, tmp_path):
    generator = torch.Generator().manual_seed(1)
    reference = swa_utils.AveragedModel(model)
    with AveragedModel(model, name=name, client=client) as averaged:
        for _ in range(3):
            change(model, generator)
            averaged.update_parameters(model)
            reference.update_parameters(model)
        torch.save(averaged.state_dict(), tmp_path / "state.pt")
    resumed = swa_utils.AveragedModel(WithBuffers())
    resumed.load_state_dict(torch.load(tmp_path / "state.pt"))
    assert int(resumed.n_averaged) == 3
    assert_close(resumed.state_dict(), reference.state_dict())


@pytest.mark.parametrize("strategy", ["default", "ema"])
def test_averaged_model_goes_on_from_a_state_of_torch_s(client, name, model, strategy):
    ours, theirs = STRATEGIES[strategy]()
    generator = torch.Generator().manual_seed(1)
    reference = swa_utils.AveragedModel(model, **theirs)
    for _ in range(3):
        change(model, generator)
        reference.update_parameters(model)
    with AveragedModel(WithBuffers(), name=name, client=client, **ours) as averaged:
        averaged.load_state_dict(copy.deepcopy(reference.state_dict()))
        assert_same(averaged.state_dict(), reference.state_dict())
        for _ in range(4):
            change(model, generator)
            averaged.update_parameters(model)
            reference.update_parameters(model)
        assert int(averaged.n_averaged) == 7
        assert_close(averaged.state_dict(), reference.state_dict())


def test_states_of_another_precision_are_loaded(client, name, model):
    state = swa_utils.AveragedModel(model).state_dict()
    state["n_averaged"] += 3
    shadows = {"decay": 0.9, "num_updates": 3, "shadow_params": list(model.parameters()), "collected_params": None}
    expected = model.head.weight.bfloat16().float()
    model.bfloat16()
    with AveragedModel(model, name=name, client=client) as averaged:
        averaged.load_state_dict(state)
        assert torch.equal(averaged.module.head.weight.float(), expected)
    with ExponentialMovingAverage(model.parameters(), 0.9, module=model, name=f"{name}/ema", client=client) as ema:
        ema.load_state_dict({**shadows, "shadow_params": [one.float() for one in shadows["shadow_params"]]})
        with client.view(f"{name}/ema") as view:
            assert torch.equal(view.state_dict()["head.weight"], expected)


def test_a_state_before_the_first_update_is_taken_over(client, name, model):
    reference = swa_utils.AveragedModel(WithBuffers())
    with AveragedModel(model, name=name, client=client) as averaged:
        averaged.update_parameters(model)
        averaged.load_state_dict(reference.state_dict())
        assert int(averaged.n_averaged) == 0
        assert_same(averaged.state_dict(), reference.state_dict())
        averaged.update_parameters(model)
        assert_same(averaged.module.state_dict(), model.state_dict())


def test_an_averaged_model_is_loaded_as_a_part_of_another_module(client, name, model):
    state = torch.nn.ModuleDict({"ema": swa_utils.AveragedModel(WithBuffers())}).state_dict()
    with AveragedModel(model, name=name, client=client) as averaged:
        whole = torch.nn.ModuleDict({"ema": averaged})
        averaged.update_parameters(model)
        whole.load_state_dict(state)
        assert int(averaged.n_averaged) == 0
        assert_same(whole.state_dict(), state)
        del state["ema.module.head.bias"]
        with pytest.raises(RuntimeError, match="head.bias"):
            whole.load_state_dict(state)


def test_states_that_do_not_fit_an_averaged_model_are_refused(client, name, model):
    state = swa_utils.AveragedModel(model).state_dict()
    with AveragedModel(model, name=name, client=client) as averaged:
        with pytest.raises(emad.ManifestError, match="n_averaged"):
            averaged.load_state_dict(model.state_dict())
        less = {key: value for key, value in state.items() if key != "module.head.bias"}
        with pytest.raises(emad.ManifestError, match="head.bias"):
            averaged.load_state_dict(less)
        for given, strict in ((state, True), ({**less, "module.other": torch.zeros(1)}, False)):
            assert averaged.load_state_dict(given, strict) == swa_utils.AveragedModel(model).load_state_dict(given, strict)
        with pytest.raises(emad.ManifestError, match="other"):
            averaged.load_state_dict({**state, "module.other": torch.zeros(1)})


def test_a_named_averaged_model_is_continued(client, name, model):
    with AveragedModel(model, name=name, client=client) as averaged:
        averaged.update_parameters(model)
        averaged.update_parameters(model)
    with AveragedModel(model, name=name, client=client) as averaged:
        assert int(averaged.n_averaged) == 2
    with AveragedModel(model, name=name, client=client, resume="never") as averaged:
        assert int(averaged.n_averaged) == 0


def test_a_function_of_one_s_own_goes_on_from_what_the_average_is(client, name, model):
    """The function gets the present average also after a restart, a load_state_dict(), and values written into the averaged model."""
    function = {"avg_fn": lambda average, weight, count: average + (weight - average) / (count + 2)}
    reference, generator = swa_utils.AveragedModel(model, **function), torch.Generator().manual_seed(1)

    def update(averaged):
        for _ in range(2):
            change(model, generator)
            averaged.update_parameters(model)
            reference.update_parameters(model)
        assert_same(dict(averaged.named_parameters()), dict(reference.named_parameters()))
        assert int(averaged.n_averaged) == int(reference.n_averaged)

    with AveragedModel(model, name=name, client=client, **function) as averaged:
        update(averaged)
    with AveragedModel(model, name=name, client=client, resume="must", **function) as averaged:
        update(averaged)
        for one in (averaged, reference):
            torch.nn.init.ones_(one.module.head.weight)
        update(averaged)
        other = WithBuffers().state_dict()
        for one in (averaged, reference):
            one.load_state_dict({"n_averaged": torch.tensor(5), **{f"module.{key}": value for key, value in other.items()}})
        update(averaged)
        model.more = torch.nn.Linear(1, 1)
        with pytest.raises(emad.ManifestError, match=r"'more\..*resume='adapt'"):
            averaged.update_parameters(model)


def test_a_function_of_one_s_own_gets_no_weights_that_are_no_numbers(client, name, model):
    """One bad batch would make such an average NaN for ever. A mask of minus infinity is no bad batch."""
    model.register_buffer("mask", torch.full((2, 2), -math.inf))
    function = {"avg_fn": lambda average, weight, count: average / 2 + weight / 2, "use_buffers": True}
    reference, generator = swa_utils.AveragedModel(model, **function), torch.Generator().manual_seed(1)
    with AveragedModel(model, name=name, client=client, guards="nonfinite=refuse", **function) as averaged:
        for bad in (math.nan, None, None, math.inf, None):
            change(model, generator)
            if bad is None:
                averaged.update_parameters(model)
                reference.update_parameters(model)
                continue
            good = copy.deepcopy(model.state_dict())
            with torch.no_grad():
                model.norm.running_mean[0] = bad
            with pytest.warns(RuntimeWarning, match="'norm.running_mean' of the model holds NaN or infinity; training continues"):
                averaged.update_parameters(model)
            model.load_state_dict(good)
        assert int(averaged.n_averaged) == 3
        assert_same(averaged.state_dict(), reference.state_dict())


@pytest.mark.parametrize("strategy", ["default", "ema", "one's own"])
def test_a_count_that_is_set_takes_effect(client, name, model, strategy):
    """torchvision's train.py sets the count to 0 after each update while the learning rate warms up."""
    ours, theirs = STRATEGIES[strategy]()
    generator, reference = torch.Generator().manual_seed(1), swa_utils.AveragedModel(model, **theirs)
    with AveragedModel(model, name=name, client=client, **ours) as averaged:
        for count in (0, 0, None, None, 3, None):
            change(model, generator)
            for one in (averaged, reference):
                one.update_parameters(model)
                if count is not None:
                    one.n_averaged.fill_(count)
        assert_same(averaged.state_dict(), reference.state_dict())
        with pytest.raises(AttributeError, match="use_buffers cannot be assigned after the EMA"):
            averaged.use_buffers = True
    with AveragedModel(model, name=name, client=client, **ours) as averaged:
        assert_same(averaged.state_dict(), reference.state_dict())


def test_strategies_that_are_none_are_refused(client, name, model):
    with pytest.raises(TypeError, match="a function or a schedule"):
        AveragedModel(model, avg_fn=0.9, name=name, client=client)
    with pytest.raises(ValueError, match="multi_avg_fn"):
        AveragedModel(model, avg_fn="swa", multi_avg_fn="swa", name=name, client=client)
    with pytest.raises(emad.ScheduleError, match="averaged-modl"):
        AveragedModel(model, avg_fn="averaged-modl", name=name, client=client)
    with pytest.raises(ValueError, match="decay"):
        emad.torch.ema(1.5)
