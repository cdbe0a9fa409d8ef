"""The classes of emad.torch beside those they stand in for; for AveragedModel see test_drop_ins_averaged_model.py."""

import copy
import gc
import importlib
import itertools
import pickle
import sys
import warnings
import weakref

import numpy as np
import pytest
import torch
from conftest import in_time
from models import WithBuffers, assert_close, assert_same, change, train_step
from peers import diffusers_class, ema_pytorch_class, timm_class, torch_ema_class
from torch.optim import swa_utils

import emad.torch
from emad.torch import AveragedModel, ExponentialMovingAverage, ModelEMA, ModelEmaV3


# ExponentialMovingAverage


def test_a_moving_average_is_neither_copied_nor_pickled(client, name, model):
    with ExponentialMovingAverage(model.parameters(), 0.9, name=name, client=client) as ema:
        for action in (copy.deepcopy, pickle.dumps):
            with pytest.raises(TypeError, match="state_dict"):
                action(ema)


@pytest.mark.long
def test_a_program_ends_in_silence_where_others_keep_its_parameters(run_python, name):
    """Frameworks keep them, in modules that Python removes after emad's."""
    done = run_python(
        "import json, sys\nimport emad.torch, emad._ema.parameter_source, torch\nmodel = torch.nn.Linear(2, 2)\n"
        "ema = emad.torch.ExponentialMovingAverage(model.parameters(), 0.5, name=sys.argv[1])\nema.update()\n"
        "json.kept = [ema, model, emad._ema.parameter_source]\ndel ema, model\n",
        name,
    )
    assert done.returncode == 0 and "Exception ignored" not in done.stderr


@pytest.mark.parametrize("asynchronous", [False, True], ids=["synchronous", "asynchronous"])
@pytest.mark.parametrize("use_num_updates", [True, False])
def test_moving_average_averages_as_torch_ema_s(client, name, model, use_num_updates, asynchronous):
    generator = torch.Generator().manual_seed(0)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    reference = torch_ema_class()(model.parameters(), 0.9, use_num_updates)
    arguments = {"optimizer": optimizer} if asynchronous else {}
    with ExponentialMovingAverage(
        model.parameters(), 0.9, use_num_updates, name=name, client=client, **arguments
    ) as ema:
        for _ in range(12):
            train_step(model, optimizer, generator)
            ema.update()
            reference.update()
        assert ema.num_updates == reference.num_updates
        found, expected = ema.state_dict(), reference.state_dict()
        assert list(found) == list(expected)
        for one, other in zip(found["shadow_params"], expected["shadow_params"]):
            torch.testing.assert_close(one, other, rtol=2e-6, atol=2e-7)
        assert found["decay"] == expected["decay"] and found["collected_params"] is None


def test_moving_average_follows_the_formula_of_torch_ema(client, name):
    """Written down here, so that the formula is tested also where torch_ema is not installed."""
    weight = torch.nn.Parameter(torch.zeros(4))
    shadow = 0.0
    with ExponentialMovingAverage([weight], 0.5, name=name, client=client) as ema:
        for count in range(1, 12):
            weight.data.fill_(count)
            ema.update()
            decay = min(0.5, (1 + count) / (10 + count))
            shadow -= (1 - decay) * (shadow - count)
            assert ema.num_updates == count
            torch.testing.assert_close(ema.shadow_params[0], torch.full((4,), shadow))


def test_the_averages_are_lent_to_the_parameters(client, name, model):
    raw = [parameter.detach().clone() for parameter in model.parameters()]
    with ExponentialMovingAverage(model.parameters(), 0, name=name, client=client, use_num_updates=False) as ema:
        with torch.no_grad():
            for parameter in model.parameters():
                parameter.add_(1)
        ema.update()
        with torch.no_grad():
            for parameter in model.parameters():
                parameter.add_(1)
        with pytest.raises(KeyError):
            with ema.average_parameters():
                for parameter, before in zip(model.parameters(), raw):
                    torch.testing.assert_close(parameter.detach(), before + 1)
                raise KeyError
        for parameter, before in zip(model.parameters(), raw):
            torch.testing.assert_close(parameter.detach(), before + 2)
        other = copy.deepcopy(model)
        ema.copy_to(other.parameters())
        for parameter, before in zip(other.parameters(), raw):
            torch.testing.assert_close(parameter.detach(), before + 1)
        ema.store()
        ema.copy_to()
        ema.restore()
        for parameter, before in zip(model.parameters(), raw):
            torch.testing.assert_close(parameter.detach(), before + 2)


