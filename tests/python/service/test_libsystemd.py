"""The daemon links libsystemd where its headers are. Without them it builds all the same, and loads the library under a service manager."""

import os
import shutil
import subprocess
from pathlib import Path

import pytest
from conftest import BUILD, ROOT, WAIT_SECONDS, DaemonProcess

LIBRARY = "libsystemd.so.0"


def needs(program):
    return subprocess.run(["readelf", "--dynamic", program], capture_output=True, text=True, check=True).stdout


@pytest.fixture(scope="module")
def built_without_headers(tmp_path_factory):
    """The daemon, and what make wrote to standard error. Only the file that uses libsystemd is compiled again."""
    folder = tmp_path_factory.mktemp("build")
    hiding = folder / "pkg-config"
    hiding.write_text('#!/bin/sh\ncase "$*" in *libsystemd*) exit 1 ;; esac\nexec pkg-config "$@"\n')
    hiding.chmod(0o755)
    environment = {
        name: value for name, value in os.environ.items() if name not in ("MAKEFLAGS", "MAKELEVEL", "MFLAGS", "SYSTEMD")
    }

    def make(*arguments):
        command = ["make", "-s", "-C", ROOT, f"B={folder}", f"PKG_CONFIG={hiding}", *arguments]
        return subprocess.run(command, env=environment, capture_output=True, text=True, check=True).stderr

    said = make(folder / "daemon/io/systemd.o")
    shutil.copy(BUILD / "emad.a", folder)
    shutil.copy(BUILD / "daemon/main.o", folder / "daemon")
    subprocess.run(["ar", "rs", folder / "emad.a", folder / "daemon/io/systemd.o"], check=True)
    make("-o", folder / "emad.a", "-o", folder / "daemon/main.o", folder / "emad")
    return folder / "emad", said


def test_only_the_daemon_links_it():
    assert (LIBRARY in needs(BUILD / "emad")) == ((BUILD / "systemd").read_text() == "link\n")
    assert LIBRARY not in needs(BUILD / "emactl") + needs(BUILD / "libemad.so")


def test_a_build_without_the_headers_says_so_in_one_line(built_without_headers):
    program, said = built_without_headers
    assert len(said.splitlines()) == 1 and "libsystemd-dev" in said
    assert LIBRARY not in needs(program)


def test_such_a_build_loads_it_under_a_service_manager(built_without_headers, tmp_path, monkeypatch):
    monkeypatch.setenv("EMAD_DAEMON", str(built_without_headers[0]))
    process = DaemonProcess(tmp_path)
    process.start()  # waits for READY=1
    try:
        assert "libsystemd" in Path(f"/proc/{process.process.pid}/maps").read_text()
    finally:
        assert process.stop() == 0


@pytest.mark.parametrize("has_manager", [False, True])
def test_such_a_build_serves_on_a_host_without_it(built_without_headers, tmp_path, emactl, has_manager):
    (tmp_path / LIBRARY).write_text("")  # the loader finds this one first, and fails
    environment = {
        "LD_LIBRARY_PATH": str(tmp_path),
        **({"NOTIFY_SOCKET": str(tmp_path / "notify")} if has_manager else {}),
    }
    command = [built_without_headers[0], "--config", "/dev/null", "--runtime-dir", tmp_path]
    with subprocess.Popen(command, env=environment, stderr=subprocess.PIPE, text=True) as process:
        try:
            ping = [emactl, "--socket", f"ipc://{tmp_path}/emad.sock", "--timeout", "1", "ping"]
            assert any(
                subprocess.run(ping, capture_output=True, check=False).returncode == 0 for _ in range(WAIT_SECONDS)
            )
        finally:
            process.terminate()
        assert (LIBRARY in process.stderr.read()) == has_manager
    assert process.returncode == 0
