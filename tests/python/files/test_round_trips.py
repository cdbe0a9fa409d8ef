"""What emad writes, emad reads: each kind of output goes into each command that takes a file."""

import json
import types

import emad.migrate
import emad.torch
import pytest
import torch
from conftest import PACKAGE
from safetensors.torch import load_file, save_file
from warm_python import warm_python

pytestmark = pytest.mark.long

# RUN is a finished run. Each command also gets "-o OUTPUT".
WRITERS = {
    "export": "export RUN",
    "export in half": "export RUN --dtype f16",
    "export like": "export RUN --like BASE",
    "soup": "merge RUN RUN-2",
    "soup like": "merge RUN RUN-2 --like BASE",
    "merge": "merge BASE RUN --weights 1,3",
    "merge like": "merge base.pt RUN --like BASE",
    "posthoc": "posthoc RUN --std 0.1",
    "posthoc like": "posthoc RUN --std 0.1 --like BASE",
    "tune": "tune RUN --trials 3 --score loss -x SCORE",
    "tune like": "tune RUN --trials 3 --score loss -x SCORE --like BASE",
    "save": None,
}


class Tied(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.embed, self.norm, self.head = torch.nn.Embedding(5, 4), torch.nn.BatchNorm1d(4), torch.nn.Linear(4, 5)
        self.head.weight = self.embed.weight


def values_in(path):
    """A file may have tied weights under one name or under both."""
    state = torch.load(path) if str(path).endswith(".pt") else load_file(path)
    return {"head.weight": state["embed.weight"], **state}


def assert_close(found, wanted):
    floats = [{key: one.float() for key, one in state.items() if "tracked" not in key} for state in (found, wanted)]
    torch.testing.assert_close(*floats, rtol=2e-3, atol=2e-3)


@pytest.fixture(scope="module")
def world(daemon, tmp_path_factory):
    """Two finished runs of a tied model, what save() has written of the first, and the weights that they began with."""
    directory = tmp_path_factory.mktemp("round-trips")
    for name, drift in ((f"{directory.name}-2", -0.2), (directory.name, 0.1)):
        torch.manual_seed(0)
        model = Tied()
        torch.save(model.state_dict(), directory / "base.pt")
        once = {key: one for key, one in model.state_dict().items() if key != "head.weight"}
        save_file(once, directory / "base.safetensors")
        with emad.torch.ModelEMA(model, 0.5, tau=0, name=name, url=daemon.url, posthoc=2) as ema, torch.no_grad():
            for _ in range(8):
                for weight in model.parameters():
                    weight += drift
                ema.update(model)
            for ending in ("pt", "safetensors"):
                ema.save(directory / f"saved.{ending}")
    return types.SimpleNamespace(directory=directory, name=directory.name)


@pytest.fixture
def must(run, world, monkeypatch):
    monkeypatch.chdir(world.directory)

    def call(*arguments):
        done = run(*arguments, EMAD_PYTHON=warm_python(), PYTHONPATH=str(PACKAGE))
        assert done.returncode == 0, (arguments, done.stderr)
        return done.stdout

    return call


@pytest.mark.quick("soup-safetensors")
@pytest.mark.parametrize("ending", ["pt", "safetensors"])
@pytest.mark.parametrize("writer", WRITERS)
def test_every_output_goes_into_every_command(world, must, client, name, tmp_path, writer, ending):
    file = tmp_path / f"output.{ending}" if WRITERS[writer] else world.directory / f"saved.{ending}"
    if WRITERS[writer]:
        words = WRITERS[writer].replace("RUN", world.name).replace("BASE", f"base.{ending}").split()
        scoring = "test -s {file} && echo loss: {std}"
        must(*(scoring if word == "SCORE" else word for word in words), "-o", file)
    values = values_in(file)
    must("export", world.name, "-o", tmp_path / "ema.safetensors")
    ema = values_in(tmp_path / "ema.safetensors")

    assert_close({**values, **emad.migrate.load(file).tensors}, values)
    must("import", name, file)
    with client.view(name) as view:
        assert_close({"head.weight": values["embed.weight"], **view.state_dict()}, values)

    must("export", world.name, "--like", file, "-o", tmp_path / f"like.{ending}")
    assert_close(values_in(tmp_path / f"like.{ending}"), ema)

    for partner, other in ((world.name, ema), ("base.pt", None), ("base.safetensors", None)):
        other = other or values_in(partner)
        for inputs, weights in (((file, partner), "1,3"), ((partner, file), "3,1")):
            must("merge", *inputs, "--weights", weights, "-o", tmp_path / f"merged.{ending}")
            mean = {key: (values[key].float() + 3 * other[key]) / 4 for key in values}
            assert_close(values_in(tmp_path / f"merged.{ending}"), mean)

    if ending == "safetensors":
        must("verify", file)
        assert json.loads(must("diff", file, file, "--json"))
        must("get", file, "embed.weight")


@pytest.mark.parametrize("order", [1, -1])
def test_a_tied_directory_merges_with_its_own_export(world, must, tmp_path, order):
    (tmp_path / "base").mkdir()
    (tmp_path / "base/model.safetensors").write_bytes((world.directory / "base.safetensors").read_bytes())
    must("export", world.name, "--like", tmp_path / "base", "-o", tmp_path / "tuned")
    must("merge", *[tmp_path / "base", tmp_path / "tuned"][::order], "-o", tmp_path / "blend")
    base, tuned, blend = (load_file(tmp_path / one / "model.safetensors") for one in ("base", "tuned", "blend"))
    assert_close(blend, {key: (base[key] + tuned[key]) / 2 for key in base})
