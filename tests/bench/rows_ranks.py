"""What more ranks of a model cost each of them: nothing, in processor time."""

import contextlib
import os
import statistics
import subprocess
import sys
from pathlib import Path

from rows_updates import FLAT
from stand import ROOT, Daemon, Row, compared, rounds

STEPS = 10  # in each round


class Rank:
    """A process that is one rank. Each has as many parameters, whatever the number of ranks."""

    def __init__(self, daemon: Daemon, model: str, *numbers: int):
        """numbers: rank.py's arguments after MODEL."""
        program = Path(__file__).with_name("rank.py")
        self._process = subprocess.Popen(
            [sys.executable, program, daemon.url, model, *map(str, numbers)],
            env={**os.environ, "PYTHONPATH": str(ROOT / "client" / "python")},
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def hear(self) -> str:
        line = self._process.stdout.readline() if self._process.stdout else ""
        if not line:
            raise RuntimeError("a rank has ended")
        return line

    def tell(self, steps: int) -> None:
        if self._process.stdin:
            print(steps, file=self._process.stdin, flush=True)

    def end(self) -> None:
        self._process.kill()
        self._process.communicate()


class Team:
    """Ranks of one model."""

    def __init__(self, stack: contextlib.ExitStack, daemon: Daemon, world: int, parameters: int):
        self._daemon = daemon
        self._ranks = [Rank(daemon, f"{world}-ranks", rank, world, parameters) for rank in range(world)]
        for rank in self._ranks:
            stack.callback(rank.end)
        for rank in self._ranks:
            rank.hear()

    def push(self) -> tuple[float, float]:
        """Milliseconds of processor time for each rank and step: of the rank, and of its daemon."""
        before = self._daemon.cpu_ns()
        for rank in self._ranks:
            rank.tell(STEPS)
        own = sum(float(rank.hear()) for rank in self._ranks)
        updates = self._daemon.cpu_ns() - before
        pushes = STEPS * len(self._ranks)
        return 1e3 * own / pushes, updates / 1e6 / pushes


def rows(quick: bool) -> list[Row]:
    parameters = (
        1_000_000 if quick else 16_000_000
    )  # more than a cache holds: else one rank alone is cheaper than several
    worlds = (1, 2) if quick else (1, 2, 4, 8)
    with contextlib.ExitStack() as stack:
        daemon = stack.enter_context(Daemon(slots=2, stages=1))
        teams = {f"{world} rank{'s' if world > 1 else ''}": Team(stack, daemon, world, parameters) for world in worlds}
        daemon.wait_quiet()
        figures: dict[str, list[tuple[float, float]]] = {name: [] for name in teams}
        for _ in rounds(2 if quick else 12, 60):
            for name, team in teams.items():
                figures[name].append(team.push())
    found = []
    for index, what in enumerate(("a rank's pushes", "its daemon's updates")):
        times = {name: [pair[index] for pair in pairs] for name, pairs in figures.items()}
        best = min(times, key=lambda name: statistics.median(times[name]))
        found += [
            compared("ranks", f"{what}: {name}", "ms", times[name], f"best: {best}", times[best], FLAT)
            for name in teams
        ]
    return found
