"""Users learn how long their EMA is: from the daemon at any time, and from a warning if the default warm-up has kept it short."""

import gc
import re
import warnings

import emad
import emad.torch
import numpy as np
import pytest
import torch


def reach(client, name, steps, *arguments, end=emad.torch.ModelEMA.close, **options):
    """How many steps the EMA lags behind a weight that is the step, and the warnings of the run."""
    model = torch.nn.Linear(1, 1, bias=False)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        ema = emad.torch.ModelEMA(model, *arguments, name=name, client=client, resume="never", **options)
        for step in range(1, steps + 1):
            torch.nn.init.constant_(model.weight, step)
            ema.update(model)
        lag = steps - ema.state_dict()["ema"]["weight"].item()
        end(ema)
        del ema
        gc.collect()
    return lag, [str(warning.message) for warning in caught if warning.category is emad.UsageWarning]


@pytest.mark.long
@pytest.mark.parametrize(("decay", "lag_min"), [(0.98, 35), (0.9999, 30)])
def test_the_tau_that_the_warning_names_makes_the_ema_average(client, name, decay, lag_min):
    lag, (text,) = reach(client, name, 500, decay)
    assert lag < 1
    lag, texts = reach(client, name, 500, decay=decay, tau=int(re.search(r"tau=(\d+)", text)[1]))
    assert lag_min < lag < 100 and not texts


@pytest.mark.long
def test_the_log_names_a_tau_if_the_script_has_chosen_neither(client, name, caplog):
    def lines():
        return [record.getMessage() for record in caplog.records if "default warm-up" in record.getMessage()]

    lag, texts = reach(client, name, 500)
    (line,) = lines()
    assert lag < 1
    assert not texts
    assert "about 1 of them" in line
    assert reach(client, name, 500, tau=int(re.search(r"tau=(\d+)", line)[1]))[0] > 30
    reach(client, name, 30, tau=2000)
    reach(client, name, 30, schedule="yolo")
    reach(client, name, 30, updates=20000)
    assert lines() == [line]


def test_an_ema_that_is_never_closed_warns_too(client, name):
    assert len(reach(client, name, 30, decay=0.99, end=id)[1]) == 1


@pytest.mark.parametrize(
    "options", [{}, {"decay": 0.99, "tau": 2000}, {"decay": 0.9}, {"decay": 1}, {"decay": 0.99, "updates": 10000}]
)
def test_other_runs_are_quiet(client, name, options):
    assert not reach(client, name, 30, **options)[1]


def test_a_run_that_an_exception_ends_is_quiet(client, name):
    def fail(ema):
        with pytest.raises(KeyboardInterrupt), ema:
            raise KeyboardInterrupt

    assert not reach(client, name, 30, decay=0.99, end=fail)[1]


@pytest.mark.parametrize(
    ("schedule", "stride", "weight", "length"),
    [
        ("constant:decay=0.99", 1, 1, 100), ("constant:decay=0.9", 10, 1, 100), ("constant:decay=0.9999", 1, 500, 20),
        ("yolo:decay=0.99", 1, 1, 3), ("yolo", 1, 1, 3), ("constant:decay=0.9999", 1, 1, 2000), ("swa", 1, 1, 2000),
        ("ema-pytorch:decay=0.9,every=10", 1, 1, 100), ("power:gamma=9", 10, 1, 201), ("constant:decay=1", 1, 1, None),
    ],
)  # fmt: skip
def test_show_gives_the_present_length_in_steps(client, run, name, schedule, stride, weight, length):
    weights = {"w": np.zeros(1)}
    with client.trainer(name, weights, profiles={"ema": schedule}, stride=stride) as trainer:
        trainer.push(2000, weights, wait=True, **({"weight": 2000 * weight} if weight > 1 else {}))
    assert client.show(name)["profiles"][0]["length"] == length
    assert re.search(
        rf"^length \(steps\) +{f'ema={length}' if length else '-'}$", run("show", name).stdout, re.MULTILINE
    )


def test_an_unnamed_run_is_called_after_the_class_of_its_model(client):
    class Net(torch.nn.Linear):
        pass

    model = Net(2, 2)
    for options in ({"model_cls": Net}, {"module": model}):
        with emad.torch.EMAModel(model.parameters(), client=client, **options) as ema:
            ema.step(model.parameters())
            assert ema.name.startswith("Net-")
    with emad.torch.ExponentialMovingAverage(model.parameters(), 0.5, module=model, weights={}, client=client) as ema:
        assert ema.name.startswith("Net-")


@pytest.mark.parametrize("first", ["save", "score"])
def test_the_warning_comes_once_with_the_first_result_at_which_it_is_true(client, name, tmp_path, first):
    model = torch.nn.Linear(1, 1)
    results = {"save": lambda: ema.save(tmp_path / "ema.safetensors"), "score": lambda: ema.score(loss=1)}
    with warnings.catch_warnings():
        warnings.simplefilter("error", emad.UsageWarning)
        with emad.torch.ModelEMA(model, decay=0.99, name=name, client=client) as ema:
            ema.update(model)
            results[first]()
            for _ in range(20):
                ema.update(model)
            with pytest.warns(emad.UsageWarning, match="tau="):
                results[first]()
            for result in results.values():
                result()


def test_a_tau_of_zero_means_no_warm_up(client):
    model, expected = torch.nn.Linear(1, 1, bias=False), torch.zeros(1, 1)
    torch.nn.init.zeros_(model.weight)
    with emad.torch.ModelEMA(model, 0.9, tau=0, client=client) as ema:
        for step in range(1, 4):
            torch.nn.init.constant_(model.weight, step)
            ema.update(model)
            expected.mul_(0.9).add_((1 - 0.9) * model.weight.detach())
            assert torch.equal(ema.ema.weight, expected)
        assert (ema.tau, ema.decay(0), ema.decay(1)) == (0, 0.9, 0.9)
