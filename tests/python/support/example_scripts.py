"""Runs the scripts of client/examples as a user does."""

import os
import subprocess

from conftest import PACKAGE
from pages import ROOT
from warm_python import warm_python

EXAMPLES = ROOT / "client/examples"


def environment_of(daemon, emactl):
    path = f"{emactl.parent}:{os.environ['PATH']}"
    return {**os.environ, "EMAD_SOCKET": daemon.url, "PYTHONPATH": str(PACKAGE), "PATH": path, "HF_HUB_OFFLINE": "1"}


def run_example(name, environment, directory, *arguments, status=0):
    """Returns the lines that the script printed."""
    directory.mkdir(exist_ok=True)
    command = [warm_python(), str(EXAMPLES / name), *arguments]
    done = subprocess.run(command, env=environment, cwd=directory, check=False, capture_output=True, text=True)
    assert done.returncode == status, done.stdout + done.stderr
    # On a very busy machine, any training may be told that it is slowed down.
    assert all("PerformanceWarning" in line for line in done.stderr.splitlines() if "Warning: emad:" in line), (
        done.stderr
    )
    return done.stdout.splitlines()
