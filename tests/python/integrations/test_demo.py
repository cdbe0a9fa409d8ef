"""`make demo`, in short: the trainer is killed, resumes, and ends with the EMA that one in its own process has."""

import os
import re
import subprocess
import sys

import pytest
from conftest import BUILD, ROOT


def test_the_demo_resumes_after_the_kill(tmp_path, tmp_path_factory, monkeypatch):
    pytest.importorskip("sklearn")
    pytest.importorskip("matplotlib")
    monkeypatch.setenv("TMPDIR", str(tmp_path_factory.mktemp("as-long-as-in-some-batch-jobs-" * 3)))
    command = [sys.executable, ROOT / "client/demo/digits.py", "--epochs", "3", "--output", tmp_path]
    done = subprocess.run(
        command, env={"EMAD_DAEMON": str(BUILD / "emad"), **os.environ}, check=False, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert int(re.search(r"checkpoint of step (\d+)", done.stdout)[1]) > 0
    assert float(re.search(r"differs by (\S+)", done.stdout)[1]) < 1e-6
    assert {path.name for path in tmp_path.iterdir()} == {"accuracy.png", "best.safetensors", "ema.safetensors"}
