"""Connection: what a Client knows of one daemon. Trainers, views and readers of several daemons build on it."""

from __future__ import annotations

import ctypes
import json
import os
import threading
import weakref
from collections.abc import Callable, Sequence
from ctypes import byref, c_void_p
from typing import Any, NamedTuple

from . import _library
from ._base.abi import CClientOptions, CDaemon, CRange, CViewInfo
from ._base.closing import Closes, close_unless_program_ends
from ._base.waiting import Deadline, reported
from ._errors import ArgumentError, ClosedError
from ._library import in_slices, milliseconds
from ._push.arguments import count_number, step_number

START_SECONDS = 60.0
"""How long at least a daemon that is started may take to read its averages from disk."""

DIRECTORY_SCHEME = "dir://"
"""Begins a url that names state directories instead of a daemon."""


class Daemon(NamedTuple):
    """The daemon that has answered."""

    agent: str
    """The program and its version."""
    instance: int
    """Differs after every start of the daemon."""
    pid: int
    """Its process ID."""
    uptime: float
    """Seconds."""
    round_trip: float
    """Seconds that the request took."""


class ImagePart(NamedTuple):
    """A byte range of a version's safetensors image, and the version that it belongs to."""

    data: bytes
    """The requested bytes."""
    version: int
    """The version's number."""
    step: int
    """Its step."""
    updates: int
    """How many updates it has had."""
    image_bytes: int
    """The size of the whole image."""


class Handle:
    """The library's client. Trainers and views hold on to it, so that it is closed after them."""

    def __init__(self, library: ctypes.CDLL, pointer: c_void_p):
        self.pointer = pointer
        self.close = close_unless_program_ends(self, library.emad_client_close, pointer)


class Link:
    """What a client shares with its trainers, views and scores: the library's client, and what has to be closed before that."""

    handle: Handle
    """Set when the client connects. A client of several daemons has none."""
    _address: tuple[bytes | None, CClientOptions]

    def __init__(self, node_count: int, timeout: float | None):
        """node_count: how many daemons the client reads together, through a client of each; 0 if it has a single url."""
        self.timeout = timeout
        """As the user gave it. None: calls wait as long as the daemon makes progress."""
        self.is_closed = self._is_handle_closed = False
        self._node_count = node_count
        self._lock = threading.RLock()  # a signal handler may open a view while this thread opens one
        self._opened: weakref.WeakSet[Closes] = weakref.WeakSet()

    def open(self, url: bytes | None, options: CClientOptions) -> None:
        library, pointer = _library.load(), c_void_p()
        _library.check(library.emad_client_open_with(url, milliseconds(self.timeout), byref(options), byref(pointer)))
        self.handle, self._address = Handle(library, pointer), (url, options)

    def open_another(self) -> Link:
        """A second connection to the same daemon, whose calls wait as long as that makes progress."""
        link = Link(0, None)
        link.open(*self._address)
        return link

    def checkpoint(self, model: str) -> None:
        library = _library.load()
        with reported(library):
            _library.check(
                library.emad_checkpoint(self.pointer(), _library.text(model, "model"), milliseconds(None), None)
            )

    def pointer(self) -> c_void_p:
        if self.is_closed:
            raise ClosedError("the client is closed")
        if self._node_count:
            raise ArgumentError(
                f"this client reads what {self._node_count} daemons average together, by view(), watch(), export() and "
                "scores(). For all else ask one of .nodes"
            )
        return self.handle.pointer

    def remember(self, opened: Closes) -> None:
        """Has a trainer or a view closed together with the connection."""
        with self._lock:
            if self.is_closed:
                opened.close()
                raise ClosedError("the client was closed meanwhile")
            self._opened.add(opened)

    def json(self, function: Any, arguments: tuple[Any, ...], timeout: float | None) -> Any:
        """Calls a function of the library that answers with JSON."""
        pointer = c_void_p()
        with reported(_library.load()):
            _library.check(function(self.pointer(), *arguments, milliseconds(timeout), byref(pointer)))
        return json.loads(_library.take_string(_library.load(), pointer))

    def show_while_closing(self, model: str, timeout: float | None) -> Any:
        """show() for a trainer that closes: also in the midst of close(), and in a finalizer that runs beside it in another thread."""
        library, pointer = _library.load(), c_void_p()
        if not self._lock.acquire(timeout=-1 if timeout is None else timeout):
            raise ClosedError("the client is being closed")
        try:
            if self._is_handle_closed:
                raise ClosedError("the client is closed")
            _library.check(
                library.emad_show_json(
                    self.handle.pointer, _library.text(model, "model"), milliseconds(timeout), byref(pointer)
                )
            )
        finally:
            self._lock.release()
        return json.loads(_library.take_string(library, pointer))

    def close(self) -> None:
        with self._lock:
            self.is_closed = True
            for opened in list(self._opened):
                opened.close()
            self._is_handle_closed = True
            if not self._node_count:
                self.handle.close()


