"""A job does not take the name of another one that is still running.

The other process is given time to end, because a restarted job may meet its own predecessor. Of two EMAs in one process the later one
takes the name, as when a notebook's cell is run again. If the earlier one is updated all the same, it continues under a new name.
A constructor that fails leaves the name where it was. Of several jobs that wait, the daemon lets one at a time look
whether the name is free, and register.
"""

from __future__ import annotations

import contextlib
import itertools
import logging
import os
import threading
import time
import weakref
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from typing import Any, Protocol

from ..._client import Client, announce_waiting
from ..._errors import (
    BusyError,
    Error,
    ExistsError,
    FencedError,
    NoModelError,
    error_from,
)
from ..._warn import UsageWarning, warn
from ..record import Phase
from ..session import Session

PATIENCE_SECONDS = 30.0
_POLL_SECONDS, _LEAVING_POLL_SECONDS = 0.2, 0.01
_PAUSES = 3  # a job may be silent for so many times its own longest pause

_log = logging.getLogger("emad")


class Holder(Protocol):
    """An EMA of this process."""

    lock: Any
    """While it is held, the EMA is not updated."""

    def holds(self, name: str) -> bool:
        """Whether it is open under this name."""

    def is_displaced(self) -> bool:
        """Whether a later EMA has taken the name."""

    def epoch(self) -> int | None:
        """Of its registration, if it has one."""

    def keep(self) -> Any:
        """Returns what it needs for the next two methods, because another EMA is about to register under the name."""

    def displace(self, kept: Any) -> None:
        """The other EMA has the name now."""

    def reclaim(self, kept: Any, failure: BaseException) -> None:
        """The other EMA has failed, perhaps after it had registered."""


@dataclass
class Use:
    """What the EMAs of this process have done under a name."""

    is_trained: bool = False
    is_loaded: bool = False


_uses: dict[tuple[int, str], Use] = {}  # by process, because a forked child is another job
_holders: weakref.WeakValueDictionary[int, Holder] = weakref.WeakValueDictionary()
_locks: weakref.WeakValueDictionary[str | None, Any] = (
    weakref.WeakValueDictionary()
)  # of the names that constructors are taking
_promised: weakref.WeakValueDictionary[str, object] = (
    weakref.WeakValueDictionary()
)  # free names, and the displaced EMAs that got them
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


def _is_held_here(name: str) -> bool:
    return not all(holder.is_displaced() for holder in _holders_of(name))


def use_of(name: str) -> Use:
    return _uses.setdefault((os.getpid(), name), Use())


@contextlib.contextmanager
def taking_again(session: Session, waits: bool, leave: Callable[[], None], join: Callable[[], None]) -> Iterator[bool]:
    """A collective that yields whether the job has its name. If a rank has given it back, all register again."""
    topology, has_name = session.topology, True
    is_given_back = not all(topology.gather("who has the name", session.has_name))
    is_unregistered = session.record.mismatch in ("layout", "tensors")
    with contextlib.ExitStack() as stack:
        if is_given_back:
            leave()
            has_name = not any(topology.gather("who has another EMA of the name", _is_held_here(session.name)))
        if has_name and (is_given_back or (waits and is_unregistered)):
            try:
                stack.enter_context(taking(session, waits))
                if is_given_back:
                    join()
            except Error as error:  # BusyError: the daemon of another node has the run
                if not any(topology.gather("why the name is refused", isinstance(error, (ExistsError, BusyError)))):
                    raise
                has_name = False
        yield has_name


def choose_another(session: Session) -> str:
    """A collective: finds a free name for an EMA that has lost its own, and tells the user."""
    before, topology = session.name, session.topology
    free = topology.together(lambda: free_name(session.client, before, session), "find a free name")
    name = topology.gather("a free name", free)[0]
    if topology.is_first:
        is_here = session.record.phase is Phase.DISPLACED or (_is_held_here(before) and not session.has_name)
        taker = "another EMA in this process" if is_here else "another job"
        warn(f"{taker} has taken the name '{before}', so this one continues as '{name}'", UsageWarning)
    return name


def await_leaving(client: Client, name: str, rank: int) -> None:
    """Waits until the daemon has seen this rank leave."""
    due = time.monotonic() + client.timeout

    def is_present() -> bool:
        rows = [row for row in client.show(name)["ranks"] if row["rank"] == rank and not row.get("remote")]
        return any(row.get("present", row["attached"]) and row["pid"] == os.getpid() for row in rows)

    while is_present() and time.monotonic() < due:
        time.sleep(_LEAVING_POLL_SECONDS)


@contextlib.contextmanager
def taking(session: Session, waits: bool = True) -> Iterator[None]:
    """A collective: the with block may register. Raises ExistsError if another job keeps using the name."""
    client, name, topology = session.client, session.name, session.topology
    seconds = PATIENCE_SECONDS if waits else 0
    if topology.follows or session.is_unnamed:
        yield
        return
    due, first = time.monotonic() + seconds, None
    while True:
        with session.locking_name(0) as is_locked:
            users = topology.together(lambda: _users(client, name, topology.rank, topology.world), "take the name")
            if users and first is None and seconds:
                _log.warning("'%s' is in use: waiting up to %g s for the job that has it to end", name, seconds)
                _ask(client, name, first := users)
            mine = is_locked and not users, is_locked and _are_lost(first or [], users), time.monotonic() >= due
            are_free, are_lost, are_over = zip(*topology.gather("whether the name is free", mine))
            if all(are_free) or (all(are_lost) and any(are_over)):
                yield
                return
        if any(are_over):
            raise error_from(
                ExistsError.code, ExistsError.name,
                f"'{name}' is in use: another job is running and averages under this name. Let it end, or give this "
                f"one another name, for example name='{free_name(client, name)}'. A job that only evaluates a "
                "checkpoint can leave name= out",
            )  # fmt: skip
        time.sleep(_POLL_SECONDS)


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
        free = next(
            one
            for one in (f"{name}-{number}" for number in itertools.count(2))
            if one not in taken and _promised.get(one, taker) is taker
        )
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
    if not client.status()["models"] or not any(
        row["model"] == name and row["ranks_attached"] for row in client.list()["models"]
    ):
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
        row.get("remote")
        and row["heard_us"] == heard.get(row["epoch"])
        and _PAUSES * row["pause_us"] < PATIENCE_SECONDS * 1e6
        for row in now
    )
