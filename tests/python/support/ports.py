"""Ports of this host for servers that are started later."""

from __future__ import annotations

import collections
import os
import socket

# select() takes no descriptor from 1,024 on, so a process that runs many tests cannot keep all their ports.
_HELD_MAX = 256
_held: collections.deque[int] = collections.deque()


def free_port(address: str = "127.0.0.1") -> int:
    """Stays ours for the next 256 calls: the system gives it to nobody, and a server that names it can listen there.

    Linux lets a socket listen at a port where another one is bound and does not listen, if both have SO_REUSEADDR.
    """
    held = socket.socket()
    held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    held.bind((address, 0))
    port = held.getsockname()[1]
    _held.append(held.detach())
    if len(_held) > _HELD_MAX:
        os.close(_held.popleft())
    return port
