"""A job does not take the name of another one that is still running.

The other process is given time to end, because a restarted job may meet its own predecessor. Of two EMAs in one process the later one
takes the name, as when a notebook's cell is run again. If the earlier one is updated all the same, it continues under a new name.
A constructor that fails leaves the name where it was.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import threading
import time
import weakref
from collections.abc import Callable
from typing import Any, Protocol

from ..._client import Client, announce_waiting
from ..._errors import Error, ExistsError, FencedError, NoModelError, error_from

PATIENCE_SECONDS = 30.0
_POLL_SECONDS = 0.2
_PAUSES = 3  # a job may be silent for so many times its own longest pause

_log = logging.getLogger("emad")


class Holder(Protocol):
    """An EMA of this process."""

    lock: Any
    """While it is held, the EMA is not updated."""

    def holds(self, name: str) -> bool:
        """Whether it is open under this name."""

    def epoch(self) -> int | None:
        """Of its registration, if it has one."""

    def keep(self) -> Any:
        """Returns what it needs for the next two methods, because another EMA is about to register under the name."""

    def displace(self, kept: Any) -> None:
        """The other EMA has the name now."""

    def reclaim(self, kept: Any, failure: BaseException) -> None:
        """The other EMA has failed, perhaps after it had registered."""


_holders: weakref.WeakValueDictionary[int, Holder] = weakref.WeakValueDictionary()
_locks: weakref.WeakValueDictionary[str | None, Any] = weakref.WeakValueDictionary()  # of the names that constructors are taking
_promised: weakref.WeakValueDictionary[str, object] = weakref.WeakValueDictionary()  # free names, and the displaced EMAs that got them
_lock = threading.RLock()  # of these tables


def take(name: str | None, register: Callable[[], Holder], abandon: Callable[[], None]) -> None:
    """Registers a new EMA, and only then displaces those of this process that have the name.

    name: None if it makes one up. abandon: frees what a failed constructor has made.
    """
    with _lock:
        lock = threading.RLock() if name is None else _locks.setdefault(name, threading.RLock())
    with lock, contextlib.ExitStack() as locks:
        others = [] if name is None else _holders_of(name)
        for other in others:
            locks.enter_context(other.lock)
        kept = [(other, other.keep()) for other in others if other.holds(str(name))]
        try:
            holder = register()
            _holders[id(holder)] = holder
            for other, its_own in kept:
                other.displace(its_own)
        except BaseException as failure:
            abandon()
            for other, its_own in kept:
                other.reclaim(its_own, failure)
            raise


def _holders_of(name: str) -> list[Holder]:
    alive = (reference() for reference in _holders.valuerefs())  # a list, which other threads do not change
    return [holder for holder in alive if holder is not None and holder.holds(name)]


def await_free(client: Client, name: str, rank: int, world: int) -> None:
    """Raises ExistsError if another process keeps averaging under the name."""
    users = first = _users(client, name, rank, world)
    if users:
        _log.warning("'%s' is in use: waiting up to %g s for the job that has it to end", name, PATIENCE_SECONDS)
        _ask(client, name, users)
    due = time.monotonic() + PATIENCE_SECONDS
    while users and time.monotonic() < due:
        time.sleep(_POLL_SECONDS)
        users = _users(client, name, rank, world)
    if users and not _are_lost(first, users):
        raise error_from(
            ExistsError.code, ExistsError.name,
            f"'{name}' is in use: another job is running and averages under this name. Let it end, or give this one "
            f"another name, for example name='{free_name(client, name)}'",
        )  # fmt: skip


def taken_error(name: str) -> Error:
    return error_from(
        FencedError.code, FencedError.name,
        f"another EMA of this process has taken the name '{name}'. Give each a name of its own; this one gets one with its "
        "next update, and can be read then",
    )  # fmt: skip


def free_name(client: Client, name: str, taker: object = None) -> str:
    """A name like this one that no run has. taker: while it lives, no other thread gets the same."""
    taken = {row["model"] for row in client.list()["models"]}
    with _lock:
        free = next(one for one in (f"{name}-{number}" for number in itertools.count(2)) if one not in taken and _promised.get(one, taker) is taker)
        if taker is not None:
            _promised[free] = taker
    return free


def _ask(client: Client, name: str, users: list[dict[str, Any]]) -> None:
    """Has the daemon tell those that use the name who waits for it."""
    for row in users:
        with contextlib.suppress(Error):  # an older daemon tells nobody
            announce_waiting(client, name, row["rank"], PATIENCE_SECONDS)


def _users(client: Client, name: str, rank: int, world: int) -> list[dict[str, Any]]:
    """What the daemon says of ranks that another process holds, and would lose to this one."""
    # A run that has ended is not asked for by its name, because the daemon would load it from disk.
    if not client.status()["models"] or not any(row["model"] == name and row["ranks_attached"] for row in client.list()["models"]):
        return []
    try:
        rows: list[dict[str, Any]] = client.show(name)["ranks"]
    except NoModelError:
        return []
    epochs = {holder.epoch() for holder in _holders_of(name)}
    # Other ranks of this job may have registered already, so only the own one counts.
    asked = rows[rank : rank + 1] if len(rows) == world else rows
    return [row for row in asked if row.get("present", row["attached"]) and row["epoch"] not in epochs]


def _are_lost(before: list[dict[str, Any]], now: list[dict[str, Any]]) -> bool:
    """Whether the hosts of these ranks no longer answer: their connections are open, but have been silent for far longer than ever."""
    heard = {row["epoch"]: row.get("heard_us") for row in before}
    return all(
        row.get("remote") and row["heard_us"] == heard.get(row["epoch"]) and _PAUSES * row["pause_us"] < PATIENCE_SECONDS * 1e6 for row in now
    )
