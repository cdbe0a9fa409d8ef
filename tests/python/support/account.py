#!/usr/bin/env python3
"""Runs a command as the tests run: with a temporary home, and with only a few of the account's variables.

    tests/python/support/account.py COMMAND...

Whoever starts the tests has settings, a daemon, and perhaps a job or a proxy. Neither they nor the tests may affect
the other. make, tests/run.py and pytest all come here, so no test needs to hide a variable itself.
"""

from __future__ import annotations

import json
import os
import re
import signal
import site
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]

# The variables that tests inherit, as regular expressions.
INHERITED = [
    # These choose the tests, their seeds and their rounds.
    *("EMAD_TEST_.*", "EMAD_CRASH_KILLS", "EMAD_CUT_SECONDS", "EMAD_SOAK_SECONDS", "EMAD_STOP_ROUNDS", "MANIFEST_SEED"),
    *("CK_RUN_CASE", "CK_RUN_SUITE"),
    # Tests compile, and call make, which would build everything again if its flags were different.
    *("PATH", "PYTHON", "BUILD", "WERROR", "WARNINGS", "SYSTEMD", "CC", "CXX", "AR", "(CPP|C|CXX|LD)FLAGS", "LDLIBS"),
    *("PKG_CONFIG.*", "CPATH", "(C|CPLUS)_INCLUDE_PATH", "(LD_)?LIBRARY_PATH"),
]
# What the tests on the device that EMAD_TEST_DEVICE names inherit too. All others see no GPU.
INHERITED_ON_DEVICE = {"cuda": ["CUDA_.*", "NCCL_.*"], "emulated": ["LD_PRELOAD"]}
# Only a test that installs or downloads gets these, from download_variables(). pip has its settings in the home.
FOR_DOWNLOADS = [
    *("(?i:.*_proxy)", "SSL_CERT_.*", ".*_CA_BUNDLE", "NETRC", "PIP_.*", "CONDA.*", "RATTLER_.*", "HF_.*", "MIRROR"),
    *("HOME", "XDG_(CONFIG|CACHE)_HOME"),
]
# Holds those of FOR_DOWNLOADS, as JSON. A process that has it is isolated already, and keeps what a test has set.
OUTER = "OUTER_ACCOUNT"


def variables_matching(patterns: Sequence[str]) -> dict[str, str]:
    return {name: value for name, value in os.environ.items() if re.fullmatch("|".join(patterns), name)}


def environment_in(home: str) -> dict[str, str]:
    build = ROOT / "build" / os.environ.get("BUILD", "release")
    on_device = INHERITED_ON_DEVICE.get(os.environ.get("EMAD_TEST_DEVICE", ""), [])
    environment = variables_matching(INHERITED + on_device) | {
        OUTER: json.dumps(variables_matching(FOR_DOWNLOADS)),
        "HOME": home,
        "LOGNAME": str(os.geteuid()),  # pytest puts it into its paths, and the path of a socket must be short
        "LANG": "C.UTF-8",
        "TZ": "UTC",
        "EMAD_SOCKET": "node://0",  # the daemon of that home, also where the host has a system daemon
        "EMAD_DAEMON": str(build / "emad"),
        "EMAD_LIBRARY": str(build / "libemad.so"),
        "EMAD_TEST_ABSENT_MS": "1000",  # many tests take their daemon away for good, and need not wait 20 s for it
        "PYTHONPATH": str(ROOT / "client/python"),
        "PYTHONUSERBASE": site.getuserbase(),  # the interpreter may have its packages from `pip install --user`
    }
    if not on_device:
        environment["CUDA_VISIBLE_DEVICES"] = ""
    if "LD_LIBRARY_PATH" in environment:  # it may lead to an installed libemad
        environment["LD_LIBRARY_PATH"] = f"{build}:{environment['LD_LIBRARY_PATH']}"
    return environment


def download_variables() -> dict[str, str]:
    """The user's proxy, package index, certificates and caches."""
    variables: dict[str, str] = json.loads(os.environ.get(OUTER, "{}"))
    return variables


def is_isolated() -> bool:
    return OUTER in os.environ


def restart_isolated(*arguments: str) -> None:
    """Replaces this process by its interpreter with these arguments, which then starts without the user's settings."""
    os.execv(sys.executable, [sys.executable, "-E", __file__, sys.executable, *arguments])


def run(command: Sequence[str]) -> int:
    """Returns the command's exit status, as a shell gives it."""
    os.umask(0o022)
    # The terminal sends these to the command too. A handler also undoes that the user's shell may ignore them.
    for number in (signal.SIGINT, signal.SIGQUIT, signal.SIGHUP):
        signal.signal(number, lambda *_: None)
    with tempfile.TemporaryDirectory(prefix="emad-home-", dir="/tmp") as home:
        process = subprocess.Popen(command, env=environment_in(home))
        signal.signal(signal.SIGTERM, lambda *_: process.terminate())
        status = process.wait()
    return status if status >= 0 else 128 - status


if __name__ == "__main__":
    sys.exit(run(sys.argv[1:]) if sys.argv[1:] else __doc__)
