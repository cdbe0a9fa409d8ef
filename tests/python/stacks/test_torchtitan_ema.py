"""torchtitan's own EMA: emad's schedule has its numbers, and its checkpoints are imported."""

import subprocess
import sys

import emad
import emad.migrate
import emad.torch
import pytest
import torch
import torch.distributed.checkpoint as dcp

optim = pytest.importorskip("torchtitan.components.optim", reason="`make check-newest` installs it")

STEPS = 12
pytestmark = [
    pytest.mark.skipif(not hasattr(optim, "EMA"), reason="this release has no EMA"),
    pytest.mark.filterwarnings("ignore::UserWarning:torch"),
]


def network():
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(3, 4), torch.nn.LayerNorm(4))


def train(model, theirs, steps, ours=None):
    optimizer = torch.optim.SGD(model.parameters(), lr=1)
    for step in steps:
        for weight in model.parameters():
            weight.grad = torch.randn_like(weight)
        optimizer.step()
        theirs.step(step)
        if ours is not None:
            ours.update(model)


def copy_of(theirs, key):
    states = ((name.split("."), value) for name, value in theirs.state_dict().items() if name.endswith(key))
    return {".".join(parts[1:-2]): value for parts, value in states}


@pytest.mark.parametrize(
    ("config", "schedule"),
    [
        ({"decays": [0.9]}, "decay=0.9"),
        ({"half_life_fractions": [0.3]}, "fraction=0.3"),
        (
            {"half_life_fractions": [0.3], "start_step": 2, "update_every_n_steps": 3, "step_bias": 4},
            "fraction=0.3,start=2,every=3,bias=4",
        ),
    ],
)
def test_the_schedule_has_its_numbers(client, config, schedule):
    model = network()
    theirs = optim.EMA(optim.EMA.Config(**config), model_parts=[model])
    with emad.torch.ModelEMA(model, schedule=f"torchtitan:{schedule}", client=client) as ours:
        train(model, theirs, range(1, STEPS + 1), ours)
        torch.testing.assert_close(dict(ours.ema.state_dict()), copy_of(theirs, theirs.ema_keys[0]))


@pytest.mark.parametrize("config", [{"decays": [0.9]}, {"decays": [0.5, 1e-5], "half_life_fractions": [0.3]}], ids=str)
def test_each_copy_is_imported_and_continued(run, client, name, tmp_path, config):
    model = network()
    theirs = optim.EMA(optim.EMA.Config(**config), model_parts=[model])
    train(model, theirs, range(1, STEPS + 1))
    dcp.save({**model.state_dict(), "ema": theirs, "train_state": {"step": STEPS}}, checkpoint_id=tmp_path / "step")
    converter = [sys.executable, "-m", "torch.distributed.checkpoint.format_utils", "dcp_to_torch"]
    subprocess.run([*converter, tmp_path / "step", tmp_path / "step.pt"], check=True)
    first = run("import", name, tmp_path / "step.pt", EMAD_PYTHON=sys.executable)
    assert (first.returncode == 0) == (len(theirs.ema_keys) == 1), first.stderr
    for key in theirs.ema_keys if first.returncode else ():
        assert f"ema.{key}" in first.stderr
        loaded = emad.migrate.load(tmp_path / "step.pt", key=f"ema.{key}")
        torch.testing.assert_close(loaded.tensors, copy_of(theirs, key), rtol=0, atol=0)
    if first.returncode:
        emad.migrate.start(client, name, loaded)
    schedule = client.show(name)["profiles"][0]["schedule"]
    with emad.torch.ModelEMA(model, schedule=schedule, name=name, client=client, resume="adapt") as ours:
        train(model, theirs, range(STEPS + 1, STEPS + 4), ours)
        torch.testing.assert_close(dict(ours.ema.state_dict()), copy_of(theirs, theirs.ema_keys[-1]))