class Connection:
    """The base of Client."""

    def __init__(self, url: str | Sequence[str] | None, timeout: float | None):
        self.url = url
        self.timeout = 10.0 if timeout is None else timeout
        self._library = _library.load()
        self._link = Link(len(url) if isinstance(url, (list, tuple)) else 0, timeout)

    def _connect(self, url: str | None, files: Sequence[str | os.PathLike[str] | None]) -> None:
        """files: the members of struct emad_client_options."""
        if url is None:
            with reported(self._library):
                _library.check(
                    self._library.emad_daemon_start(
                        milliseconds(None if self._link.timeout is None else max(self.timeout, START_SECONDS))
                    )
                )
        options = CClientOptions(*(None if file is None else os.fsencode(file) for file in files))
        directory = directory_of(url)
        if directory is not None:
            self._link.open(os.fsencode(DIRECTORY_SCHEME + directory), options)
        else:
            self._link.open(None if url is None else _library.text(url, "url"), options)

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
                self._link.pointer(),
                _library.text(model, "model"),
                None if profile is None else _library.text(profile, "profile"),
                byref(part),
                byref(info),
            )
            return code

        if min_step:
            wait_in_slices(self, reading, timeout)
        else:
            with reported(self._library):
                _library.check(reading(milliseconds(timeout)))
        return ImagePart(buffer.raw[:count], info.version, info.step, info.updates, info.image_bytes)

    def ping(self, timeout: float | None = None) -> Daemon:
        """Asks the daemon who it is."""
        found = CDaemon()
        _library.check(self._library.emad_hello(self._link.pointer(), milliseconds(timeout), byref(found)))
        return Daemon(
            found.agent.decode(errors="replace"),
            found.instance,
            found.pid,
            found.uptime_ms / 1e3,
            found.round_trip_us / 1e6,
        )

    def status(self, timeout: float | None = None) -> dict[str, Any]:
        """Facts about the daemon."""
        return dict(self._link.json(self._library.emad_status_json, (), timeout))

    def list(self, timeout: float | None = None) -> Any:
        """Facts about all models."""
        return self._link.json(self._library.emad_list_json, (), timeout)

    def show(self, model: str, timeout: float | None = None) -> dict[str, Any]:
        """Facts about one model: its profiles, ranks, versions and tensors."""
        return dict(self._link.json(self._library.emad_show_json, (_library.text(model, "model"),), timeout))

    @property
    def is_remote(self) -> bool:
        """Whether the daemon may be on another host."""
        return "tcp://" in str(self.url or os.environ.get("EMAD_SOCKET"))


def directory_of(url: object) -> str | None:
    """The state directories that a url names, or None."""
    if isinstance(url, str) and url.startswith(DIRECTORY_SCHEME):
        return os.path.expanduser(url[len(DIRECTORY_SCHEME) :])
    return None


def link_of(client: Connection) -> Link:
    """A client's link. It is a function because the constructors of Trainer and View take a Client, whose attributes are public API."""
    return client._link  # noqa: SLF001


def deadline_of(client: Connection, timeout: float | None) -> Deadline:
    """The deadline of a call with that timeout. It moves with the daemon's progress if neither the call nor the client was given one."""
    link = link_of(client)
    return Deadline(
        _library.load(),
        link.pointer(),
        client.timeout if timeout is None else timeout,
        timeout is None and link.timeout is None,
    )


def wait_in_slices(
    client: Connection, call: Callable[[int], int], timeout: float | None, failed: Callable[[int], Any] = _library.check
) -> None:
    """Repeats a waiting call of the client until its deadline, as in_slices does."""
    deadline = deadline_of(client, timeout)
    in_slices(call, deadline.seconds, failed, deadline.left)
