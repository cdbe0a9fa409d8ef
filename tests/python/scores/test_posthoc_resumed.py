"""posthoc and tune say if a run was resumed without the values of its post-hoc EMAs."""

import json

import emad
import numpy as np
import pytest
from life_cycle_checks import wait_until

RESUMED, LAST, EVERY = 13, 20, 5
POSTHOC = {"short": f"power:std=0.05,snapshot={EVERY}", "long": f"power:std=0.1,snapshot={EVERY}"}
PROFILES = {"ema": "constant:decay=0.9", **POSTHOC}


def weights(step):
    return {"w": np.full(2, step, "f4")}


def train(client, trainer, name, steps):
    def is_written():
        return all(row["snapshot_step"] == step for row in client.show(name)["profiles"][1:])

    for step in steps:
        trainer.push(step, weights(step), wait=True)
        if step % EVERY == 0:
            wait_until(is_written, "the snapshots")


def resume(client, name, daemon_step, seed):
    """The daemon has reached `daemon_step`. seed: the counts with which the post-hoc EMAs are seeded, or None."""
    with client.trainer(name, weights(0), profiles=PROFILES) as trainer:
        train(client, trainer, name, range(1, daemon_step + 1))
    with client.trainer(name, weights(0), profiles=PROFILES, rewind="restore", start_step=RESUMED) as trainer:
        trainer.seed("ema", weights(RESUMED), RESUMED, RESUMED)
        for profile in POSTHOC if seed else ():
            trainer.seed(profile, weights(RESUMED), step=RESUMED, **seed)
        train(client, trainer, name, range(RESUMED + 1, LAST + 1))


@pytest.mark.parametrize(
    ("daemon_step", "seed", "warns"),
    [
        (17, None, True),
        (11, None, True),
        (RESUMED, None, False),
        (17, {"updates": RESUMED}, False),
        (11, {"updates": RESUMED}, False),
        (17, {"updates": 1, "calls": RESUMED}, True),
    ],
)
def test_only_snapshots_from_after_an_inexact_resume_warn(client, run, name, tmp_path, daemon_step, seed, warns):
    resume(client, name, daemon_step, seed)
    posthoc = ("posthoc", name, "--std", "0.075", "--dry-run", "--json")
    assert (str(RESUMED) in run(*posthoc).stderr) == warns
    assert run(*posthoc, "--step", "10").stderr == ""
    evaluation = ("--score", "quality=max", "--exec", "test -e {file} && echo quality: {std}")
    tuned = json.loads(run("tune", name, *evaluation, "--trials", "3", "--json", cwd=tmp_path).stdout)
    assert any(f"step {RESUMED}" in warning for warning in tuned["warnings"]) == warns


def test_a_seed_of_one_update_continues_the_schedule_from_its_calls(client, name):
    values = []
    for index, seed in enumerate(({"updates": RESUMED}, {"updates": 1, "calls": RESUMED})):
        resume(client, f"{name}-{index}", 17, seed)
        with client.view(f"{name}-{index}", "long") as view:
            values.append(view["w"].tolist())
    assert values[0] == values[1]


@pytest.mark.parametrize(("seed", "warns"), [(None, True), ({"updates": RESUMED}, False)])
def test_python_warns_too(client, name, recwarn, tmp_path, seed, warns):
    resume(client, name, 17, seed)
    emad.posthoc(client.show(name)["snapshot_dir"], tmp_path / "sum.safetensors", std=0.075)
    assert [one.category for one in recwarn] == [emad.ResumeWarning] * warns
