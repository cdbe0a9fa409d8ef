"""emactl in a home in which no daemon has ever run."""

import json
import os

import numpy as np
import pytest

save_file = pytest.importorskip("safetensors.numpy").save_file


@pytest.fixture
def new(run, tmp_path):
    """Runs emactl in a new home that has the file ema.safetensors."""
    save_file({"w": np.arange(4, dtype="f4")}, tmp_path / "ema.safetensors")
    home = {"HOME": str(tmp_path), "XDG_STATE_HOME": "", "XDG_CONFIG_HOME": "", "EMAD_STATE_DIR": ""}

    def run_there(*arguments, url="node://0"):
        return run(*arguments, url=url, cwd=tmp_path, **home)

    yield run_there
    run_there("stop")


@pytest.mark.parametrize("url", ["", "node://0"])
def test_import_starts_the_daemon_and_the_run_outlives_it(new, url):
    if not url and os.path.exists("/run/emad"):
        pytest.skip("the default daemon would be this host's service")
    done = new("import", "net", "ema.safetensors", "--updates", 1, url=url)
    assert done.stdout.startswith("net: 1 tensor, 16 B, step 1, 1 update\n"), done.stderr
    assert new("stop").returncode == 0
    assert json.loads(new("--json", "show", "net", url=url).stdout)["updates"] == 1


def test_import_starts_no_daemon_for_a_refused_file_or_beside_a_named_one(new, daemon, client, name, tmp_path):
    (tmp_path / "cut.safetensors").write_bytes((tmp_path / "ema.safetensors").read_bytes()[:-1])
    assert [new("import", name, file).returncode for file in ("cut.safetensors", "absent")] == [65, 66]
    assert new("--json", "import", name, "ema.safetensors", url=daemon.url).returncode == 0
    assert new("--socket", daemon.url, "import", name, "ema.safetensors", "--replace").returncode == 0
    assert client.show(name)["tensors"][0]["name"] == "w"
    assert not (tmp_path / ".local").exists()


def test_stop_always_prints_json(new, daemon):
    def answer(*arguments):
        done = new("--json", *arguments)
        return done.returncode, json.loads(done.stderr if done.returncode else done.stdout)

    idle, (_, started) = answer("stop"), answer("start")
    assert idle == (0, {**started, "pid": None})
    assert [answer("stop"), answer("stop")] == [(0, started), idle]
    status, refusal = answer("--socket", daemon.url, "stop")
    assert status == 64 and "error" in refusal
