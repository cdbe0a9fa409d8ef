"""Peers of several users of one host, and accounts that a test may change. It takes root to be somebody else."""

import builtins
import os
import socket
import struct
import sys
from contextlib import contextmanager, nullcontext
from pathlib import Path
from unittest import mock

import pytest
from conftest import WAIT_SECONDS
from wire import HANDSHAKE, Peer, frame, message, unpack_some

needs_root = pytest.mark.skipif(os.geteuid() != 0, reason="needs root, to be several users")

ALICE, BOB, CAROL = 2001, 2002, 2003


@contextmanager
def as_user(uid: int):
    """What is connected meanwhile belongs to that user.

    Modules are still imported as root: the interpreter may lie in root's home, and Python remembers a missing codec.
    """
    with _as(uid), mock.patch.object(builtins, "__import__", _import_as_root):
        yield


@contextmanager
def _as(uid: int):
    before = os.geteuid()
    os.seteuid(uid)
    try:
        yield
    finally:
        os.seteuid(before)


def _import_as_root(name, *arguments, real=builtins.__import__, **options):
    with nullcontext() if name in sys.modules else _as(os.getuid()):
        return real(name, *arguments, **options)


class User(Peer):
    """A connection of that user: to emad.sock, or to attach.sock."""

    def __init__(self, directory: Path, uid: int, attach: bool = False):
        self.attach = attach
        self.descriptor = None  # that came with the last answer
        self.socket = socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET if attach else socket.SOCK_STREAM)
        self.socket.settimeout(WAIT_SECONDS)
        with as_user(uid):
            self.socket.connect(str(directory / ("attach.sock" if attach else "emad.sock")))
        if not attach:
            self.socket.sendall(HANDSHAKE)
            self.take(8)

    def send(self, operation: str, body: bytes = b"", **fields) -> None:
        content = message(operation, body, **fields)
        self.socket.sendall(content if self.attach else b"\1" + frame(content))

    def hear(self) -> dict:
        """The next answer; its body is `body`."""
        if self.attach:
            data, descriptors, _, _ = socket.recv_fds(self.socket, 1 << 20, 1)
            if not data:
                raise ConnectionError("closed")
            self.descriptor = descriptors[0] if descriptors else None
        else:
            data = self.take(struct.unpack(">xQI", self.take(13))[0] - 4)
        fields, _ = unpack_some(data, 4)
        return {**fields, "body": data[4 + struct.unpack_from(">I", data)[0] :]}


class Accounts:
    """/etc/passwd and /etc/group of a daemon that is started `under` them: those of the host and ours."""

    def __init__(self, directory: Path, group: str):
        self.group = directory / "group"
        self.under = [
            "unshare",
            "--mount",
            "sh",
            "-c",
            'mount --bind "$0/passwd" /etc/passwd && mount --bind "$0/group" /etc/group && exec "$@"',
            directory,
        ]
        users = "".join(f"user{uid}:x:{uid}:{uid}::/:/bin/false\n" for uid in (ALICE, BOB, CAROL))
        (directory / "passwd").write_text(Path("/etc/passwd").read_text().rstrip("\n") + "\n" + users)
        self.write(group)

    def write(self, group: str) -> None:
        self.group.write_text(Path("/etc/group").read_text().rstrip("\n") + "\n" + group)
