"""A command that a signal ends leaves no file behind. After SIGKILL the next command in that directory removes them."""

import os
import signal
import subprocess
import sys
import time

import emad
import numpy
import pytest
import torch
from conftest import PACKAGE, WAIT_SECONDS
from safetensors.torch import save_file

pytestmark = pytest.mark.long

ELEMENTS = 4_000_000
COMMANDS = {
    "export": "export RUN -o out/a.safetensors",
    "export for torch": "export RUN -o out/a.pt",
    "export like a file": "export RUN --like base.pt -o out/a.pt",
    "export like a directory": "export RUN --like base -o out/a",
    "soup": "merge RUN RUN-2 -o out/a.safetensors",
    "soup like a directory": "merge RUN RUN-2 --like base -o out/a",
    "merge with a pickle": "merge base.pt RUN -o out/a.pt",
    "watch": "watch RUN -C out --like base.pt --until-step 1 -x true",
}


@pytest.fixture(scope="module")
def world(daemon, tmp_path_factory):
    directory = tmp_path_factory.mktemp("interrupted")
    (directory / "base").mkdir()
    torch.save({"w": torch.zeros(ELEMENTS)}, directory / "base.pt")
    save_file({"w": torch.zeros(ELEMENTS)}, directory / "base/model.safetensors")
    with emad.Client(daemon.url) as client:
        for value, name in enumerate((directory.name, f"{directory.name}-2"), 1):
            weights = {"w": numpy.full(ELEMENTS, value, "f4")}
            with client.trainer(name, weights, profiles={"ema": "constant:decay=0"}) as trainer:
                trainer.push(1, weights, wait=True)
        yield directory
        for name in (directory.name, f"{directory.name}-2"):
            client.remove(name)


@pytest.fixture
def start(emactl, daemon, world, tmp_path):
    """Starts a command in a process group, and returns it stopped, at a moment when it has a hidden file with data."""
    for base in world.iterdir():
        (tmp_path / base.name).symlink_to(base)
    (tmp_path / "out").mkdir()
    environment = {**os.environ, "EMAD_SOCKET": daemon.url, "EMAD_PYTHON": sys.executable, "PYTHONPATH": str(PACKAGE)}

    def call(command, *prefix):
        words = [*prefix, emactl, *command.replace("RUN", world.name).split(), "-q"]
        for _ in range(100):
            subprocess.run(["find", tmp_path / "out", "-mindepth", "1", "-delete"], check=True)
            process = subprocess.Popen(words, cwd=tmp_path, env=environment, start_new_session=True)
            while process.poll() is None:
                if hidden_bytes(tmp_path / "out"):
                    stop(process)
                    if hidden_bytes(tmp_path / "out"):
                        return process
                    os.killpg(process.pid, signal.SIGCONT)
                time.sleep(0.0005)
        pytest.fail("the command always ended before it was seen at work")

    return call


def stop(process):
    """Stops a process group. Its leader goes first, because it cannot stop while a child that it is starting has."""
    os.kill(process.pid, signal.SIGSTOP)
    os.waitid(os.P_PID, process.pid, os.WSTOPPED | os.WEXITED | os.WNOWAIT)
    os.killpg(process.pid, signal.SIGSTOP)


def hidden_bytes(directory):
    try:
        paths = [path for top in directory.glob(".*") for path in (top, *top.rglob("*"))]
        return sum(path.stat().st_size for path in paths if path.is_file())
    except FileNotFoundError:
        return 0


def end(process, *numbers):
    for number in (*numbers, signal.SIGCONT):
        os.killpg(process.pid, number)
    return process.wait(WAIT_SECONDS)


@pytest.mark.quick("soup-SIGHUP")
@pytest.mark.parametrize("number", ["SIGHUP", "SIGINT", "SIGTERM"])
@pytest.mark.parametrize("command", COMMANDS)
def test_a_signal_leaves_nothing(start, tmp_path, command, number):
    assert end(start(COMMANDS[command]), signal.Signals[number]) == -signal.Signals[number]
    assert not list(tmp_path.glob("out/.*"))


@pytest.mark.parametrize("command", COMMANDS)
def test_the_next_command_removes_what_a_killed_one_has_left_and_spares_a_living_one(
    start, run, world, tmp_path, command
):
    process = start(COMMANDS[command])
    before = set(tmp_path.glob("out/.*"))
    assert run("export", world.name, "-o", tmp_path / "out/b.safetensors").returncode == 0
    assert before and set(tmp_path.glob("out/.*")) == before
    assert end(process, signal.SIGKILL) == -signal.SIGKILL
    deadline = time.monotonic() + WAIT_SECONDS  # Its Python process may need a moment more to die.
    while list(tmp_path.glob("out/.*")) and time.monotonic() < deadline:
        assert run("export", world.name, "-o", tmp_path / "out/b.safetensors").returncode == 0
    assert not list(tmp_path.glob("out/.*"))


def test_a_command_under_nohup_goes_on(start, tmp_path):
    assert end(start(COMMANDS["soup"], "nohup"), signal.SIGHUP) == 0
    assert [path.name for path in tmp_path.glob("out/*")] == ["a.safetensors"]


def test_the_recent_files_of_another_host_stay(run, world, tmp_path):
    theirs = tmp_path / ".emad-export-00000000-00000000-000000000001.tmp"
    theirs.write_text("unfinished")
    assert run("export", world.name, "-o", tmp_path / "a.safetensors").returncode == 0
    assert theirs.exists()
