"""The build and tests/setup.sh assume nothing that only Debian has. Ubuntu's apt is a stand-in here."""

import os
import shutil
import subprocess

import pytest
from conftest import ROOT

needs_dpkg = pytest.mark.skipif(not shutil.which("dpkg"), reason="dpkg compares the versions")


def installed_by(tmp_path, purposes, candidates):
    """Returns what setup.sh asks apt for, as root on an empty system. A candidate of "" is an unknown package."""
    cases = "".join(f"{name}) v='{version}';; " for name, version in candidates.items())
    programs = {
        "apt-cache": f'case $2 in {cases}*) v=1;; esac; [ -z "$v" ] || echo "  Candidate: $v"',
        "apt-get": f'echo "$@" >>{tmp_path}/asked',
        "dpkg-query": "exit 1",
        "id": "echo 0",
        "python3": 'test "$1" = - && echo torch',
    }
    (tmp_path / "tests").mkdir()
    script = (ROOT / "tests/setup.sh").read_text().replace("=/usr/bin/python3", "=python3")
    (tmp_path / "tests/setup.sh").write_text(script)
    shutil.copy(ROOT / "Makefile", tmp_path)
    for name, text in programs.items():
        (tmp_path / name).write_text(f"#!/bin/sh\n{text}\n")
        (tmp_path / name).chmod(0o755)
    environment = {"PATH": f"{tmp_path}:{os.defpath}"}
    subprocess.run(["bash", tmp_path / "tests/setup.sh", *purposes], env=environment, check=False)
    return (tmp_path / "asked").read_text().split()


@needs_dpkg
@pytest.mark.parametrize(("version", "is_usable"), [("", False), ("1.13.1+dfsg-4", False), ("2.6.0+dfsg-7", True)])
def test_the_demo_takes_pytorch_from_apt_only_if_that_is_usable(tmp_path, version, is_usable):
    installed = installed_by(tmp_path, ["demo"], {"python3-torch": version})
    assert ("python3-torch" in installed, "python3-venv" in installed) == (is_usable, not is_usable)


@needs_dpkg
@pytest.mark.parametrize(("version", "is_real"), [("(none)", False), ("2:1snap1-0ubuntu2", False), ("130.0-1", True)])
def test_only_a_real_chromium_is_installed(tmp_path, version, is_real):
    installed = installed_by(tmp_path, ["web", "browser"], {"chromium": version})
    assert "curl" in installed and ("chromium" in installed) == is_real


@pytest.mark.parametrize("is_strict", [False, True])
def test_a_warning_fails_only_a_build_that_asks_for_that(tmp_path, is_strict):
    (tmp_path / "warning.h").write_text("#warning as of a newer compiler\n")
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("MAKE", "WERROR"))}
    options = f"B={tmp_path}", f"CPPFLAGS=-include {tmp_path}/warning.h", *["WERROR=1"] * is_strict
    done = subprocess.run(["make", *options, tmp_path / "proto/util/name.o"], cwd=ROOT, env=environment, check=False)
    assert bool(done.returncode) == is_strict
