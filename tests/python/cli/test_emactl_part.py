"""Of a model that lies at the daemons of several nodes, emactl gives a part only to those who ask for one."""

from __future__ import annotations

import subprocess
from pathlib import Path

import emad
import numpy as np
import pytest
from conftest import DaemonProcess


@pytest.mark.parametrize(
    "command",
    [
        ("get", "net", "w"),
        ("export", "net", "-o", "part.safetensors"),
        ("watch", "net", "--until-step", "1", "--exec", "true"),
    ],
)
def test_emactl_reads_a_part_of_an_average_only_with_the_option_part(
    daemon: DaemonProcess, emactl: Path, tmp_path: Path, name: str, command: tuple[str, ...]
) -> None:
    def run(*more: str) -> subprocess.CompletedProcess[str]:
        words = [name if word == "net" else word for word in command]
        return subprocess.run(
            [emactl, "--socket", daemon.url, *words, *more], cwd=tmp_path, capture_output=True, text=True, check=False
        )

    weights = {"w": np.ones(4, "f4")}
    with emad.Client(daemon.url) as client:
        mark = {"emad.nodes": {"id": "a", "node": 1, "nodes": 3}}
        with client.trainer(name, weights, attributes=mark) as trainer:
            trainer.push(1, weights, wait=True)
        refused = run()
        assert refused.returncode == 65 and "node 1 of 3" in refused.stderr and "--part" in refused.stderr, refused
        assert not list(tmp_path.iterdir())
        assert run("--part").returncode == 0
        client.remove(name)
