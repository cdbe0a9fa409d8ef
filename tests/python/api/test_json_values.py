"""Metadata and attributes are stored, or raise at once with their key. They never cost an update or each other."""

import enum
import math
from pathlib import Path

import emad
import emad.torch
import numpy as np
import pytest
import torch

NAMES = [f"n{number:08}: a class of a large data set" for number in range(1200)]
STORED = {
    "seed": (2**64 - 1, str(2**64 - 1)),
    "flops": ([{"total": 2**63}, 2**63 - 1, -(2**63)], [{"total": str(2**63)}, 2**63 - 1, -(2**63)]),
    "unsigned": (np.uint64(2**63), str(2**63)),
    "path": (Path("/data"), "/data"),
    "dtypes": ((torch.bfloat16, np.dtype("f2"), np.float32), ["torch.bfloat16", "float16", "float32"]),
    "numbers": (
        [np.float32(0.5), np.int64(3), np.bool_(True), np.arange(2), torch.ones(())],
        [0.5, 3, True, [0, 1], 1],
    ),
    "choice": (enum.Enum("Mode", {"FAST": "fast"}).FAST, "fast"),
    "keys": ({1: "a", np.int32(2): "b", None: "c"}, {"1": "a", "2": "b", "null": "c"}),
    "text": ("a\0b\udcff", "a\\x00b\\udcff"),
}
GIVEN, WANTED = ({key: pair[index] for key, pair in STORED.items()} for index in (0, 1))


def test_hyperparameters_are_stored(client, name):
    model, given = torch.nn.Linear(2, 2), {**GIVEN, "clip": math.inf}
    with emad.torch.ModelEMA(model, client=client, name=name, attributes=given) as ema:
        ema.update(model, metadata=given)
        ema.flush()
        with client.view(name) as view:
            assert (view.step, view.metadata) == (1, {**WANTED, "clip": None})
            assert view.attributes.items() >= {**WANTED, "clip": "inf"}.items()


@pytest.mark.parametrize(("value", "error"), [(NAMES, emad.LimitError), ({"a": [object()]}, TypeError)])
def test_what_cannot_be_stored_raises_at_once_with_its_key(client, name, value, error):
    model, given = torch.nn.Linear(2, 2), {"lr": 0.1, "culprit": value}
    for _ in ("first run", "rerun"):
        with pytest.raises(error, match="culprit"):
            emad.torch.ModelEMA(model, client=client, name=name, attributes=given)
        with emad.torch.ModelEMA(model, client=client, name=name, resume="never") as ema:
            with pytest.raises(error, match="culprit"):
                ema.update(model, metadata=given)
            ema.update(model)
            assert ema.updates == ema.state_dict()["updates"] == 1


@pytest.mark.parametrize("value", [0.1, 1e16, 1e22, 3.0, "é\x01"])
def test_the_daemon_takes_all_metadata_that_have_passed_the_check(client, name, value):
    """The daemon writes floats with more digits than Python does."""
    weights, step = {"w": np.ones(1, "f4")}, 0
    with client.trainer(name, weights) as trainer:
        for count in range(1100, 0, -1):
            try:
                assert trainer.push(step := step + 1, weights, True, metadata={"k": [value] * count}).version
                return
            except emad.LimitError as error:
                assert "'k'" in str(error)
    pytest.fail("nothing has fitted")


def test_one_large_attribute_of_the_model_does_not_hide_the_others(client, name):
    model = torch.nn.Linear(2, 2)
    model.names, model.seed, model.nc, model.hyp = NAMES, 2**63, 1200, GIVEN
    model.cache, model.activation = {"grid": torch.ones(10**5)}, torch.relu
    with emad.torch.ModelEMA(model, client=client, name=name) as ema:
        ema.update(model)
        with pytest.warns(emad.UsageWarning, match="'names'"):
            ema.update_attr(model)
        ema.update(model)
        ema.flush()
        assert client.show(name)["attributes"].items() >= {"seed": str(2**63), "nc": 1200, "hyp": WANTED}.items()
        assert ema.ema.names == NAMES
