"""Ports of this host for servers that are started later."""

from __future__ import annotations

import socket


def free_port(address: str = "127.0.0.1") -> int:
    """Stays ours until this process ends: the system gives it to nobody, and a server that names it can listen there.

    Linux lets a socket listen at a port where another one is bound and does not listen, if both have SO_REUSEADDR.
    """
    held = socket.socket()
    held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    held.bind((address, 0))
    port = held.getsockname()[1]
    held.detach()  # open, and nobody's to close
    return port
