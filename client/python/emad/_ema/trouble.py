"""Handles failures of the daemon during training: the user gets one warning, and training continues."""

from __future__ import annotations

import logging
import threading
import time
import weakref

from .. import _library
from .._client import Client
from .._connection import link_of
from .._errors import (
    AwayError,
    BusyError,
    Error,
    FencedError,
    ForkedError,
    TimeoutError,
    reword_for_ema,
)
from .._warn import DaemonWarning, Once, warn

_RETRY_SECONDS = 0.1

_log = logging.getLogger("emad")


class Trouble:
    """Tracks whether the daemon is currently failing or unresponsive.

    After a request times out, a background thread waits for the daemon to answer, so that training does not block. If
    the request was a push of the weights, the C library provides that thread. For any other request, such as a schedule
    change, this class starts one.
    """

    def __init__(self) -> None:
        self.warning = Once()
        """Records whether the user was warned of the current failure. end() resets it for the next failure."""
        self._waiting: threading.Thread | None = None

    @property
    def is_stalled(self) -> bool:
        """Whether a request has timed out, and the daemon has not answered since."""
        return self._waiting is not None and self._waiting.is_alive()

    def check_stall(self) -> None:
        if self.is_stalled:
            raise BusyError("the daemon has not answered since a request timed out: check that it is running")

    def on_failure(self, client: Client, error: Exception) -> None:
        if _has_waited(client, error) and not self.is_stalled:
            arguments = client, weakref.ref(self)
            self._waiting = threading.Thread(target=_await_answer, args=arguments, name="emad-stall", daemon=True)
            self._waiting.start()
            # Wait briefly for an answer. The timeout may have been caused by a slow rank, and not by a hung daemon.
            self._waiting.join(client.timeout / 10)

    def begin(self, name: str, updates: int, error: Exception) -> None:
        """Warns of a failure, unless the current failure has been reported already."""
        if isinstance(error, Warning):  # No request has failed: the script has turned warnings into errors.
            raise error
        if self.warning.take():
            reword_for_ema(error)
            what = str(error) if isinstance(error, Error) else f"{type(error).__name__}: {error}"
            outlook = (
                "without this EMA"
                if isinstance(error, (FencedError, ForkedError))
                else "and averaging resumes once the problem is gone"
            )
            _log.info("'%s' could not be averaged", name, exc_info=error)
            warn(
                f"at update {updates} '{name}' could not be averaged: {what}; training continues, {outlook}",
                DaemonWarning,
            )

    def end(self) -> None:
        self.warning, self._waiting = Once(), None


def _has_waited(client: Client, error: Exception) -> bool:
    """Whether the request failed only after a wait. A request to an absent local daemon fails at once."""
    return isinstance(error, TimeoutError) or (isinstance(error, AwayError) and client.is_remote)


def _await_answer(client: Client, trouble: weakref.ref[Trouble]) -> None:
    """Blocks until the daemon answers. It opens its own connection, because training may close the client meanwhile."""
    while trouble() is not None and not link_of(client).is_closed:
        try:
            link_of(client).open_another().json(_library.load().emad_status_json, (), None)
            return
        except Error as error:
            if not _has_waited(client, error):
                return
        time.sleep(_RETRY_SECONDS)
