"""Steps and counts up to 2^63 - 1 are reported exactly. Larger ones are rejected, because JSON reports cannot hold them."""

import emad
import numpy as np
import pytest

WEIGHTS = {"w": np.ones(4, np.float32)}
PROFILES = {"ema": "constant:decay=0.5"}
LARGEST = 2**63 - 1


def test_the_largest_step_is_reported_exactly_after_a_restart(own_daemon, name):
    with (
        emad.Client(own_daemon.url) as client,
        client.trainer(name, WEIGHTS, profiles=PROFILES, start_step=LARGEST) as trainer,
    ):
        assert trainer.push(LARGEST, WEIGHTS, wait=True)
    assert own_daemon.stop() == 0
    own_daemon.start()
    with emad.Client(own_daemon.url) as client:
        assert [model["step"] for model in client.list()["models"]] == [LARGEST]
        with client.view(name) as view:
            assert view.step == LARGEST
        assert client.history(name)["versions"][0]["step"] == LARGEST


@pytest.mark.parametrize("step", [2**63, 2**64 - 1])
def test_a_larger_step_is_rejected_and_training_continues(client, name, step):
    with client.trainer(name, WEIGHTS, profiles=PROFILES) as trainer:
        with pytest.raises(emad.ArgumentError):
            trainer.push(step, WEIGHTS, wait=True)
        assert trainer.push(1, WEIGHTS, wait=True).step == 1
    assert client.show(name)["step"] == 1


@pytest.mark.parametrize("option", ["start_step", "stride"])
def test_a_registration_with_a_larger_number_is_rejected(client, name, option):
    with pytest.raises(emad.ArgumentError):
        client.trainer(name, WEIGHTS, profiles=PROFILES, **{option: 2**63})
