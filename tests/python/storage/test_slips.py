"""A slip at the command line destroys nothing, and a damaged snapshot is found."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import emad
import numpy as np
import pytest
from conftest import DaemonProcess
from safetensors import safe_open
from safetensors.numpy import load_file, save_file

PROFILES = {"short": "power:std=0.05,snapshot=1", "long": "power:std=0.1,snapshot=1"}


def filled(value: float) -> dict[str, Any]:
    return {"w": np.full(50000, value, np.float32)}


def train(client: emad.Client, name: str, **options: Any) -> None:
    with client.trainer(name, filled(0), **options) as trainer:
        for step in (1, 2, 3):
            trainer.push(step, filled(step), wait=True)
            with client.view(name) as view:
                view.score(accuracy=step)
    client.checkpoint(name)


def disk_bytes(daemon: DaemonProcess) -> int:
    return sum(path.stat().st_size for path in (daemon.directory / "state").rglob("*") if path.is_file())


@pytest.mark.parametrize(("other", "status"), [("mistyped", 66), ("net@77", 66), ("a//b", 64), ("live", 75)])
def test_remove_checks_all_names_first(own_daemon: DaemonProcess, run: Any, other: str, status: int) -> None:
    with emad.Client(own_daemon.url) as client, client.trainer("live", filled(0)):
        train(client, "net")
        assert run("remove", "net", other, url=own_daemon.url).returncode == status
        assert client.view("net", best="accuracy").step == 3
        assert run("remove", "net", "net@3", url=own_daemon.url).returncode == 0
        assert [row["model"] for row in client.list()["models"]] == ["live"]


def test_remove_reports_what_a_version_has_freed(own_daemon: DaemonProcess, run: Any) -> None:
    with emad.Client(own_daemon.url) as client:
        train(client, "net")
    before = disk_bytes(own_daemon)
    freed = json.loads(run("remove", "net@1", "--json", url=own_daemon.url).stdout)["freed_disk_bytes"]
    assert freed == before - disk_bytes(own_daemon) > 200000


def test_a_run_that_is_training_is_neither_rolled_back_nor_removed(own_daemon: DaemonProcess, run: Any) -> None:
    with emad.Client(own_daemon.url) as client, emad.Client(own_daemon.url) as other:
        with client.trainer("net", filled(0)) as trainer:
            for step in (1, 2):
                trainer.push(step, filled(step), wait=True)
                client.checkpoint("net")
            for command in (["remove"], ["rollback", "--step", "1"]):
                assert run(*command, "net", url=own_daemon.url).returncode == 75
            for slip in (lambda: other.remove("net"), lambda: other.rollback("net", 1)):
                with pytest.raises(emad.BusyError):
                    slip()
            assert other.rollback("net", 1, dry_run=True).step == 1 and other.show("net")["step"] == 2
        assert other.rollback("net", 1).step == 1


@pytest.mark.parametrize("place", ["tensor", "step"])
def test_a_damaged_snapshot_is_refused(own_daemon: DaemonProcess, run: Any, tmp_path: Path, place: str) -> None:
    with emad.Client(own_daemon.url) as client:
        train(client, "net", profiles=PROFILES)
    commands = (
        ("verify", tmp_path / "state"),
        ("posthoc", "net", "--std", "0.07", "-o", "posthoc.safetensors"),
        ("tune", "net", "--score", "loss", "--trials", "3", "--restart", "--exec", "echo loss: {std}"),
    )
    assert [run(*command, url=own_daemon.url, cwd=tmp_path).returncode for command in commands] == [0, 0, 0]
    path = max((tmp_path / "state/snapshots/net/long").glob("*.safetensors"))
    with safe_open(path, "np") as file:
        save_file({"w": load_file(path)["w"] + 1}, tmp_path / "edited.safetensors", file.metadata())
    assert run("verify", tmp_path / "edited.safetensors", tmp_path / "posthoc.safetensors").returncode == 0
    data = bytearray(path.read_bytes())
    data[-4 if place == "tensor" else data.index(b'"emad.updates":"') + len('"emad.updates":"')] ^= 1
    path.write_bytes(data)
    assert [run(*command, url=own_daemon.url, cwd=tmp_path).returncode for command in commands] == [65, 65, 65]
