"""A run, and everything that can hold a version of it while it trains.

A holder is a generator: it takes the newest version, yields, and then checks that what it got is whole or revoked.
Whoever writes a file is held up by a gate (write_gate.c), so nothing depends on the speed of the disk.
"""

from __future__ import annotations

import concurrent.futures
import contextlib
import json
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import emad
import numpy as np
from conftest import BUILD, HTTP_SETTINGS, WAIT_SECONDS, DaemonProcess, port_of
from ports import free_port
from safetensors.numpy import load, save_file
from wire import Peer

ELEMENTS = 2 << 20  # More than the buffers of a socket take.
SNAPSHOT_STEPS = 16


def wait_until(condition: Callable[[], object]) -> None:
    due = time.monotonic() + WAIT_SECONDS
    while not condition():
        assert time.monotonic() < due
        time.sleep(0.005)


class Run:
    """Without spare memory, memory-max has room for three slots and two stages.

    A node of a sharded run hears nothing of the other nodes. It differs in keeping the version before the newest.
    """

    def __init__(self, directory: Path, gate_library: Path, world: int, is_node: bool, has_memory: bool) -> None:
        self.directory, self.gate_library, self.has_memory = directory, gate_library, has_memory
        self.tcp = ("127.0.0.1", free_port())
        limits = "lease-min=1h" if has_memory else "lease-min=200ms\nmemory-max=46M"
        network = f"listen=tcp://127.0.0.1:{self.tcp[1]}\nanonymous=read"
        self.daemon = DaemonProcess(directory, f"{HTTP_SETTINGS}[limits]\n{limits}\n[network]\n{network}\n")
        self.daemon.start(under=self.gated("daemon.gate"))
        self.client = emad.Client(self.daemon.url, timeout=WAIT_SECONDS)
        self.threads = concurrent.futures.ThreadPoolExecutor(8)
        self.processes: list[subprocess.Popen] = []
        self.expected = [np.float32(0)]  # The EMA in the process, by step.
        self.part = ELEMENTS // world
        self.trainers = list(self.threads.map(lambda rank: self._register(rank, world), range(world)))
        for trainer in self.trainers if is_node else ():
            trainer.flush()
            trainer._join_ballot(1)

    def _register(self, rank: int, world: int) -> emad.Trainer:
        return self.client.trainer(
            "net",
            {"w": np.zeros(self.part, np.float32)},
            profiles={"ema": f"constant:decay=0.5,snapshot={SNAPSHOT_STEPS}"},
            rank=rank,
            world=world,
            pieces={"w": emad.Piece((ELEMENTS,), (rank * self.part,))},
        )

    @property
    def step(self) -> int:
        return len(self.expected) - 1

    def _train(self, count: int) -> None:
        for _ in range(count):
            weight = np.float32(self.step + 1)
            self.expected.append((self.expected[-1] + weight) / 2)
            for trainer in self.trainers:
                trainer.push(self.step, {"w": np.full(self.part, weight)})
        for trainer in self.trainers:
            trainer.flush()

    def train(self, count: int = 1) -> None:
        """With memory, the gates stay closed and no lease ends, so an update that waited would wait for ever."""
        training = self.threads.submit(self._train, count)
        while not self.has_memory and not concurrent.futures.wait([training], 0.3).done:
            self.open_gates()
        training.result(WAIT_SECONDS)

    def gated(self, gate: str) -> list[str]:
        return ["env", f"LD_PRELOAD={self.gate_library}", f"WRITE_GATE={self.directory / gate}"]

    @contextlib.contextmanager
    def until_it_writes(self, gate: str = "daemon.gate") -> Iterator[None]:
        path = self.directory / gate
        path.open("a").close()
        yield
        wait_until(lambda: not path.exists() or path.stat().st_size)

    def open_gates(self) -> None:
        for gate in self.directory.glob("*.gate"):
            gate.unlink()

    def emactl(self, *words: object, gate: str = "no.gate") -> subprocess.Popen:
        command = [*self.gated(gate), BUILD / "emactl", *map(str, words), "--socket", self.daemon.url]
        self.processes.append(subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True))
        return self.processes[-1]

    def check(self, values: np.ndarray, step: int) -> None:
        assert values.size == ELEMENTS and (values == self.expected[step]).all()

    def check_some_step(self, values: np.ndarray, first_step: int) -> None:
        self.check(values, self.expected.index(values[0], first_step))

    def check_revoked(self) -> None:
        assert not self.has_memory and self.client.status()["counters"]["leases_revoked"] > 0

    def end(self) -> None:
        self.open_gates()
        for process in self.processes:
            process.kill()
            process.communicate()
        for trainer in self.trainers:
            trainer.close()
        self.client.close()
        self.daemon.kill()
        self.threads.shutdown(wait=False)


def view(run: Run) -> Iterator[None]:
    opened = run.client.view("net")
    values = opened["w"]
    yield
    _check_values(run, opened, values)


