"""Sends the requests that let the daemon undo a job's load_state_dict() calls if the job never trains.

Before the first such call, the daemon notes in an "undo record" which runs are stored under the EMA's name. The job
holds this record like a reference. Once no client holds it and no trainer is registered, the daemon restores those
runs. Older daemons answer these requests with ProtocolError.
"""

from __future__ import annotations

from ctypes import byref, c_uint64

from .. import _library
from .._base import abi
from .._base.waiting import reported
from .._connection import Connection, link_of


def begin(client: Connection, name: str) -> str:
    """Holds the EMA's undo record, creating it if needed. Returns the run's id if the record is new, or else ""."""
    return _ask(client, name, abi.EMAD_UNDO_BEGIN)[0]


def release(client: Connection, name: str) -> tuple[str, int]:
    """Releases this client's hold on the undo record, and waits for any undo that this triggers.

    Returns the id and step of the run that is then stored under `name`. The id is "" if the record still exists.
    """
    return _ask(client, name, abi.EMAD_UNDO_RELEASE)


def cancel(client: Connection, name: str, timeout: float | None) -> None:
    """Deletes the undo record, which makes the job's load_state_dict() calls so far permanent."""
    _ask(client, name, abi.EMAD_UNDO_CANCEL, timeout=timeout)


def _ask(client: Connection, name: str, action: int, timeout: float | None = None) -> tuple[str, int]:
    library, found, step = _library.load(), c_uint64(), c_uint64()
    arguments = link_of(client).pointer(), _library.text(name, "model"), action, 0, _library.milliseconds(timeout)
    with reported(library):
        _library.check(library.emad_undo(*arguments, byref(found), byref(step)))
    return f"{found.value:016x}" if found.value else "", step.value
