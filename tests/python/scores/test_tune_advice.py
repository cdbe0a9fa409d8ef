"""A run with the argument that tune advises makes the tensors that tune has evaluated, with every class and model."""

import contextlib
import itertools
import re
import time
import warnings

import emad
import emad.torch
import numpy as np
import pytest
import torch
import zoo
from conftest import WAIT_SECONDS

STEPS = 24
RANGE = (0.12, 0.16)  # no length of these is that of a snapshot


def with_parameters(kind, *arguments):
    return lambda model, **options: kind(model.parameters(), *arguments, module=model, **options)


CLASSES = {
    "ModelEMA": (emad.torch.ModelEMA, lambda ema, model, step: ema.update(model)),
    "AveragedModel": (emad.torch.AveragedModel, lambda ema, model, step: ema.update_parameters(model)),
    "AveragedModel-buffers": (
        lambda model, **options: emad.torch.AveragedModel(
            model, avg_fn=emad.torch.ema(0.9), use_buffers=True, **options
        ),
        lambda ema, model, step: ema.update_parameters(model),
    ),
    "ModelEmaV3": (
        lambda model, **options: emad.torch.ModelEmaV3(model, use_warmup=True, exclude_buffers=True, **options),
        lambda ema, model, step: ema.update(model, step),
    ),
    "EMA": (emad.torch.EMA, lambda ema, model, step: ema.update()),
    "EMAModel": (with_parameters(emad.torch.EMAModel), lambda ema, model, step: ema.step(model.parameters())),
    "ExponentialMovingAverage": (
        with_parameters(emad.torch.ExponentialMovingAverage, 0.9),
        lambda ema, model, step: ema.update(),
    ),
}
QUICK = ("ModelEMA", "batch-norm")
# ema/test_zoo.py has each class with each model. Here each class has the model with buffers, and the classes share out the others.
PAIRS = sorted({*itertools.product(CLASSES, ["batch-norm"]), *zip(itertools.cycle(CLASSES), zoo.ZOO)})
CASES = [pytest.param(*pair, marks=() if pair == QUICK else pytest.mark.long) for pair in PAIRS]


def pasted(advice):
    return eval(f"dict({advice})")


def state_of(client, name, profile=None):
    with client.view(name, profile) as view:
        return {key: tensor.clone() for key, tensor in view.state_dict().items()}


def await_snapshot(client, name):
    """The daemon would skip snapshots that follow each other so quickly."""
    due = time.monotonic() + WAIT_SECONDS
    while client.show(name)["snapshot_pending"]:
        assert time.monotonic() < due
        time.sleep(0.002)


def train(client, name, kind, model_kind, **options):
    """Yields after each update. Every run has the same weights."""
    make, update = CLASSES[kind]
    model = zoo.build(model_kind)
    with contextlib.closing(make(model, name=name, client=client, **options)) as ema:
        for step in zoo.steps(model, STEPS):
            update(ema, model, step)
            ema.flush()
            await_snapshot(client, name)
            yield ema


def assert_within(error, evaluated, history):
    """The error is a share of how far a tensor's average has moved during the run. Copied tensors and integers are exact."""
    assert evaluated.keys() == history[-1].keys() and error < 0.05
    for key, tensor in history[-1].items():
        if not tensor.is_floating_point():
            assert torch.equal(evaluated[key], tensor), key
        elif tensor.numel():
            moved = max(float((state[key].double() - tensor.double()).nan_to_num().abs().max()) for state in history)
            assert torch.allclose(evaluated[key].double(), tensor.double(), rtol=1e-5, atol=error * moved + 1e-6), key


@pytest.mark.parametrize(("kind", "model"), CASES)
def test_the_advice_reproduces_the_best_candidate(client, name, tmp_path, kind, model):
    for _ in train(client, name, kind, model, posthoc=3):
        pass
    candidates = []

    def evaluate(state):
        candidates.append({key: tensor.clone() for key, tensor in state.items()})
        return len(candidates)

    with warnings.catch_warnings():
        warnings.simplefilter("ignore", emad.MetricWarning)
        tuned = client.tune(name, evaluate, lower=True, trials=3, std_range=RANGE, directory=tmp_path)
    assert tuned.step == STEPS and tuned.gain == 3
    torch.testing.assert_close(candidates[-1], state_of(client, name), rtol=0, atol=0)  # the run's own EMA
    with warnings.catch_warnings():
        warnings.simplefilter("error", emad.UsageWarning)
        history = [
            state_of(client, f"{name}/next") for _ in train(client, f"{name}/next", kind, model, **pasted(tuned.advice))
        ]
    assert_within(tuned.best.error, candidates[0], history)


def test_the_averaged_module_has_the_buffers_that_the_advice_averages(client, name):
    """Without the advice, this class would have the model's latest."""
    for ema in train(client, name, "AveragedModel", "batch-norm", schedule="power:std=0.14;average=*"):
        assert torch.equal(ema.module[1].running_mean, state_of(client, name)["1.running_mean"])


def test_a_function_of_ones_own_cannot_be_tuned(client, name):
    with pytest.warns(emad.UsageWarning, match="posthoc= cannot be used"):
        list(
            train(
                client,
                name,
                "AveragedModel",
                "tied",
                posthoc=12,
                avg_fn=lambda average, weight, count: (average + weight) / 2,
            )
        )


def test_the_printed_advice_keeps_the_rules_of_the_run(client, run, name, tmp_path):
    for _ in train(
        client, name, "ModelEMA", "batch-norm", posthoc=3, schedule='yolo;freeze=0.bias;drop=2.[b"]ias;average@0.5=1.*'
    ):
        pass
    load_file = pytest.importorskip("safetensors.torch").load_file
    done = run(
        "tune",
        name,
        "--score",
        "loss",
        "-x",
        "echo loss: {std}",
        "--range",
        "0.12:0.16",
        "-o",
        "best.safetensors",
        cwd=tmp_path,
    )
    advice, percent = re.search(r"next run, pass (.*) in place of .*error of (\S+) %", done.stdout).groups()
    history = [
        state_of(client, f"{name}/next")
        for _ in train(client, f"{name}/next", "ModelEMA", "batch-norm", **pasted(advice))
    ]
    assert_within(float(percent) / 100, load_file(tmp_path / "best.safetensors"), history)


def test_a_plain_trainer_is_advised_profiles(client, name, tmp_path):
    load_file = pytest.importorskip("safetensors.torch").load_file

    def push(name, **options):
        with client.trainer(name, {"w": np.zeros(1)}, **options) as trainer:
            for step in range(1, STEPS + 1):
                trainer.push(step, {"w": np.full(1, step**0.5)}, wait=True)
                await_snapshot(client, name)
                yield state_of(client, name)

    list(push(name, profiles={"a": "power:std=0.05,snapshot=2", "b": "power:std=0.1,snapshot=2"}))
    with pytest.warns(emad.MetricWarning, match="longest"):
        tuned = client.tune(
            name,
            lambda state: state["w"].item(),
            lower=True,
            std_range=RANGE,
            output=tmp_path / "best",
            directory=tmp_path,
        )
    assert_within(tuned.best.error, load_file(tmp_path / "best"), list(push(f"{name}/next", **pasted(tuned.advice))))
