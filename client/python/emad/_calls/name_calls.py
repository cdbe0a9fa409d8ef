"""The lock by which the daemon lets one job at a time take a name."""

from __future__ import annotations

import contextlib

from .. import _library
from .._connection import Connection, link_of
from .._errors import Error, ExistsError, ProtocolError


def lock(client: Connection, name: str) -> bool:
    """Returns whether this client has the lock. An older daemon has none, and leaves it to the jobs."""
    try:
        with contextlib.suppress(ProtocolError):
            _ask(client, name, True)
    except ExistsError:
        return False
    return True


def unlock(client: Connection, name: str) -> None:
    with contextlib.suppress(Error):  # then it ends with the connection
        _ask(client, name, False)


def _ask(client: Connection, name: str, is_locked: bool) -> None:
    arguments = link_of(client).pointer(), _library.text(name, "model"), is_locked, _library.milliseconds(None)
    _library.check(_library.load().emad_name_lock(*arguments))