def test_restore_without_store_says_so(client, name, model):
    with ExponentialMovingAverage(model.parameters(), 0.9, name=name, client=client) as ema:
        with pytest.raises(RuntimeError, match="store"):
            ema.restore()


def test_parameters_are_named_by_their_order_or_by_a_module(client, name, model):
    with ExponentialMovingAverage(model.parameters(), 0.9, name=name, client=client):
        with client.view(name) as view:
            assert list(view) == [f"param.{index}" for index in range(6)]
    outer = torch.nn.DataParallel(model)
    with ExponentialMovingAverage(outer.parameters(), 0.9, module=outer, name=name + "-2", client=client):
        with client.view(name + "-2") as view:
            assert set(view) == {key for key, _ in model.named_parameters()}
    with pytest.raises(ValueError, match="parameter 0"):
        ExponentialMovingAverage([torch.nn.Parameter(torch.zeros(1))], 0.9, module=model, name=name, client=client)


def test_parameters_are_held_weakly(daemon):
    model = WithBuffers()  # no fixture, because pytest would keep the model alive
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with ExponentialMovingAverage(model.parameters(), 0.9, url=daemon.url, optimizer=optimizer) as ema:
        train_step(model, optimizer, torch.Generator())
        ema.update()
        died = weakref.ref(model.head.weight)
        last = [parameter.detach().clone() for parameter in model.parameters()]
        del model, optimizer
        gc.collect()
        assert died() is None
        with pytest.raises(ValueError, match="were garbage-collected"):
            ema.update()
        ema.fence()
        gc.collect()
        assert all(source.held is None and source.origin is None for source in ema._engine.session.trainer.sources)
        other = [torch.nn.Parameter(tensor) for tensor in last]
        ema.update(other)
        assert ema.num_updates == 2
        ema.copy_to(other)


def test_another_number_of_parameters_is_refused(client, name, model):
    with ExponentialMovingAverage(model.parameters(), 0.9, name=name, client=client) as ema:
        with pytest.raises(ValueError, match="2 parameters.*6"):
            ema.update(list(model.parameters())[:2])
        with pytest.raises(ValueError, match="2 tensors.*shadow_params.*6"):
            ema.load_state_dict({**ema.state_dict(), "shadow_params": ema.shadow_params[:2]})
        with pytest.raises(emad.ManifestError, match="param.0.*in the state"):
            ema.load_state_dict({**ema.state_dict(), "shadow_params": [torch.zeros(1)] * 6})
        assert ema.num_updates == 0
    with pytest.raises(ValueError, match="decay"):
        ExponentialMovingAverage(model.parameters(), 1.5, name=name, client=client)
    with pytest.raises(TypeError, match="parameters"):
        ExponentialMovingAverage(["weight"], 0.5, name=name, client=client)


def test_torch_ema_loads_the_state(client, name, model):
    reference = torch_ema_class()(WithBuffers().parameters(), 0.5)
    with ExponentialMovingAverage(model.parameters(), 0.9, name=name, client=client) as ema:
        ema.update()
        ema.store()
        reference.load_state_dict(ema.state_dict())
    assert (reference.decay, reference.num_updates) == (0.9, 1)
    for shadow, stored, parameter in zip(reference.shadow_params, reference.collected_params, model.parameters()):
        assert torch.equal(shadow, parameter) and torch.equal(stored, parameter)


