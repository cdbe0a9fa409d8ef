"""The requests about the note by which the daemon undoes a job's loads. Older daemons raise ProtocolError."""

from __future__ import annotations

from ctypes import byref, c_uint64

from .. import _library
from .._base import abi
from .._base.waiting import reported
from .._connection import Connection, link_of


def begin(client: Connection, name: str) -> str:
    """Has the daemon note what the name is, and holds that note. Returns the run of a new note, or else ""."""
    return _ask(client, name, abi.EMAD_UNDO_BEGIN)[0]


def release(client: Connection, name: str) -> tuple[str, int]:
    """Lets go of the note, and waits for an undo that is due. Returns the run and its step; "" if the note stays."""
    return _ask(client, name, abi.EMAD_UNDO_RELEASE)


def cancel(client: Connection, name: str, timeout: float | None) -> None:
    """Makes the loads so far final."""
    _ask(client, name, abi.EMAD_UNDO_CANCEL, timeout=timeout)


def _ask(client: Connection, name: str, action: int, timeout: float | None = None) -> tuple[str, int]:
    library, found, step = _library.load(), c_uint64(), c_uint64()
    arguments = link_of(client).pointer(), _library.text(name, "model"), action, 0, _library.milliseconds(timeout)
    with reported(library):
        _library.check(library.emad_undo(*arguments, byref(found), byref(step)))
    return f"{found.value:016x}" if found.value else "", step.value
