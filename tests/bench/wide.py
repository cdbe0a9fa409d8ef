"""Times each feature through each interface, on three models from a seed, and prints the rows as JSON.

    build/frameworks/bin/python tests/bench/wide.py [--quick] [--seed N]

A row's peer is the original class, a user's own script, or a bare socket that carries as many bytes.
"""

from __future__ import annotations

import argparse
import copy
import dataclasses
import functools
import itertools
import json
import logging
import multiprocessing
import os
import random
import socket
import subprocess
import sys
import threading
import time
import warnings
from collections.abc import Callable, Iterator
from concurrent.futures import ProcessPoolExecutor
from pathlib import Path
from typing import Any

sys.path[:0] = [str(Path(__file__).resolve().parents[2] / one) for one in ("client/python", "tests/python/support")]

import emad
import safetensors.torch
import torch
from rows_http import received
from rows_service import free_port
from stand import BUILD, Daemon, Row, compared, rounds, seconds_of
from wide_classes import DECAY, KINDS, Case, callback_cases, class_cases

# The number of layers, and the least and greatest width.
SIZES = {"small": (6, 16, 64), "large": (12, 1024, 2048), "many": (5000, 4, 12)}
QUICK_SIZES = {"small": (2, 4, 8)}


def make_model(draw: random.Random, count: int, least: int, most: int) -> torch.nn.Module:
    widths = [draw.randint(least, most) for _ in range(count + 1)]
    first, *layers = itertools.starmap(torch.nn.Linear, itertools.pairwise(widths))
    # The time of load_state_dict() grows with the square of a module's number of children.
    return torch.nn.Sequential(first, *(torch.nn.Sequential(*layers[at : at + 64]) for at in range(0, len(layers), 64)))


def case(feature: str, ours: Callable[[], object], peer: str, theirs: Callable[[], object]) -> Case:
    return Case(feature, functools.partial(seconds_of, ours), peer, functools.partial(seconds_of, theirs))


def through_socket(data: bytes) -> None:
    """Receives the bytes over loopback into new memory, as a reader must."""
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def send() -> None:
            with listener.accept()[0] as connection:
                connection.sendall(data)

        sender = threading.Thread(target=send)
        sender.start()
        with socket.create_connection(listener.getsockname()) as connection:
            connection.recv(len(data), socket.MSG_WAITALL)
        sender.join()


def client_cases(model: torch.nn.Module, daemon: Daemon, tcp: str) -> Iterator[tuple[str, Case]]:
    """Client, emactl, HTTP and TCP."""
    weights, twin, steps = model.state_dict(), copy.deepcopy(model), itertools.count(1)
    own, data = copy.deepcopy(weights), safetensors.torch.save(weights)
    file, other = daemon.folder / "one.safetensors", daemon.folder / "other.safetensors"
    safetensors.torch.save_file({name: value + 1 for name, value in weights.items()}, other)
    profiles, wire = {"ema": f"constant:decay={DECAY}"}, functools.partial(through_socket, data)

    def write() -> None:
        safetensors.torch.save_file(own, file)
        with file.open() as written:
            os.fsync(written.fileno())

    def emactl(*arguments: Any) -> None:
        command = [BUILD / "emactl", "--socket", daemon.url, "--quiet", *arguments]
        subprocess.run(command, check=True, stdout=subprocess.DEVNULL)

    def copy_file(*sources: Path) -> None:
        subprocess.run(["sh", "-c", 'cat "$@" >"$0" && sync "$0"', daemon.folder / "copy", *sources], check=True)

    def download() -> None:
        connection = socket.create_connection(("127.0.0.1", daemon.http_port()))
        connection.sendall(b"GET /v1/models/net/ema.safetensors HTTP/1.0\r\nHost: localhost\r\n\r\n")
        assert received(connection) >= sum(value.nbytes for value in own.values())

    def load(client: emad.Client) -> None:
        with client.view("net") as view:
            view.load_into(twin)

    def score(trainer: emad.Trainer) -> float:
        trainer.push(step := next(steps), weights, wait=True)
        with daemon.client.view("net") as view:
            return seconds_of(lambda: view.score(accuracy=step))

    client, lerp = daemon.client, lambda: torch._foreach_lerp_(list(own.values()), list(weights.values()), 1 - DECAY)
    with client.trainer("net", weights, profiles=profiles) as trainer:
        yield "Client", case("push", lambda: trainer.push(next(steps), weights), "_foreach_lerp_", lerp)
        trainer.flush()
        yield "Client", case("load_into()", lambda: load(client), "load_state_dict", lambda: twin.load_state_dict(own))
        yield "Client", case("export()", lambda: client.export("net", None, file), "save_file and fsync", write)
        yield "Client", Case("a best score", lambda: score(trainer), "save_file and fsync", lambda: seconds_of(write))
        yield (
            "emactl",
            case("export", lambda: emactl("export", "net", "-o", file), "cat and sync", lambda: copy_file(other)),
        )
        yield "emactl", case("show", lambda: emactl("show", "net"), "ping", lambda: emactl("ping"))
        merge = "merge", file, other, "--output", daemon.folder / "merged.safetensors"
        yield "emactl", case("merge", lambda: emactl(*merge), "cat and sync", lambda: copy_file(file, other))
        yield "HTTP", case("download", download, "socket", wire)
    with emad.Client(tcp) as remote, remote.trainer("remote", weights, profiles=profiles) as trainer:
        yield "TCP", case("push", lambda: trainer.push(next(steps), weights), "socket", wire)
        yield "TCP", case("view", lambda: remote.view("remote").close(), "socket", wire)
    for name in "net", "remote":
        client.remove(name)


