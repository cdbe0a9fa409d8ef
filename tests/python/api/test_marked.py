"""The pattern @marked selects any set of tensors with one rule."""

import emad
import numpy
import pytest

NAMES = [f"t{index}" for index in range(100)]
MARKED = NAMES[::3]
PROFILES = {"ema": "constant:decay=0.5;copy=@marked", "all": "constant:decay=0.5"}


def filled(value):
    return {name: numpy.full(2, value, numpy.float32) for name in NAMES}


def test_marks_select_tensors_and_outlive_the_daemon(own_daemon):
    with (
        emad.Client(own_daemon.url) as client,
        client.trainer("net", filled(0), profiles=PROFILES, marked=MARKED) as trainer,
    ):
        trainer.push(1, filled(4), wait=True)
        client.checkpoint("net")
    own_daemon.stop()
    own_daemon.start()
    with emad.Client(own_daemon.url) as client:
        with pytest.raises(emad.ManifestError, match="'t0'"):
            client.trainer("net", filled(0), profiles=PROFILES, marked=MARKED[1:], start_step=1)
        with client.trainer("net", filled(0), profiles=PROFILES, marked=MARKED, start_step=1) as trainer:
            trainer.push(2, filled(8), wait=True)
        with client.view("net", "ema") as view:
            assert [view[name][0] for name in NAMES] == [8 if name in MARKED else 5 for name in NAMES]
        with client.view("net", "all") as view:
            assert {view[name][0] for name in NAMES} == {5}


def test_a_mark_needs_its_tensor(client, name):
    with pytest.raises(ValueError, match="'other'"):
        client.trainer(name, filled(0), marked=["other"])