def _check_values(run: Run, opened: emad.View, mapped: np.ndarray) -> None:
    values = mapped.copy()
    try:
        opened.check()
    except emad.RevokedError:
        run.check_revoked()
    else:
        run.check(values, opened.step)


def watch(run: Run) -> Iterator[None]:
    loop = run.client.watch("net")
    opened = next(loop)
    values = opened["w"]
    yield
    _check_values(run, opened, values)


def scoring_watch(run: Run) -> Iterator[None]:
    loop = run.client.watch("net", score=True)
    with run.until_it_writes():
        opening = run.threads.submit(next, loop)
    yield
    opened = opening.result(WAIT_SECONDS)
    _check_values(run, opened, opened["w"])


def tcp_view(run: Run) -> Iterator[None]:
    """A reader on another machine that has not fetched its version yet."""
    with contextlib.closing(Peer(run.tcp)) as peer:
        lease = run.step
        leased = peer.ask("lease", model="net", lease=lease)
        yield
        size, piece = leased["region_bytes"], 1 << 20
        parts = [peer.ask("fetch", lease=lease, offset=at, count=min(piece, size - at)) for at in range(0, size, piece)]
    if any(part["status"] for part in parts):
        assert parts[-1]["status"] == emad.RevokedError.code
        run.check_revoked()
    else:
        run.check(load(b"".join(part["body"] for part in parts))["w"], leased["step"])


def download(run: Run) -> Iterator[None]:
    step, data = run.step, bytearray()
    with socket.socket() as connection:
        connection.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 65536)
        connection.settimeout(WAIT_SECONDS)
        connection.connect(("127.0.0.1", port_of(run.daemon)))
        connection.sendall(b"GET /v1/models/net/ema.safetensors HTTP/1.0\r\n\r\n")
        assert connection.recv(12).endswith(b" 200")
        yield
        with contextlib.suppress(ConnectionError):
            while part := connection.recv(1 << 20):
                data += part
    header, _, body = bytes(data).partition(b"\r\n\r\n")
    if f"Content-Length: {len(body)}\r\n".encode() in header + b"\r\n":
        run.check(load(body)["w"], step)
    else:
        run.check_revoked()


def _command_that_writes(run: Run, path: Path, *words: object) -> Iterator[None]:
    step, gate = run.step, f"{run.step}.gate"
    with run.until_it_writes(gate):
        process = run.emactl(*words, gate=gate)
    yield
    process.communicate(timeout=WAIT_SECONDS)
    if process.returncode:
        assert not path.exists()
        run.check_revoked()
    else:
        run.check_some_step(load(path.read_bytes())["w"], step)


def export(run: Run) -> Iterator[None]:
    path = run.directory / f"export-{run.step}.safetensors"
    return _command_that_writes(run, path, "export", "net", "-o", path)


def publish(run: Run) -> Iterator[None]:
    base, to = run.directory / f"base-{run.step}", run.directory / f"published-{run.step}"
    base.mkdir()
    (base / "config.json").write_text(json.dumps({"model_type": "net"}))
    save_file({"w": np.zeros(ELEMENTS, np.float32)}, base / "model.safetensors")
    words = "publish", "net", "--like", base, "--to", to, "--until-step", run.step
    return _command_that_writes(run, to / "weight_v000001/model.safetensors", *words)


def checkpoint(run: Run) -> Iterator[None]:
    step = run.step
    with run.until_it_writes():
        writing = run.threads.submit(run.client.checkpoint, "net")
    yield
    assert writing.result(WAIT_SECONDS) >= step
    for path in (run.directory / "state/checkpoints/net").glob("0*/ema.safetensors"):
        with contextlib.suppress(FileNotFoundError):  # A later checkpoint may replace it.
            run.check_some_step(load(path.read_bytes())["w"], 0)


def snapshot(run: Run) -> Iterator[None]:
    run.train(-(run.step + 1) % SNAPSHOT_STEPS)
    with run.until_it_writes():
        run.train()
    yield
    wait_until(lambda: not run.client.show("net")["snapshot_pending"])
    files = list((run.directory / "state/snapshots/net").glob("**/*.safetensors"))
    assert files or run.client.status()["counters"]["snapshots_skipped"]
    for path in files:
        values = load(path.read_bytes())["w"]
        assert run.expected.index(values[0]) % SNAPSHOT_STEPS == 0
        run.check_some_step(values, 0)


def scored_version(run: Run) -> Iterator[None]:
    opened, metric = run.client.view("net"), f"loss{run.step}"
    with run.until_it_writes():
        scoring = run.threads.submit(opened.score, {metric: 1.0})
    yield
    scoring.result(WAIT_SECONDS)
    try:
        with run.client.view("net", best=metric) as best:
            run.check(best["w"], opened.step)
    except emad.NoVersionError:
        run.check_revoked()


HOLDERS = [view, watch, scoring_watch, tcp_view, download, export, publish, checkpoint, snapshot, scored_version]
