#!/usr/bin/env python3
"""A user who takes all that the limits let him have, so that a test or a benchmark can show what is left to the others.

greedy.py DIRECTORY UID, as root, prints "full" when he has been refused a further model, a further request that waits and a
further connection on both sockets. He holds room for large messages and for replies. Then he asks for lists and for everybody's
averages on all his connections, as much as they take, until he is killed.
"""

import contextlib
import itertools
import json
import os
import random
import select
import socket
import sys
from pathlib import Path

ROOT = Path(__file__).resolve().parents[3]
sys.path[:0] = [str(ROOT / "client" / "python"), str(Path(__file__).parents[1])]

import emad
import numpy as np
from users import User, as_user
from wire import frame, message, pack

LIMIT, BUSY = -10003, -10013
COUNT = 1 << 20  # float32 of his own model
LISTS = (b"\1" + frame(message("list"))) * 100
numbers = itertools.count(random.getrandbits(60) + 1)  # of leases


def fill_models(peer: User) -> None:
    """Registers small models, until one is refused."""
    manifest, answer = pack([["w", 1, 0, [10], None]]), {"status": 0}
    while answer["status"] == 0:
        answer = peer.ask(
            "register",
            manifest,
            model=f"more{next(numbers)}",
            client=1,
            sequence=1,
            rank=0,
            world=1,
            profiles=["ema=swa"],
        )
    assert answer["status"] == LIMIT, answer


def fill_waits(peer: User) -> None:
    """Sends requests that wait, until one is refused."""
    while not select.select([peer.socket], [], [], 0)[0]:
        peer.send("lease", model="greedy", lease=next(numbers), min_step=1 << 40, timeout_ms=3600000)
    assert peer.hear()["status"] == BUSY


def hold_body(peer: User) -> None:
    """Announces a large message, and never sends the rest."""
    start = message("register", b"\x91", model="large", client=1, sequence=1, rank=0, world=1)
    peer.socket.sendall(b"\1" + frame(start, announced_bytes=len(start) + (60 << 20)))


def hold_replies(peer: User) -> None:
    """Asks for answers that nobody reads."""
    lease = next(numbers)
    assert peer.ask("lease", model="greedy", lease=lease)["status"] == 0
    for _ in range(8):
        peer.send("fetch", lease=lease, offset=0, count=1 << 20)


def fill_places(directory: Path, uid: int, attach: bool) -> list[User]:
    """Opens connections, until one is refused."""
    peers: list[User] = []
    while True:
        peer = User(directory, uid, attach)
        if peer.ask("hello")["status"] == BUSY:
            return peers
        peers.append(peer)


class Asking:
    """A connection that is always full of requests. Their answers are thrown away."""

    def __init__(self, peer: User):
        self._attach, self._socket, self._unsent = peer.attach, peer.socket, b""
        self._socket.setblocking(False)

    def fileno(self) -> int:
        return self._socket.fileno()

    def hear(self) -> None:
        with contextlib.suppress(BlockingIOError):
            for descriptor in socket.recv_fds(self._socket, 1 << 20, 1)[1]:
                os.close(descriptor)

    def ask(self, model: str) -> None:
        with contextlib.suppress(BlockingIOError):
            if self._attach:
                self._socket.send(message("view", model=model))
                return
            self._unsent = self._unsent or LISTS + b"\1" + frame(message("lease", model=model, lease=next(numbers)))
            self._unsent = self._unsent[self._socket.send(self._unsent) :]


def ask_for_ever(peers: list[User]) -> None:
    guide = peers.pop()
    asking = {one.fileno(): one for one in map(Asking, peers)}
    with select.epoll() as ready:
        for number in asking:
            ready.register(number, select.EPOLLIN | select.EPOLLOUT)
        models = ["greedy"]
        while True:
            listed = guide.ask("list")
            if (
                listed["status"] == 0
            ):  # the list may have to wait for the disk, and this user may have no more requests that wait
                models = [row["model"] for row in json.loads(listed["body"])["models"]]
            for number, events in itertools.chain.from_iterable(ready.poll() for _ in range(10)):
                if events & select.EPOLLIN:
                    asking[number].hear()
                if events & select.EPOLLOUT:
                    asking[number].ask(random.choice(models))


def main(directory: Path, uid: int) -> None:
    weights: dict[str, np.ndarray] = {"w": np.ones(COUNT, np.float32)}
    with as_user(uid):
        client = emad.Client(f"ipc://{directory}/emad.sock", timeout=600)
        trainer = client.trainer("greedy", weights, profiles=["ema=constant:decay=0.5"], resume="never")
        trainer.push(1, weights, wait=True)
    held = [User(directory, uid) for _ in range(38)]
    fill_models(held[0])
    fill_waits(held[1])
    for peer in held[2:6]:
        hold_body(peer)
    for peer in held[6:]:
        hold_replies(peer)
    peers = fill_places(directory, uid, attach=True) + fill_places(directory, uid, attach=False)
    print("full", flush=True)
    ask_for_ever(peers)


if __name__ == "__main__":
    main(Path(sys.argv[1]), int(sys.argv[2]))