def c_cases(model: torch.nn.Module, daemon: Daemon) -> Iterator[Case]:
    """bench_c_loop has as many parameters, in as many tensors of one size."""
    sizes = [one.numel() for one in model.parameters()]
    command = [BUILD / "tests/bench/bench_c_loop", daemon.url, str(sum(sizes)), str(len(sizes))]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as loop:

        def timed(column: int) -> float:
            print(file=loop.stdin, flush=True)
            return float(loop.stdout.readline().split()[column])

        yield Case("background update", lambda: timed(1), "own loop", lambda: timed(0))
        yield Case("update", lambda: timed(2), "own loop", lambda: timed(0))
    daemon.client.remove("c")


def first_start_case(daemon: Daemon) -> Case:
    """Each class pays for its imports and caches in a process of its own."""

    def timed(is_ours: bool) -> float:
        with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as process:
            return process.submit(first_start, is_ours, daemon.url).result()

    return Case("the first of a process", functools.partial(timed, True), "original", functools.partial(timed, False))


def first_start(is_ours: bool, url: str) -> float:
    model, kind = make_model(random.Random(0), *SIZES["small"]), KINDS["EMAModel"]
    return seconds_of(lambda: kind.update(kind.make(is_ours, model, url=url), model))


def cases_of(model: torch.nn.Module, daemon: Daemon, tcp: str) -> Iterator[tuple[str, Case]]:
    for name in KINDS:
        yield from ((name, one) for one in class_cases(name, model, daemon.client))
    yield from (("callback", one) for one in callback_cases(model, daemon.client, str(daemon.folder)))
    yield from client_cases(model, daemon, tcp)
    yield from (("C", one) for one in c_cases(model, daemon))


def measure(quick: bool, seed: int) -> Iterator[Row]:
    draw, tcp = random.Random(seed), f"tcp://127.0.0.1:{free_port()}"
    with Daemon(slots=None, keeps=True, http=True, more=f"[network]\nlisten={tcp}\nanonymous=push\n") as daemon:
        for size, shape in (QUICK_SIZES if quick else SIZES).items():
            begun = time.monotonic()
            cases = cases_of(make_model(draw, *shape), daemon, tcp)
            first = [("EMAModel", first_start_case(daemon))] if size == "small" and not quick else []
            for interface, (feature, ours, peer, theirs) in itertools.chain(first, cases):
                times = [(1e3 * ours(), 1e3 * theirs()) for _ in rounds(1 if quick else 15, 1)]
                values, peers = zip(*times)
                yield compared("wide", f"{interface}, {feature}, {size}", "ms", values, peer, peers)
            print(f"bench: wide: {size}: {time.monotonic() - begun:.0f} s", file=sys.stderr)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--quick", action="store_true")
    parser.add_argument("--seed", type=int, default=random.randrange(10**6))
    given = parser.parse_args()
    print(f"bench: wide: seed {given.seed}", file=sys.stderr)
    logging.disable(logging.WARNING)
    warnings.simplefilter("ignore")
    warnings.simplefilter("error", emad.DaemonWarning)
    torch.set_num_threads(1)
    rows = sorted(measure(given.quick, given.seed), key=lambda row: -(row.ratio or 0))
    print(json.dumps([dataclasses.asdict(row) for row in rows]))


if __name__ == "__main__":
    main()
