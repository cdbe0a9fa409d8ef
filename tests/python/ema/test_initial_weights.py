"""A run whose EMA is still largely its initial weights says so once, at its end."""

import contextlib
import re

import emad.torch
import pytest
import torch

UPDATES = 40


@pytest.fixture
def model():
    layer = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.ones_(layer.weight)
    return layer


def train(model, update, count=UPDATES):
    """The weight is 1 up to the first update and then 0, so the EMA's value is the share of the initial weights."""
    for _ in range(count):
        update(model)
        torch.nn.init.zeros_(model.weight)


def said(caplog):
    return [int(share) for share in re.findall(r"(\d+)% of the EMA is still its initial", caplog.text)]


@pytest.mark.parametrize(
    "schedule",
    [
        *("constant:decay=0.999", "constant:decay=0.95", "constant:decay=0.9", "constant:decay=0.9,cadence=4"),
        *("timm", "timm:warmup=1", "yolo", "swa", "raw", "optax:decay=0.999", "paddle", "power", "mmengine"),
        "constant:begin=30",
    ],
)
def test_the_logged_share_is_that_in_the_ema(client, name, model, schedule, caplog):
    with emad.torch.ModelEMA(model, name=name, client=client, schedule=schedule) as ema:
        train(model, ema.update)
        share = ema.ema.weight.item()
        assert not said(caplog)
    ema.close()
    assert said(caplog) == ([pytest.approx(100 * share, abs=1.5)] if share > 0.1 else [])


def test_the_advised_decay_ends_the_complaint(client, name, model, caplog):
    decay = 0.9999
    for _ in range(2):
        with emad.torch.AveragedModel(model, avg_fn=emad.torch.ema(decay), client=client) as ema:
            train(model, ema.update_parameters)
        decay = float(re.search(r"decay of about ([\d.]+)", caplog.text)[1])
    assert said(caplog) == [100]


def test_a_new_run_under_a_used_name_is_checked_too(client, name, model, caplog):
    for start in (1, 2):
        torch.nn.init.constant_(model.weight, start)
        optimizer = torch.optim.SGD(model.parameters(), 0.1)
        with emad.torch.ModelEmaV3(model, name=name, client=client, optimizer=optimizer) as ema:
            train(model, lambda model, ema=ema: (ema.update(model), ema.fence()))
    assert said(caplog) == [100, 100]


def test_a_crash_says_nothing_and_the_resumed_run_counts_all_updates(client, name, model, caplog):
    options = {"name": name, "client": client, "schedule": "constant:decay=0.99"}
    with contextlib.suppress(KeyboardInterrupt), emad.torch.ModelEMA(model, **options) as ema:
        train(model, ema.update)
        state = ema.state_dict()
        raise KeyboardInterrupt
    with emad.torch.ModelEMA(model, **options) as ema:
        ema.load_state_dict(state)
        train(model, ema.update)
    assert said(caplog) == [round(100 * 0.99 ** (2 * UPDATES))]


def test_an_ema_that_was_loaded_without_its_count_is_not_called_initial(client, name, model, caplog):
    with emad.torch.ModelEMA(model, name=name, client=client, schedule="constant") as ema:
        ema.ema.load_state_dict({"weight": torch.full((1, 1), 0.5)})
        train(model, ema.update)
    assert not said(caplog)


@pytest.mark.long
def test_a_script_that_never_closes_its_ema_is_told_at_exit(run_python):
    done = run_python(
        "import torch, emad.torch\n"
        "model = torch.nn.Linear(1, 1)\n"
        "ema = emad.torch.ExponentialMovingAverage(model.parameters(), 0.9999, use_num_updates=False)\n"
        "for _ in range(500): ema.update()"
    )
    assert done.stderr.count("95% of the EMA") == 1
