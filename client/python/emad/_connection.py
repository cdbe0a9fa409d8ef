"""Connection: what a Client knows of one daemon. Trainers, views and readers of several daemons build on it."""

from __future__ import annotations

import ctypes
import json
import os
import threading
import weakref
from collections.abc import Sequence
from ctypes import byref, c_void_p
from typing import Any, NamedTuple

from . import _library
from ._abi import CClientOptions, CDaemon, CRange, CViewInfo
from ._arguments import count_number, step_number
from ._closing import Closes, close_unless_program_ends
from ._errors import ClosedError
from ._library import in_slices, milliseconds

START_SECONDS = 60.0
"""How long at least a daemon that is started may take to read its averages from disk."""


class Daemon(NamedTuple):
    """The daemon that has answered."""

    agent: str
    instance: int
    """Differs after every start of the daemon."""
    pid: int
    uptime: float
    """Seconds."""
    round_trip: float
    """Seconds that the request took."""


class ImagePart(NamedTuple):
    """A byte range of a version's safetensors image, and the version that it belongs to."""

    data: bytes
    version: int
    step: int
    updates: int
    image_bytes: int
    """The size of the whole image."""


class Handle:
    """The library's client. Trainers and views hold on to it, so that it is closed after them."""

    def __init__(self, library: ctypes.CDLL, pointer: c_void_p):
        self.pointer = pointer
        self.close = close_unless_program_ends(self, library.emad_client_close, pointer)


class Connection:
    """The base of Client."""

    def __init__(self, url: str | Sequence[str] | None, timeout: float | None):
        self.url = url
        self.timeout = 10.0 if timeout is None else timeout
        self._library = _library.load()
        self._lock = threading.RLock()  # a signal handler may open a view while this thread opens one
        self._opened: weakref.WeakSet[Closes] = weakref.WeakSet()
        self._is_closed = False

    def _connect(self, url: str | None, files: Sequence[str | os.PathLike[str] | None]) -> None:
        """files: the members of struct emad_client_options."""
        if url is None:
            in_slices(self._library.emad_daemon_start, max(self.timeout, START_SECONDS), _library.check)
        options = CClientOptions(*(None if file is None else os.fsencode(file) for file in files))
        text, pointer = None if url is None else _library.text(url, "url"), c_void_p()
        _library.check(self._library.emad_client_open_with(text, milliseconds(self.timeout), byref(options), byref(pointer)))
        self._handle = Handle(self._library, pointer)

    def read_image(
        self,
        model: str,
        profile: str | None = None,
        *,
        offset: int = 0,
        count: int,
        min_step: int | None = None,
        timeout: float | None = None,
    ) -> ImagePart:
        """Copies count bytes of a profile's image, a safetensors file, from byte offset on; over tcp only these travel.

        With count 0 it tells the newest version and its size. Two calls may be of two versions. ArgumentError says the
        size when the bytes do not lie in the image.
        """
        buffer = ctypes.create_string_buffer(max(1, count_number(count, "count")))
        part = CRange(count_number(offset, "offset"), count, ctypes.addressof(buffer), step_number(min_step or 0))
        info = CViewInfo()

        def reading(slice_ms: int) -> int:
            part.timeout_ms = slice_ms
            code: int = self._library.emad_image_read(
                self._pointer(),
                _library.text(model, "model"),
                None if profile is None else _library.text(profile, "profile"),
                byref(part),
                byref(info),
            )
            return code

        if min_step:
            in_slices(reading, self.timeout if timeout is None else timeout, _library.check)
        else:
            _library.check(reading(milliseconds(timeout)))
        return ImagePart(buffer.raw[:count], info.version, info.step, info.updates, info.image_bytes)

    def ping(self, timeout: float | None = None) -> Daemon:
        """Asks the daemon who it is."""
        found = CDaemon()
        _library.check(self._library.emad_hello(self._pointer(), milliseconds(timeout), byref(found)))
        return Daemon(
            found.agent.decode(errors="replace"),
            found.instance,
            found.pid,
            found.uptime_ms / 1e3,
            found.round_trip_us / 1e6,
        )

    def status(self, timeout: float | None = None) -> dict[str, Any]:
        """Facts about the daemon."""
        return dict(self._json(self._library.emad_status_json, (), timeout))

    def list(self, timeout: float | None = None) -> Any:
        """Facts about all models."""
        return self._json(self._library.emad_list_json, (), timeout)

    def show(self, model: str, timeout: float | None = None) -> dict[str, Any]:
        """Facts about one model: its profiles, ranks, versions and tensors."""
        return dict(self._json(self._library.emad_show_json, (_library.text(model, "model"),), timeout))

    @property
    def is_remote(self) -> bool:
        """Whether the daemon may be on another host."""
        return "tcp://" in str(self.url or os.environ.get("EMAD_SOCKET"))

    def _pointer(self) -> c_void_p:
        if self._is_closed:
            raise ClosedError("the client is closed")
        return self._handle.pointer

    def _remember(self, opened: Closes) -> None:
        """Has a trainer or a view closed together with the connection."""
        with self._lock:
            if self._is_closed:
                opened.close()
                raise ClosedError("the client was closed meanwhile")
            self._opened.add(opened)

    def _json(self, function: Any, arguments: tuple[Any, ...], timeout: float | None) -> Any:
        pointer = c_void_p()
        _library.check(function(self._pointer(), *arguments, milliseconds(timeout), byref(pointer)))
        return json.loads(_library.take_string(self._library, pointer))
