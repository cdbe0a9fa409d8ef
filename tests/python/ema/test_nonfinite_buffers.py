"""NaN or infinity in a buffer, or in a head that has diverged alone, does not stop the EMA of the other tensors."""

import copy
import math

import emad.torch
import pytest
import torch
from ema_classes import KINDS, Training, own_function

pytestmark = pytest.mark.filterwarnings("ignore::emad.DaemonWarning")
CLASSES = [(kind, {}) for kind in KINDS] + [("AveragedModel", {"avg_fn": own_function, "use_buffers": True})]


def layers():
    model = torch.nn.Linear(3, 3)
    model.register_buffer("statistic", torch.zeros(3))
    return model


@pytest.mark.parametrize("value", [math.nan, math.inf, -math.inf])
@pytest.mark.parametrize(("kind", "options"), CLASSES)
def test_the_parameters_are_averaged_as_without_it(client, kind, options, value):
    spoiled, clean = (Training(kind, layers=layers, client=client, **options).train(2) for _ in range(2))
    with spoiled.ema, clean.ema:
        spoiled.model.statistic[1] = value
        assert spoiled.train(4).shown() == clean.train(4).shown()


@pytest.mark.parametrize("is_loaded_first", [False, True], ids=["model loaded last", "model loaded first"])
@pytest.mark.parametrize("is_moved", [False, True], ids=["same name", "new name"])
@pytest.mark.parametrize("kind", ["ModelEMA", "AveragedModel", "EMA"])
def test_such_a_job_resumes_from_its_checkpoint(client, name, kind, is_moved, is_loaded_first):
    first = Training(kind, layers=layers, client=client, name=name).train(2)
    first.model.statistic[1] = math.nan
    with first.train(2).ema:
        saved = copy.deepcopy([one.state_dict() for one in (first.model, first.optimizer, first.ema)])
        wanted = first.train(3).shown()

    def resumed_layers():
        model = layers()
        if is_loaded_first:
            model.load_state_dict(saved[0])
        return model

    second = Training(kind, layers=resumed_layers, client=client, name=name + "-new" * is_moved)
    with second.ema:
        for one, state in zip((second.model, second.optimizer, second.ema), saved):
            one.load_state_dict(state)
        second.steps = 4
        assert second.train(3).shown() == wanted


def test_a_mask_that_is_built_late_is_copied(client):
    model = layers()
    with emad.torch.AveragedModel(model, client=client) as averaged:
        averaged.update_parameters(model)
        model.statistic[1] = -math.inf
        averaged.update_parameters(model)
        assert torch.equal(averaged.module.statistic, model.statistic)


class Probed(torch.nn.Linear):
    def __init__(self):
        super().__init__(3, 3)
        self.probe = torch.nn.Parameter(torch.zeros(3))


@pytest.mark.parametrize(("kind", "options"), CLASSES)
def test_a_head_that_stays_nan_is_skipped_alone(client, kind, options):
    spoiled, clean = (Training(kind, layers=Probed, client=client, **options).train(2) for _ in range(2))
    with spoiled.ema, clean.ema:
        before = spoiled.shown()
        spoiled.model.probe.data[1] = math.nan
        assert spoiled.train(9).shown() == before
        torch.testing.assert_close(spoiled.train(150).shown(), clean.train(159).shown(), atol=1e-4, rtol=0)


@pytest.mark.parametrize("case", ["the rest is frozen", "other tensors in turn", "refuse was asked for"])
def test_other_lasting_nan_is_still_refused_whole(client, case):
    model, guards = Probed(), "nonfinite=refuse" if case == "refuse was asked for" else None
    with emad.torch.ModelEMA(model, schedule="constant:decay=0.5", guards=guards, client=client) as ema:
        ema.update(model)
        before = ema.state_dict()["ema"]
        model.weight.data += 1
        for step in range(30):
            model.weight.data += case != "the rest is frozen"
            model.probe.data[0] = math.nan
            model.bias.data[0] = math.nan if case == "other tensors in turn" and step // 5 % 2 else 0
            ema.update(model)
        torch.testing.assert_close(ema.state_dict()["ema"], before)


@pytest.mark.parametrize("guards", [None, "nonfinite=skip-tensor", "nonfinite=apply"])
@pytest.mark.parametrize("case", ["stays NaN", "recovers"])
def test_a_run_that_ends_with_nan_in_parameters_has_diverged(own_daemon, run, tmp_path, guards, case):
    model = Probed()
    with emad.torch.ModelEMA(model, 0.9, guards=guards, name="net", url=own_daemon.url) as ema:
        for step in range(30):
            model.probe.data += 1  # as weight decay moves a parameter that nothing uses
            is_nan = step > 2 and (case == "stays NaN" or step < 25)
            for parameter in (model.weight, model.bias):
                parameter.data.fill_(math.nan if is_nan else 1)
            ema.update(model)
    state = "diverged" if case == "stays NaN" or guards == "nonfinite=apply" else "finished"
    assert state in run("list", url=own_daemon.url).stdout
    assert own_daemon.stop() == 0
    own_daemon.start()
    assert state in run("list", url=own_daemon.url).stdout
    exported = run("export", "net", "-o", tmp_path / "ema.safetensors", url=own_daemon.url)
    assert ("had NaN or infinity" in exported.stderr) == (state == "diverged")
