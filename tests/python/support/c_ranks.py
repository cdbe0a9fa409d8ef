"""Builds C programs, and drives jobs whose ranks are processes of c/rank.c.

Nothing here loads libemad into Python, so the tests also run with the sanitizers' builds.
"""

from __future__ import annotations

import json
import os
import random
import subprocess
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from c_model import SCHEDULE, SHAPES, WHOLE, Ema, Entry, Values, divided, rounded, weights_of
from conftest import BUILD, ROOT, WAIT_SECONDS, WERROR, DaemonProcess
from emad._base import abi
from ports import free_port

SANITIZERS = {"asan": ["-fsanitize=address,undefined"], "tsan": ["-fsanitize=thread"]}
WAIT_MS = WAIT_SECONDS * 1000
SAMPLE = weights_of(0)


def build(source: Path, directory: Path, *flags: str) -> Path:
    program, library = directory / source.stem, Path(os.environ.get("EMAD_LIBRARY", BUILD / "libemad.so"))
    compiler = [os.environ.get("CC", "cc"), "-Wall", WERROR, *SANITIZERS.get(BUILD.name, []), *flags]
    paths = [f"-I{ROOT}", f"-I{ROOT}/client", f"-Wl,-rpath,{library.parent}"]
    subprocess.run([*compiler, *paths, source, library, "-o", program], check=True)
    return program


@dataclass(frozen=True)
class Checkpoint:
    ema: Ema
    record: bytes = bytes(512)


class Rank:
    def __init__(self, host: Host, entries: list[Entry], prefix: str = "") -> None:
        self.process = subprocess.Popen([host.program], stdin=subprocess.PIPE, stdout=subprocess.PIPE)
        host.ranks.append(self)
        self.entries, self.warnings, self.error = entries, [], ""
        samples = rounded(SAMPLE), SAMPLE
        for entry in entries:
            lists = [SHAPES[entry.name]]
            if entry.box is not ...:
                lists += [[part.start for part in entry.box], entry.cut(SAMPLE).shape]
            kind = getattr(abi, f"EMAD_{entry.name}"), entry.flags, len(lists[0])
            sizes = [entry.cut(values).nbytes for values in samples]
            self.send("tensor", prefix + entry.name, *kind, *sizes, len(lists), *(n for row in lists for n in row))

    def bytes_of(self, values: Values) -> bytes:
        return b"".join(entry.cut(values).tobytes() for entry in self.entries)

    def send(self, *words: object, data: bytes = b"") -> None:
        self.process.stdin.write(" ".join(map(str, words)).encode() + b"\n" + data)
        self.process.stdin.flush()

    def code(self) -> int:
        while True:
            first, _, self.error = self.process.stdout.readline().decode().partition(" ")
            if first != "warning":
                return int(first)
            self.warnings.append(self.error)

    def expect(self, code: int = 0) -> None:
        assert self.code() == code, (self.error, self.warnings)

    def call(self, *words: object, code: int = 0) -> None:
        self.send(*words)
        self.expect(code)

    def update(self, weights: Values, flags: int = 0) -> int:
        self.send("update", flags, data=self.bytes_of(rounded(weights)))
        return self.code()

    def receive(self, values: Values) -> Values:
        """Returns `values` with what the process has read in place of its boxes."""
        result = {name: tensor.copy() for name, tensor in values.items()}
        for box in (entry.cut(result) for entry in self.entries):
            box[...] = np.frombuffer(self.process.stdout.read(box.nbytes), box.dtype).reshape(box.shape)
        return result

    def view(self, *words: object) -> Ema | None:
        self.call(*words)
        values, step = self.receive(SAMPLE), int.from_bytes(self.process.stdout.read(8), "little", signed=True)
        return None if step < 0 else Ema(values, step)

    def exit(self) -> None:
        self.process.communicate(timeout=WAIT_SECONDS)
        assert self.process.returncode == 0

    def kill(self) -> None:
        with self.process:
            self.process.kill()


def assert_same(found: Values, wanted: Values) -> None:
    differing = [name for name in SHAPES if found[name].tobytes() != wanted[name].tobytes()]
    assert not differing, (differing, found[differing[0]], wanted[differing[0]])


