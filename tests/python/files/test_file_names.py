"""What is written is what it is called: names that loaders open with torch.load."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import emad
import emad.migrate
import pytest
import torch
from conftest import WAIT_SECONDS
from emad._files.torch_files import map_safetensors
from emad.torch import ModelEMA
from warm_python import warm_python

USAGE, CANNOT_CREATE = 64, 73
NAMES = ["best.pt", "best.pth", "epoch=3.ckpt", "pytorch_model.bin"]


@pytest.fixture
def ema(daemon: Any, name: str) -> Any:
    model = torch.nn.Sequential(torch.nn.Linear(3, 2), torch.nn.BatchNorm1d(2))
    with ModelEMA(model, name=name, schedule="constant:decay=0.5", url=daemon.url) as opened:
        for _ in range(3):
            with torch.no_grad():
                model[0].weight.add_(1)
            opened.update(model)
        yield opened


@pytest.mark.parametrize("called", NAMES)
def test_a_file_of_torch_save_opens_as_one(ema: ModelEMA, client: Any, tmp_path: Path, called: str) -> None:
    path = tmp_path / called
    path.write_text("an earlier one")
    exported = ema.save(path)
    expected = ema.state_dict()["ema"]
    found = torch.load(path, weights_only=True)
    assert found.keys() == expected.keys()
    assert all(torch.equal(found[key], value) for key, value in expected.items())
    storages = [tensor.untyped_storage() for tensor in found.values()]
    assert len({storage.data_ptr() for storage in storages}) == len(found)
    assert exported.bytes == path.stat().st_size and os.listdir(tmp_path) == [called]
    torch.nn.Sequential(torch.nn.Linear(3, 2), torch.nn.BatchNorm1d(2)).load_state_dict(found)
    loaded = emad.migrate.load(path)
    assert (loaded.updates, loaded.step, loaded.schedule) == (3, 3, "constant:decay=0.5")

    half = client.export(ema.name, None, str(path), dtype=torch.bfloat16)
    assert half.bytes == path.stat().st_size and torch.load(path, weights_only=True)["0.weight"].dtype == torch.bfloat16


def test_a_merged_file_of_torch_save_opens_as_one(ema: ModelEMA, tmp_path: Path) -> None:
    ema.save(tmp_path / "whole.safetensors")
    made = emad.merge([tmp_path / "whole.safetensors"] * 2, tmp_path / "merged.pt")
    merged = torch.load(tmp_path / "merged.pt", weights_only=True)
    assert made.bytes == (tmp_path / "merged.pt").stat().st_size
    assert all(torch.equal(merged[key], value) for key, value in ema.state_dict()["ema"].items())


def test_migrate_names_the_library_for_safetensors_where_it_is_missing(
    ema: ModelEMA, tmp_path: Path, monkeypatch: Any, capsys: Any
) -> None:
    ema.save(tmp_path / "best.safetensors")
    monkeypatch.setitem(sys.modules, "safetensors", None)
    assert emad.migrate.main([str(tmp_path / "best.safetensors")]) == 1
    assert "pip install safetensors" in capsys.readouterr().err


def test_an_interrupted_export_leaves_the_file_as_it_was(ema: ModelEMA, client: Any, tmp_path: Path) -> None:
    path = tmp_path / "best.pt"
    path.write_text("an earlier one")

    def stop(_done: int, _total: int) -> None:
        raise KeyboardInterrupt

    with pytest.raises(KeyboardInterrupt):
        client.export(ema.name, None, path, progress=stop)
    assert path.read_text() == "an earlier one" and os.listdir(tmp_path) == ["best.pt"]


@pytest.fixture
def commands(ema: ModelEMA, client: Any, tmp_path: Path) -> Iterator[dict[str, list[str]]]:
    """The commands that write a file of weights, to be run in tmp_path."""
    values, name = ema.state_dict()["ema"], f"{ema.name}-power"
    (tmp_path / "in").mkdir()
    with client.trainer(name, values, profiles={"a": "power:std=0.05", "b": "power:std=0.1"}) as trainer:
        for step in (1, 2, 3):
            trainer.push(step, {key: value * step for key, value in values.items()}, wait=True)
            for profile in "ab":
                client.export(name, profile, tmp_path / f"in/{profile}-{step}.safetensors")
    yield {
        "export": ["export", ema.name],
        "merge": ["merge", "in/a-1.safetensors", "in/a-2.safetensors"],
        "posthoc": ["posthoc", "--std", "0.08", "--files", "in"],
        "tune": ["tune", "--files", "in", "--trials", "3", "--score", "value=max", "-x", "echo value: {std}"],
    }
    client.remove(name)


@pytest.mark.long
@pytest.mark.parametrize(("command", "called"), list(zip(("export", "merge", "posthoc", "tune"), NAMES)))
def test_emactl_writes_names_of_torch_save(commands: Any, run: Any, tmp_path: Path, command: str, called: str) -> None:
    for output in ("plain.safetensors", called):
        done = run(*commands[command], "-o", output, "--json", cwd=tmp_path, EMAD_PYTHON=warm_python())
        assert done.returncode == 0, done.stderr
    answer = json.loads(done.stdout)
    assert answer["file"] == called and (
        command == "tune" or answer["file_bytes"] == os.path.getsize(tmp_path / called)
    )
    expected = map_safetensors(tmp_path / "plain.safetensors")[0]
    torch.testing.assert_close(torch.load(tmp_path / called, weights_only=True), expected, rtol=0, atol=0)
    assert set(os.listdir(tmp_path)) == {"in", "plain.safetensors", called}


def test_without_python_emactl_says_the_name_to_use(commands: Any, run: Any, tmp_path: Path) -> None:
    for command in commands.values():
        done = run(*command, "-o", "best.pt", cwd=tmp_path, EMAD_PYTHON="/nowhere/python3")
        assert done.returncode == USAGE and "-o best.safetensors" in done.stderr, done.stderr
    assert os.listdir(tmp_path) == ["in"]


def test_a_failed_conversion_leaves_no_file(commands: Any, run: Any, tmp_path: Path) -> None:
    (tmp_path / "best.pt").mkdir()
    done = run(*commands["export"], "-o", "best.pt", cwd=tmp_path, EMAD_PYTHON=warm_python())
    assert done.returncode == CANNOT_CREATE and "best.pt is a directory" in done.stderr, done.stderr
    assert set(os.listdir(tmp_path)) == {"in", "best.pt"}


@pytest.mark.parametrize("is_old", [False, True])
def test_commands_for_files_say_what_a_file_of_torch_save_is(emactl: Path, tmp_path: Path, is_old: bool) -> None:
    """Also where the file is called .safetensors."""
    torch.save({"w": torch.ones(2)}, tmp_path / "last.safetensors", _use_new_zipfile_serialization=not is_old)
    file = "./last.safetensors"
    for command in (
        ["verify", file],
        ["get", file, "w"],
        ["posthoc", "--files", "--std", "0.1", "-n", file],
        ["diff", file, file],
    ):
        done = subprocess.run(
            [emactl, *command], cwd=tmp_path, capture_output=True, text=True, timeout=WAIT_SECONDS, check=False
        )
        assert done.returncode and "torch.save" in done.stderr and "emad.migrate" in done.stderr, done
    emad.migrate.main(
        [str(tmp_path / "last.safetensors"), "--to", "safetensors", "-o", str(tmp_path / "new.safetensors")]
    )
    assert (
        subprocess.run([emactl, "verify", tmp_path / "new.safetensors"], capture_output=True, check=False).returncode
        == 0
    )
