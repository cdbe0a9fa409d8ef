"""--like FILE: the result is a trainer's checkpoint with the EMA in it, or the command says what has no place."""

import copy
import functools
import json
import os
import subprocess
from collections import OrderedDict

import pytest
import torch
from conftest import PACKAGE, WAIT_SECONDS
from safetensors import safe_open
from safetensors.torch import load_file, save_file
from warm_python import warm_python

USAGE = 64
pytestmark = pytest.mark.long


def network(seed, width=3, depth=2):
    torch.manual_seed(seed)
    layers = [torch.nn.Linear(width, width) for _ in range(depth)]
    return torch.nn.Sequential(OrderedDict(body=torch.nn.Sequential(*layers), norm=torch.nn.BatchNorm1d(width)))


def under(prefix, state):
    return {prefix + key: value for key, value in state.items()}


def halved(state):
    return {key: value.half() if value.is_floating_point() else value for key, value in state.items()}


def assert_equal(found, wanted):
    torch.testing.assert_close(found, wanted, rtol=0, atol=0)


EMA, OTHER = network(1).state_dict(), network(2).state_dict()
EMA["norm.num_batches_tracked"] += 7
# Each makes a checkpoint of a state, so the result must be the same checkpoint of the EMA.
LAYOUTS = {
    "plain": lambda state: state,
    "half": halved,
    "wrapped": lambda state: {"epoch": 3, "model": under("module._orig_mod.", state)},
    "raw and EMA": lambda state: {"state_dict": state, "state_dict_ema": copy.deepcopy(state)},
    "EMA as a layer": lambda state: {"state_dict": under("net.", state) | under("net_ema.", copy.deepcopy(state))},
    "beside a teacher": lambda state: {"state_dict": under("model.", state) | under("teacher.", OTHER)},
    "beside a loss": lambda state: {"model": state, "loss": {"scale.weight": torch.ones(2, 2)}},
    "transposed": lambda state: {key: value.t().contiguous().t() for key, value in state.items()},
}


@pytest.fixture
def run(run, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    return functools.partial(run, EMAD_PYTHON=warm_python(), PYTHONPATH=str(PACKAGE))


@pytest.fixture
def export(run, client, name):
    def call(state, like, *options):
        with client.trainer(name, state, profiles={"ema": "constant:decay=0.5"}, resume="never"):
            return run("export", name, "--like", like, "-o", f"best.{like.partition('.')[2]}", *options)

    return call


@pytest.mark.quick("wrapped")
@pytest.mark.parametrize("layout", LAYOUTS)
def test_each_copy_of_the_weights_gets_the_ema(export, layout):
    torch.save(LAYOUTS[layout](network(0).state_dict()), "last.pt")
    done = export(EMA, "last.pt")
    assert done.returncode == 0, done.stderr
    assert_equal(dict(torch.load("best.pt")), dict(LAYOUTS[layout](EMA)))
    assert ("copied" in done.stderr) == layout.startswith("beside")


def test_a_pickled_module_gets_the_ema_and_nothing_in_the_file_runs(export, tmp_path):
    class Trap:
        def __reduce__(self):
            return open, (str(tmp_path / "sprung"), "w")

    torch.save({"ema": network(0).half(), "model": None, "trap": Trap()}, "last.pt")
    assert export(under("net.", EMA), "last.pt").returncode == 0
    assert not (tmp_path / "sprung").exists()
    found = torch.load("best.pt", weights_only=False)
    found["trap"].close()
    assert_equal(dict(found["ema"].state_dict()), halved(EMA))


def test_a_safetensors_file_keeps_its_metadata_but_not_the_hashes_of_its_weights(export):
    kept = {"ss_network_module": "networks.lora", "ss_sd_model_hash": "of the base", "modelspec.title": "cat"}
    hashes = dict.fromkeys(["sshs_model_hash", "sshs_legacy_hash", "modelspec.hash_sha256"], "0x1")
    save_file(halved(OTHER), "last.safetensors", kept | hashes)
    assert export(EMA, "last.safetensors").returncode == 0
    assert_equal(load_file("best.safetensors"), halved(EMA))
    with safe_open("best.safetensors", "pt") as file:
        assert {key: text for key, text in file.metadata().items() if key in kept | hashes} == kept


@pytest.mark.parametrize("ending", ["pt", "safetensors"])
def test_a_tensor_without_a_place_is_refused_until_it_is_skipped(export, tmp_path, ending):
    save, load = (torch.save, torch.load) if ending == "pt" else (save_file, load_file)
    save(dict(OTHER), f"last.{ending}")
    with_head = EMA | {"head.weight": torch.ones(2, 3)}
    refused = export(with_head, f"last.{ending}")
    assert refused.returncode == USAGE and "head.weight" in refused.stderr
    assert [path.name for path in tmp_path.iterdir()] == [f"last.{ending}"]
    pattern = refused.stderr.partition("--skip ")[2].split()[0].strip("'\"")
    assert export(with_head, f"last.{ending}", "--skip", pattern).returncode == 0
    assert_equal(load(f"best.{ending}"), dict(EMA))


@pytest.mark.parametrize("ending", ["pt", "safetensors"])
@pytest.mark.parametrize("other", [{"width": 4}, {"depth": 1}, {"depth": 3}], ids=str)
def test_the_file_of_another_model_is_refused(export, tmp_path, ending, other):
    (torch.save if ending == "pt" else save_file)(network(0, **other).state_dict(), f"last.{ending}")
    assert export(EMA, f"last.{ending}").returncode == USAGE
    assert not list(tmp_path.glob("best*"))


def test_two_models_that_fit_are_refused(export):
    torch.save({"student": OTHER, "teacher": network(3).state_dict()}, "last.pt")
    done = export(EMA, "last.pt")
    assert done.returncode == USAGE and "student" in done.stderr and "teacher" in done.stderr


def test_tied_places_get_one_value(export):
    shared, values = torch.zeros(2, 2), torch.ones(2, 2)
    torch.save({"model": {"embed.weight": shared, "head.weight": shared}}, "last.pt")
    assert export({"embed.weight": values, "head.weight": 2 * values}, "last.pt").returncode != 0
    assert export({"embed.weight": values}, "last.pt").stderr == ""
    assert_equal(torch.load("best.pt"), {"model": {"embed.weight": values, "head.weight": values}})


def test_the_result_has_the_format_that_its_name_promises(run, name):
    torch.save(OTHER, "last.pt")
    save_file(OTHER, "last.safetensors")
    for like, output in (("last.pt", "best.safetensors"), ("last.safetensors", "best.pt")):
        assert run("export", name, "--like", like, "-o", output).returncode == USAGE


def test_watch_keeps_its_base_although_the_trainer_overwrites_it(emactl, daemon, run, client, name, tmp_path):
    torch.save({"epoch": 3, "model": OTHER}, "last.pt")
    command = [emactl, "watch", name, "--socket", daemon.url, "--until-step", "1", "--like", "last.pt", "--json"]
    with (
        client.trainer(name, OTHER, profiles={"ema": "constant:decay=0"}) as trainer,
        subprocess.Popen(
            [*command, "-x", "cp {file} seen.pt && : > last.pt"],
            stdout=subprocess.PIPE,
            env={**os.environ, **run.keywords},
        ) as watch,
    ):
        assert json.loads(watch.stdout.readline())["file"].endswith(".pt")
        trainer.push(1, EMA, wait=True)
        assert watch.wait(WAIT_SECONDS) == 0
    assert_equal(torch.load("seen.pt"), {"epoch": 3, "model": EMA})
    assert not list(tmp_path.glob(".*"))
