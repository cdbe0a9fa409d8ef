"""Post-hoc EMA reaches the step at which a run ends."""

import json
from pathlib import Path

import emad.torch
import numpy as np
import pytest
import torch
from life_cycle_checks import wait_until

POSTHOC = "posthoc-short", "posthoc-long"


def settle(client, name):
    wait_until(lambda: not client.show(name)["snapshot_pending"], "the snapshots")


def steps_on_disk(client, name):
    settle(client, name)
    directories = Path(client.show(name)["snapshot_dir"]).iterdir()
    return {one.name: sorted(int(file.stem) for file in one.glob("*.safetensors")) for one in directories}


def train(client, name, steps, interval=10):
    profiles = {
        "posthoc-short": f"power:std=0.05,snapshot={interval}",
        "posthoc-long": f"power:std=0.1,snapshot={interval}",
        "other": f"constant:decay=0.9,snapshot={interval}",
    }
    with client.trainer(name, {"w": np.zeros(2, "f4")}, profiles=profiles, resume="adapt") as trainer:
        for step in steps:
            trainer.push(step, {"w": np.full(2, step, "f4")}, wait=True)
            settle(client, name)


def test_a_job_that_is_continued_many_times_keeps_only_its_last_end(client, name):
    ends = 4, 7, 13, 16, 20, 21, 45, 47
    for before, end in zip((-1, *ends), ends):
        train(client, name, range(before + 1, end + 1))
        found, regular = steps_on_disk(client, name), list(range(10, end + 1, 10))
        assert [found[profile] for profile in POSTHOC] == [sorted({*regular, end})] * 2
        assert found.get("other", []) == regular


def test_a_longer_interval_keeps_the_snapshots_of_the_shorter_one(client, name):
    train(client, name, range(1, 31))
    train(client, name, range(31, 36), interval=100)
    train(client, name, range(36, 102), interval=100)
    assert steps_on_disk(client, name)["posthoc-long"] == [10, 20, 30, 100, 101]


@pytest.mark.filterwarnings("ignore::emad.MetricWarning")
@pytest.mark.parametrize(("last", "every", "pushed"), [(45, 1, 45), (41, 1, 41), (7, 1, 7), (47, 4, 44)])
def test_tune_and_posthoc_use_the_last_version(client, run, name, tmp_path, last, every, pushed):
    model = torch.nn.Linear(2, 1, bias=False)
    with emad.torch.ModelEMA(model, name=name, client=client, posthoc=10, every=every) as ema:
        for step in range(1, last + 1):
            torch.nn.init.constant_(model.weight, step)
            ema.update(model)
    result = json.loads(run("posthoc", name, "--std", "0.05", "-o", tmp_path / "out.safetensors", "--json").stdout)
    assert result["step"] == pushed
    with client.view(name, "posthoc-short") as view:
        actual = pytest.importorskip("safetensors.numpy").load_file(tmp_path / "out.safetensors")["weight"]
        np.testing.assert_allclose(actual, view["weight"], rtol=1e-4)
    tuned = client.tune(name, lambda weights: float(weights["weight"].sum()), lower=True, trials=3, directory=tmp_path)
    assert tuned.step == pushed