class Job:
    """Ranks that train the model "net", and the EMA that they must have."""

    def __init__(self, host: Host, world: int = 1, start: Checkpoint | None = None, tcp: bool = False) -> None:
        self.draw = host.draw
        self.url = host.tcp if tcp else host.daemon.url
        self.weights = self.next_weights()
        self.start = start or Checkpoint(Ema(self.weights))
        self.ema = self.start.ema
        prefix = self.draw.choice(["", "module."])
        # Two layouts for each world, so that a job often has that of the job before it, and often not.
        layout = divided(world, random.Random(host.layout + self.draw.randrange(2)))
        self.ranks = [Rank(host, entries, prefix) for entries in layout]

    def next_weights(self, has_nan: bool = False) -> Values:
        return weights_of(self.draw.getrandbits(32), has_nan)

    def begin_open(self, index: int, timeout_ms: int = WAIT_MS, schedule: str = SCHEDULE) -> Rank:
        rank = self.ranks[index]
        data = self.start.record + rank.bytes_of(rounded(self.weights)) + rank.bytes_of(self.start.ema.values)
        rank.send("open", self.url, schedule, index, len(self.ranks), timeout_ms, data=data)
        return rank

    def open(self, **options: Any) -> Job:
        for index in self.draw.sample(range(len(self.ranks)), len(self.ranks)):
            time.sleep(self.draw.choice([0, 0, 0.05]))  # A late rank.
            self.begin_open(index, **options)
        for rank in self.ranks:
            rank.expect()
        return self

    def train(self, count: int = 1, has_nan: bool = False) -> Job:
        for _ in range(count):
            weights = self.next_weights(has_nan)
            for rank in self.draw.sample(self.ranks, len(self.ranks)):
                assert rank.update(weights, self.draw.choice([0, abi.EMAD_EMA_BACKGROUND])) == 0, rank.error
            self.ema = self.ema.update(weights)
        return self

    def skip(self, count: int = 1) -> Job:
        for _ in range(count):
            for rank in self.ranks:
                rank.call("skip")
            self.ema = self.ema.skip()
        return self

    def check_read(self, rank: Rank) -> None:
        """Checks the answer to a command "read"."""
        rank.expect()
        wanted = rounded(self.ema.values)
        assert_same(rank.receive(wanted), wanted)

    def validate(self) -> Job:
        for rank in self.ranks:
            before = len(rank.warnings)
            rank.send("read")
            self.check_read(rank)
            assert any("missed" in text for text in rank.warnings[before:]) == self.ema.has_failed
        return self

    def save(self, command: str = "save") -> Checkpoint:
        values, records = SAMPLE, set()
        for rank in self.ranks:
            rank.call(command)
            values = rank.receive(values)
            records.add(rank.process.stdout.read(512))
        (record,) = records
        counts = abi.CEmaRecord.from_buffer_copy(record)
        return Checkpoint(Ema(values, counts.step, counts.missed, self.ema.has_failed), record)

    def close(self, flags: int = 0) -> None:
        for rank in self.ranks:
            rank.send("close", flags)
        for rank in self.ranks:
            rank.expect()
            rank.exit()

    def kill(self) -> None:
        for rank in self.ranks:
            rank.kill()


class Host:
    """A daemon that also listens on the loopback interface, and the processes that use it."""

    def __init__(self, directory: Path, program: Path) -> None:
        self.program, self.ranks, self.draw, self.layout = program, [], random.Random(0), 0
        self.tcp = f"tcp://127.0.0.1:{free_port()}"
        token, tokens = directory / "token", directory / "tokens"
        for path, text in ((token, "{}\n"), (tokens, "job {} admin\n")):
            path.touch(0o600)
            path.write_text(text.format("0123456789abcdef"))
        self.daemon = DaemonProcess(directory, f"[network]\nlisten={self.tcp}\ntoken-file={tokens}\n")
        self.daemon.start()

    def show(self) -> dict[str, Any]:
        command = [BUILD / "emactl", "show", "net", "--json"]
        environment = {**os.environ, "EMAD_SOCKET": self.daemon.url}
        done = subprocess.run(command, env=environment, capture_output=True, check=False)
        return {} if done.returncode else json.loads(done.stdout)

    def wait_until(self, condition: Callable[[dict[str, Any]], object]) -> None:
        due = time.monotonic() + WAIT_SECONDS
        while not condition(shown := self.show()):
            assert time.monotonic() < due, shown
            time.sleep(0.01)

    def evaluator(self, every: int = 1, flags: int = 0, tcp: bool = False) -> Rank:
        rank = Rank(self, WHOLE)
        rank.call("watch", self.tcp if tcp else self.daemon.url, every, flags)
        return rank


@pytest.fixture
def host(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Host]:
    program = tmp_path.parent / "rank"
    if not program.exists():
        build(ROOT / "tests/python/c/rank.c", program.parent)
    monkeypatch.setenv("EMAD_TOKEN_FILE", str(tmp_path / "token"))
    made = Host(tmp_path, program)
    yield made
    for rank in made.ranks:
        rank.kill()
    made.daemon.kill()
    assert "Sanitizer" not in made.daemon.log()
