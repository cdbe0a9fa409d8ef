"""Follows a message's advice as a user does: takes the command from the message, and pastes it into a login shell.

That shell has none of the job's variables. Its default daemon has a run of the same name as the job's, so a command
that lacks its address succeeds on the wrong run, and the test fails::

    from advice import Shell, shell  # noqa: F401

    def test_the_suggested_command_removes_the_run(shell: Shell) -> None:
        shell.add_namesake("net")
        ...
        shell.follow(message)  # This also checks that the namesake is untouched.
        assert ...  # The job's run is gone.
"""

from __future__ import annotations

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import emad
import numpy as np
import pytest
from conftest import PACKAGE, WAIT_SECONDS

# These choose the programs under test, and not a daemon.
_KEPT = ("EMAD_DAEMON", "EMAD_LIBRARY", "BUILD", "LD_PRELOAD", "ASAN_OPTIONS", "UBSAN_OPTIONS", "OMP_NUM_THREADS")
_START = r"(?=(?:[A-Z_]+=\S.*? )?(?:emactl|emad|python3?) )"
# A delimiter inside the shell's own quotes does not end the command.
_IN_BACKTICKS = rf"""`{_START}((?:'[^']*'|"[^"]*"|\\.|[^`'"\\])*)`"""
_IN_APOSTROPHES = rf"""(?<![^\s(])'{_START}((?:(?<=[ =])'[^']*'|"[^"]*"|\\.|[^'"\\])*)'"""


def commands_in(message: str) -> list[str]:
    """Returns the commands that a message has between backticks or apostrophes, in their order."""
    return [found[1] or found[2] for found in re.finditer(f"{_IN_BACKTICKS}|{_IN_APOSTROPHES}", message)]


def command_in(message: str, word: str = "") -> str:
    """Returns the message's only command, or the only one that contains `word`."""
    commands = [command for command in commands_in(message) if word in command]
    assert len(commands) == 1, f"{len(commands)} commands with '{word}' in: {message}"
    return commands[0]


class Shell:
    """A user's shell in an empty home directory. Its default daemon is the per-user daemon of that directory."""

    def __init__(self, home: Path, emactl: Path):
        self.home = home
        path = [str(emactl.parent), str(Path(sys.executable).parent), os.environ["PATH"]]
        self.environment = {name: os.environ[name] for name in _KEPT if name in os.environ}
        self.environment |= {"HOME": str(home), "PATH": os.pathsep.join(path), "PYTHONPATH": str(PACKAGE)}
        self.url: str = self.json("emactl start --json")["url"]
        """The default daemon's address."""
        self._namesakes: dict[str, object] = {}

    def run(self, line: str, **variables: str) -> subprocess.CompletedProcess[str]:
        """Runs a line in the home directory. `variables` are those that only a job has."""
        return subprocess.run(
            ["sh", "-c", line],
            env=self.environment | variables,
            cwd=self.home,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=WAIT_SECONDS,
            check=False,
        )

    def check(self, line: str, **variables: str) -> subprocess.CompletedProcess[str]:
        """Like run(), for a line that must succeed."""
        done = self.run(line, **variables)
        assert done.returncode == 0, f"{line}\nexited with {done.returncode}: {done.stderr}"
        return done

    def json(self, line: str, **variables: str) -> Any:
        """Like check(), and parses the output."""
        return json.loads(self.check(line, **variables).stdout)

    def follow(self, message: str, word: str = "") -> subprocess.CompletedProcess[str]:
        """Runs the command that command_in() finds. It must succeed, and leave the default daemon as it was."""
        done = self.check(command_in(message, word))
        self.assert_untouched()
        return done

    def add_namesake(self, name: str) -> None:
        """Gives the default daemon a run of this name, and an archived one. Their only tensor is "namesake"."""
        weights = {"namesake": np.ones(2, "f4")}
        with emad.Client(self.url) as client:
            for _ in range(2):
                with client.trainer(name, weights, resume="never") as trainer:
                    trainer.push(1, weights, wait=True)
                client.checkpoint(name)
        self._namesakes[name] = self._state(name)

    def assert_untouched(self) -> None:
        """Checks that the default daemon is still the same process, and that the namesakes are as they were."""
        assert self._namesakes, "call add_namesake() first"
        assert {name: self._state(name) for name in self._namesakes} == self._namesakes

    def _state(self, name: str) -> object:
        with emad.Client(self.url) as client:
            shown, history = client.show(name), client.history(name)
            return {
                "daemon": client.ping().instance,
                "step": shown["step"],
                "profiles": [(row["name"], row["specification"]) for row in shown["profiles"]],
                "run": history["run"]["id"],
                "archived": [row["id"] for row in history["archived"]],
                "scores": client.scores(name),
            }

    def close(self) -> None:
        self.check("emactl --quiet stop")
        shutil.rmtree(Path(self.url.removeprefix("ipc://")).parent, ignore_errors=True)


@pytest.fixture
def shell(tmp_path_factory: pytest.TempPathFactory, emactl: Path) -> Iterator[Shell]:
    if os.path.exists("/run/emad"):
        pytest.skip("the shell's default daemon would be this host's service")
    opened = Shell(tmp_path_factory.mktemp("home"), emactl)
    yield opened
    opened.close()
