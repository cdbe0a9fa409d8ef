"""What never ends is ended, so that the other tests go on, and whoever reads the output finds out where it was."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path

import pytest
from conftest import IMPORT_PATH, WAIT_SECONDS

HANGING = """
import conftest, threading, time

conftest.{limit} = 1

def wait_for_ever():
    while True:
        time.sleep(0.01)

def test_hanging():
    {waits}
"""


@pytest.mark.long
@pytest.mark.parametrize(
    ("limit", "waits", "says"),
    [
        ("HANG_SECONDS", "wait_for_ever()", "test_hanging hung: it took longer than 1 s"),
        ("WAIT_SECONDS", "threading.Thread(target=wait_for_ever).start()", "1 passed"),
    ],
    ids=["a test", "a thread that a test has left"],
)
def test_what_hangs_is_ended(tmp_path: Path, limit: str, waits: str, says: str) -> None:
    (tmp_path / "test_hanging.py").write_text(HANGING.format(limit=limit, waits=waits))
    environment = {key: value for key, value in os.environ.items() if not key.startswith("EMAD_TEST_")}
    environment["PYTHONPATH"] = IMPORT_PATH
    done = subprocess.run(
        [sys.executable, "-m", "pytest", "-p", "conftest", "-p", "no:cacheprovider", "test_hanging.py"],
        cwd=tmp_path, env=environment, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, timeout=WAIT_SECONDS, check=False,
    )  # fmt: skip
    assert says in done.stdout
    assert "in wait_for_ever" in done.stdout
    assert done.returncode == 1