@pytest.mark.parametrize("use_num_updates", [True, False])
def test_moving_average_goes_on_from_a_state_of_torch_ema_s(client, name, model, use_num_updates):
    generator = torch.Generator().manual_seed(0)
    reference = torch_ema_class()(model.parameters(), 0.9, use_num_updates)
    for _ in range(5):
        change(model, generator)
        reference.update()
    with ExponentialMovingAverage(model.parameters(), 0.5, name=name, client=client) as ema:
        ema.load_state_dict(reference.state_dict())
        assert (ema.decay, ema.num_updates) == (0.9, reference.num_updates)
        for _ in range(5):
            change(model, generator)
            reference.update()
            ema.update()
        for one, other in zip(ema.shadow_params, reference.shadow_params):
            torch.testing.assert_close(one, other, rtol=2e-6, atol=2e-7)


# ModelEMA with the schedule of another library


def as_timm(model):
    average = timm_class()(model, decay=0.9, min_decay=0.1, update_after_step=2, use_warmup=True)
    steps = itertools.count(1)
    return lambda: average.update(model, step=next(steps)), lambda: average.module.state_dict()


def as_ema_pytorch(model):
    average = ema_pytorch_class()(model, beta=0.9, update_after_step=3, update_every=2)
    return average.update, lambda: average.ema_model.state_dict()


def as_diffusers(model):
    average = diffusers_class()(model.parameters(), decay=0.9, update_after_step=2, use_ema_warmup=True, power=0.75)
    names = [name for name, _ in model.named_parameters()]
    return lambda: average.step(model.parameters()), lambda: dict(zip(names, average.shadow_params))


@pytest.mark.parametrize(
    ("make", "schedule"),
    [
        (as_timm, "timm:decay=0.9,min_decay=0.1,after=2,warmup=1"),
        (as_ema_pytorch, "ema-pytorch:decay=0.9,after=3,every=2"),
        (as_diffusers, "diffusers:decay=0.9,after=2,warmup=1,power=0.75"),
    ],
    ids=["timm", "ema-pytorch", "diffusers"],
)
def test_model_ema_averages_as_other_libraries_do(client, name, model, make, schedule):
    generator = torch.Generator().manual_seed(1)
    update, read = make(model)
    with ModelEMA(model, schedule=schedule, name=name, client=client) as ema:
        for _ in range(20):
            change(model, generator)
            ema.update(model)
            update()
            assert_close(ema.state_dict()["ema"], read())


# ModelEmaV3


@pytest.mark.parametrize(
    "options", [{}, {"use_warmup": True, "min_decay": 0.1, "update_after_step": 2}, {"exclude_buffers": True}]
)
def test_model_ema_v3_does_in_timm_s_train_py_what_the_original_does(client, name, model, tmp_path, options):
    """Updates by step, validation, an average of batch norm over ranks, a checkpoint of .module and one that is resumed."""
    images = torch.randn(4, 1, 6, 6)
    both = [ModelEmaV3(model, 0.9, name=name, client=client, **options), timm_class()(model, 0.9, **options)]
    generator = torch.Generator().manual_seed(1)
    for epoch in range(3):
        for step in range(4 * epoch + 1, 4 * epoch + 5):
            change(model, generator)
            for one in both:
                one.update(model, step=step)
            assert both[0].get_decay(step) == both[1].get_decay(step)
        for one in both:
            one.module.norm.running_mean.mul_(0.5)  # timm.utils.distribute_bn
        torch.testing.assert_close(both[0](images), both[1](images))
        assert_same(both[0].state_dict(), both[1].state_dict())
        if epoch == 1:  # another process goes on from here
            torch.save(both[0].module.state_dict(), tmp_path / "state_dict_ema")
            both[0].close()
            both = [ModelEmaV3(model, 0.9, name=name + "-2", client=client, **options), timm_class()(model, 0.9, **options)]
            for one in both:
                one.module.load_state_dict(torch.load(tmp_path / "state_dict_ema"))
    for one in both:
        one.set(model)
    assert_close(both[0].state_dict(), both[1].state_dict())
    both[0].close()


