"""ema.new_scores() for a plain loop, posthoc=, and which metrics the callbacks take for counters."""

import logging
import math
import signal
import warnings

import emad
import pytest
from conftest import WAIT_SECONDS, stand_still
from emad._adapters.metric_choice import is_counter

torch = pytest.importorskip("torch")

import emad.torch


def score(client, ema, scores, profile=None):
    ema.flush()
    with client.view(ema.name, profile) as view:
        view.score(scores, lower=False)


def test_a_loop_gets_each_score_of_an_evaluator_once(client, model, name):
    with emad.torch.ModelEMA(model, name=name, client=client, profiles={"raw": "raw"}) as ema:
        assert ema.new_scores() == []
        ema.update(model)
        score(client, ema, {"acc": 0.5, "step": 7})
        ema.score(own=1, lower=True)
        ema.update(model)
        score(client, ema, {"acc": 0.25}, "raw")
        assert ema.new_scores() == [
            {"ema/step": 1, "ema/acc": 0.5, "ema/step_": 7},
            {"ema/step": 2, "ema/raw/acc": 0.25},
        ]
        assert ema.new_scores() == []
        score(client, ema, {"acc": math.nan}, "raw")
        assert [math.isnan(row["ema/raw/acc"]) for row in ema.new_scores()] == [True]
        assert ema.new_scores() == []
    torch.nn.init.normal_(next(model.parameters()))
    with emad.torch.ModelEMA(model, name=name, client=client, profiles={"raw": "raw"}) as other:
        assert other.new_scores() == []  # not those of the run that it will replace


@pytest.mark.parametrize("is_hung", [False, True])
def test_new_scores_do_not_hold_up_a_loop_whose_daemon_is_gone(own_daemon, model, name, is_hung):
    with (
        warnings.catch_warnings(),
        emad.torch.ModelEMA(model, name=name, url=own_daemon.url, timeout=100 * WAIT_SECONDS) as ema,
    ):
        warnings.simplefilter("ignore", emad.EmadWarning)
        ema.update(model)
        ema.flush()
        if is_hung:
            stand_still(own_daemon.process.pid)
        else:
            own_daemon.kill()
        assert all(ema.new_scores() == [] for _ in range(10000))
        if is_hung:
            own_daemon.signal(signal.SIGCONT)


def test_posthoc_keeps_snapshots_for_tune_and_reports_their_cost(client, name, tmp_path, caplog):
    torch.manual_seed(0)
    model = torch.nn.Sequential(torch.nn.Linear(512, 512), torch.nn.BatchNorm1d(512), torch.nn.Linear(512, 1))
    rules = ";drop=2.*"
    true = {"true": f"power:std=0.1{rules};average=*"}
    with (
        caplog.at_level(logging.WARNING, "emad"),
        emad.torch.ModelEMA(model, name=name, client=client, posthoc=4, schedule="yolo" + rules, profiles=true) as ema,
    ):
        for _ in range(8):
            model(torch.randn(4, 512))
            ema.update(model)
    (report,) = [record for record in caplog.records if "posthoc" in record.getMessage()]

    def distance(state):
        with client.view(name, "true") as view:
            assert state.keys() == set(view)
            return sum(float((state[key] - tensor).abs().sum()) for key, tensor in view.state_dict().items())

    with warnings.catch_warnings():
        warnings.simplefilter("ignore", emad.MetricWarning)
        tuned = client.tune(name, distance, lower=True, trials=3, std_range=(0.05, 0.1), directory=tmp_path)
    assert (tuned.step, tuned.best.std, tuned.best.value) == (8, 0.1, 0)
    on_disk = sum(row["bytes"] for row in client.history(name)["snapshots"] if row["step"] == 8)
    assert (report.args["disk"], report.args["memory"]) == (
        f"{on_disk / 2**20:.1f} MiB",
        f"{2 * on_disk / 2**20:.1f} MiB",
    )


@pytest.mark.parametrize("value", [0, -1, 1.5, True])
def test_posthoc_is_a_number_of_steps(client, model, value):
    with pytest.raises((TypeError, ValueError), match="posthoc"):
        emad.torch.ModelEMA(model, client=client, posthoc=value)


def test_counters_and_timings_are_told_from_metrics():
    counters = ["eval_num_tokens", "eval_runtime", "eval_samples_per_second", "eval_model_preparation_time", "epoch", "step", "lr-Adam",
                "num_input_tokens_seen", "total_flos", "val/forward_pass_time", "val_latency", "eval_completions/mean_length", "numSamples"]  # fmt: skip
    counters += ["train_speed(s/it)", "train_speed(iter/s)", "speed [s/sample]", "train/it/s", "memory(GiB)"]
    metrics = ["eval_loss", "val_loss_epoch", "total_loss", "eval_mean_token_accuracy", "bits_per_token", "count_mae", "val_skill_epoch",
               "time_series_rmse", "val_crps", "fitness", "eval_rewards/margins", "metrics/mAP50(B)"]  # fmt: skip
    assert [name for name in counters + metrics if is_counter(name)] == counters


@pytest.mark.parametrize("kind", ["AveragedModel", "ModelEmaV3", "ExponentialMovingAverage"])
def test_the_other_classes_take_posthoc_and_have_new_scores(client, model, name, tmp_path, kind):
    is_list = kind == "ExponentialMovingAverage"
    with getattr(emad.torch, kind)(
        *((model.parameters(), 0.9) if is_list else (model,)), name=name, client=client, posthoc=2
    ) as ema:
        for _ in range(4):
            getattr(ema, "update_parameters" if kind == "AveragedModel" else "update")(*(() if is_list else (model,)))
        score(client, ema, {"acc": 0.5})
        assert ema.new_scores() == [{"ema/step": 4, "ema/acc": 0.5}]
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", emad.MetricWarning)
        assert client.tune(name, len, lower=True, trials=3, directory=tmp_path).step == 4
