"""However a test is started, it gets nothing from the user's account but what account.py lists, and leaves it alone."""

import os
import subprocess
import sys

import account
import emad
import numpy as np
import pytest
from conftest import ROOT, WAIT_SECONDS

MARK = "of-the-user"


def test_the_default_daemon_is_that_of_a_temporary_home(name):
    weights = {"w": np.ones(4, "f4")}
    with emad.Client() as client, client.trainer(name, weights) as trainer:
        trainer.push(1, weights, wait=True)
        assert client.status()["state_dir"].startswith(os.environ["HOME"])
    assert {variable for variable, value in os.environ.items() if MARK in value} <= {account.OUTER}
    assert not [path for path in sys.path if MARK in path]
    assert os.umask(0o022) == 0o022
    if os.environ.get("EMAD_TEST_HAS_USER"):
        assert account.download_variables().keys() == {"HOME", "XDG_CONFIG_HOME", "https_proxy", "PIP_INDEX_URL"}


@pytest.mark.parametrize("way", ["pytest", "run.py"])
def test_that_also_holds_in_an_account_that_is_in_use(way, own_daemon, run, tmp_path):
    home = tmp_path / MARK
    (home / ".config/emad").mkdir(parents=True)
    (home / ".config/emad/emad.conf").write_text("[limits]\nslots=none\n")
    paths = "TMPDIR", "PYTHONPATH", "XDG_STATE_HOME", "EMAD_STATE_DIR", "EMAD_DAEMON", "EMAD_LIBRARY"
    words = "SLURM_JOB_ID", "RANK", "LANG", "https_proxy", "PIP_INDEX_URL", "NEVER_HEARD_OF"
    variables = account.variables_matching(["PATH", "LD_LIBRARY_PATH", "BUILD", "PYTHONUSERBASE"])
    variables |= {"HOME": str(home), "XDG_CONFIG_HOME": f"{home}/.config", "EMAD_SOCKET": own_daemon.url}
    variables |= {name: f"{home}/{name}" for name in paths} | dict.fromkeys(words, MARK) | {"EMAD_TEST_HAS_USER": "1"}
    command = {
        "pytest": ["-m", "pytest", "-p", "no:cacheprovider", __file__, "-k", "temporary_home"],
        "run.py": ["tests/run.py", f"python:{__file__}:-k:temporary_home"],
    }[way]
    options = {"cwd": ROOT, "umask": 0o077, "capture_output": True, "text": True, "timeout": WAIT_SECONDS}
    done = subprocess.run([sys.executable, *command], env=variables, check=False, **options)
    assert done.returncode == 0 and "1 passed" in done.stdout, done.stdout + done.stderr
    assert [path.name for path in home.rglob("*") if path.is_file()] == ["emad.conf"]
    assert run("list", "--quiet", url=own_daemon.url).stdout == ""