def test_model_ema_v3_has_a_constant_decay_where_nobody_tells_the_step(client, name, model):
    """As the original: also with a warm-up, and in another process that goes on."""
    options = {"use_warmup": True, "min_decay": 0.1}
    theirs, generator = timm_class()(model, 0.9, **options), torch.Generator().manual_seed(1)
    for _ in range(2):
        with ModelEmaV3(model, 0.9, name=name, client=client, resume="auto", **options) as ours:
            for _ in range(3):
                change(model, generator)
                for one in (ours, theirs):
                    one.update(model)
            assert_same(ours.state_dict(), theirs.state_dict())


@pytest.mark.parametrize("options", [{}, {"use_warmup": True, "update_after_step": 2}])
def test_model_ema_v3_has_the_decay_of_the_step_that_it_is_told(client, name, model, options):
    """Steps may begin at 0 in each epoch, or be told only now and then, or from some update on."""
    for turn, steps in enumerate([(0, 1, 2, 3, 0, 1, 2), (10, 20, 30, 25), (None, None, 1, 2, None)]):
        generator = torch.Generator().manual_seed(1)
        theirs = timm_class()(model, 0.9, **options)
        with ModelEmaV3(model, 0.9, name=f"{name}/{turn}", client=client, **options) as ours:
            for step in steps:
                change(model, generator)
                for one in (ours, theirs):
                    one.update(model, step=step)
                assert_same(ours.state_dict(), theirs.state_dict())


# A library with the names and the earlier warm-up of Ultralytics. test_ultralytics.py has the real one.

LIBRARY = """
import copy, math, torch

class ModelEMA:
    def __init__(self, model, decay=0.9999, tau=2000, updates=0):
        self.ema = copy.deepcopy(model).eval()
        self.updates = updates
        self.decay = lambda x: decay * (1 - math.exp(-x / tau))

    @torch.no_grad()
    def update(self, model):
        self.updates += 1
        pairs = zip(self.ema.state_dict().values(), model.state_dict().values())
        averages, weights = zip(*(pair for pair in pairs if pair[0].is_floating_point()))
        torch._foreach_lerp_(list(averages), list(weights), 1 - self.decay(self.updates))
"""


@pytest.fixture
def ultralytics(tmp_path, monkeypatch):
    """The library's utils.torch_utils."""
    folder = tmp_path / "ultralytics" / "utils"
    folder.mkdir(parents=True)
    (folder / "torch_utils.py").write_text(LIBRARY)
    monkeypatch.syspath_prepend(tmp_path)
    yield importlib.import_module("ultralytics.utils.torch_utils")
    for name in [name for name in sys.modules if name.partition(".")[0] == "ultralytics"]:
        del sys.modules[name]


def test_a_model_of_ultralytics_is_averaged_and_resumed_as_by_its_trainer(client, name, ultralytics):
    kind = type("DetectionModel", (WithBuffers,), {"__module__": "ultralytics.nn.tasks"})
    torch.manual_seed(0)
    model, generator = kind(), torch.Generator().manual_seed(1)
    ours, theirs = ModelEMA(model, client=client), ultralytics.ModelEMA(model)
    for _ in range(2):
        for _ in range(6):
            change(model, generator)
            ours.update(model)
            theirs.update(model)
        assert_same(ours.ema.state_dict(), theirs.ema.state_dict())
        # What the trainer writes into last.pt, and does with it when it resumes.
        saved = [(copy.deepcopy(one.ema).half(), one.updates) for one in (ours, theirs)]
        ours.close()
        ours, theirs = ModelEMA(model, client=client), ultralytics.ModelEMA(model)
        for one, (module, updates) in zip((ours, theirs), saved):
            one.ema.load_state_dict(module.float().state_dict())
            one.updates = updates
    ours.close()
    # An average that was begun without a look at the model goes on as it is.
    with ModelEMA(model, schedule="yolo", name=name, client=client) as begun:
        begun.update(model)
    with ModelEMA(model, name=name, client=client) as continued:
        assert continued.updates == 1
        continued.enabled = False
        continued.update(model)
        assert continued.updates == 1


