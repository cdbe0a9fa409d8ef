"""until_step ends an evaluator when training has finished at that step, although the last push was earlier."""

import json
import os

import emad
import emad.torch
import numpy as np
import pytest
import torch
from conftest import WAIT_SECONDS
from life_cycle_checks import wait_until

pytestmark = pytest.mark.long


def train(client, name, step_count, state=None):
    """Pushes every 16th update, and returns the EMA's state."""
    model = torch.nn.Linear(2, 1)
    with emad.torch.ModelEMA(model, decay=0.9, tau=2, every=16, name=name, client=client) as ema:
        if state is not None:
            ema.load_state_dict(state)
        while ema.updates < step_count:
            ema.update(model)
        state = ema.state_dict()
    wait_until(lambda: client.show(name)["closed"], "the run to be closed")
    return state


def watched(client, name, until_step, timeout=WAIT_SECONDS):
    return [view.step for view in client.watch(name, every=10, until_step=until_step, timeout=timeout)]


@pytest.mark.parametrize("until_step", [33, 40])
def test_it_ends_with_the_last_version(client, daemon, name, run, until_step):
    train(client, name, 40)
    assert watched(client, name, until_step) == [32]
    done = run("watch", name, "--every", 10, "--until-step", until_step, "--json", url=daemon.url)
    assert (done.returncode, [json.loads(line)["step"] for line in done.stdout.splitlines()]) == (os.EX_OK, [32])


def test_it_waits_for_a_training_that_has_finished_one_step_earlier(client, name):
    state = train(client, name, 39)
    with pytest.raises(emad.TimeoutError):
        watched(client, name, 40, timeout=1)
    train(client, name, 40, state)
    assert watched(client, name, 40) == [32]


def test_the_final_step_outlives_the_daemon_but_not_a_rollback(own_daemon, run):
    with emad.Client(own_daemon.url) as client:
        state = train(client, "net", 20)
        client.checkpoint("net")
        train(client, "net", 40, state)
    assert own_daemon.stop() == 0
    own_daemon.start()
    with emad.Client(own_daemon.url) as client:
        assert watched(client, "net", 40) == [32]
        assert run("rollback", "net", "--step", 16, url=own_daemon.url).returncode == 0
        assert client.show("net")["final_step"] is None


@pytest.mark.quick
def test_it_ends_if_the_last_push_was_refused(client, name):
    weights = {"w": np.ones(2, np.float32)}
    with client.trainer(name, weights) as trainer:
        trainer.push(9, weights, wait=True)
        trainer.push(10, {"w": weights["w"] * np.nan}, wait=True)
    assert watched(client, name, 10) == [9]