# What all drop-ins have in common


@pytest.mark.long
@pytest.mark.parametrize("kind", ["AveragedModel", "ExponentialMovingAverage"])
def test_the_optimizer_waits_for_the_copy_of_every_drop_in(client, name, kind):
    weights = torch.nn.ParameterList([torch.nn.Parameter(torch.zeros(1 << 18)) for _ in range(16)])

    class Setting(torch.optim.Optimizer):
        def step(self, closure=None):
            for parameter in weights:
                parameter.data.fill_(self.value)

    optimizer = Setting(weights.parameters(), {})
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        if kind == "AveragedModel":
            average = AveragedModel(weights, avg_fn=emad.torch.ema(0), optimizer=optimizer, name=name, client=client)
            update, read = lambda: average.update_parameters(weights), lambda: list(average.parameters())
        else:
            average = ExponentialMovingAverage(
                weights.parameters(), 0, False, optimizer=optimizer, name=name, client=client
            )
            update, read = lambda: average.update(), lambda: average.shadow_params
        with average:
            for value in range(1, 8):
                optimizer.value = float(value)
                optimizer.step()
                update()
                optimizer.value = -1.0
                optimizer.step()
                assert all((averaged == value).all() for averaged in read())


def test_training_goes_on_while_the_daemon_is_away(own_daemon, name, model):
    options = {"url": own_daemon.url, "timeout": 0.5}
    averaged = in_time(lambda: AveragedModel(model, name=name, **options))
    ema = in_time(lambda: ExponentialMovingAverage(model.parameters(), 0.9, name=name + "-2", **options))
    own_daemon.kill()
    with averaged, ema:
        with pytest.warns(RuntimeWarning, match="training continues"):
            averaged.update_parameters(model)
        with pytest.warns(RuntimeWarning, match="training continues"):
            ema.update()
        raw = [parameter.detach().clone() for parameter in model.parameters()]
        with pytest.raises(emad.Error):
            with ema.average_parameters():
                raise AssertionError("not reached")
        for parameter, before in zip(model.parameters(), raw):
            assert torch.equal(parameter, before)
        assert int(averaged.n_averaged) == ema.num_updates == 1


def test_a_drop_in_saves_a_safetensors_file(client, name, model, tmp_path):
    safetensors = pytest.importorskip("safetensors.torch")
    with AveragedModel(model, name=name, client=client) as averaged:
        averaged.update_parameters(model)
        averaged.save(tmp_path / "average.safetensors")
        assert_same(safetensors.load_file(str(tmp_path / "average.safetensors")), model.state_dict())


NUMBERS = {
    "ModelEMA": lambda number, model, **options: ModelEMA(model, number(0.5), tau=number(3), updates=number(1e5), **options),
    "AveragedModel": lambda number, model, **options: AveragedModel(model, avg_fn=emad.torch.ema(number(0.5)), **options),
    "torch's functions": lambda number, model, **options: AveragedModel(
        model, multi_avg_fn=swa_utils.get_ema_multi_avg_fn(number(0.5)), **options
    ),
    "ModelEmaV3": lambda number, model, **options: ModelEmaV3(
        model, number(0.5), min_decay=number(0.25), use_warmup=True, warmup_power=number(0.75), **options
    ),
    "ExponentialMovingAverage": lambda number, model, **options: ExponentialMovingAverage(model.parameters(), number(0.5), **options),
}


@pytest.mark.parametrize("kind", NUMBERS)
def test_numbers_may_be_computed_ones(client, name, model, kind):
    """NumPy's numbers have another repr(), and a count is often a quotient."""
    schedules = []
    for number in (float, np.float64, np.float32):
        with NUMBERS[kind](number, model, name=name, client=client, resume="never"), client.view(name) as view:
            schedules.append(view.image_metadata["emad.schedule"])
    assert len(set(schedules)) == 1 and "0.5" in schedules[0]
