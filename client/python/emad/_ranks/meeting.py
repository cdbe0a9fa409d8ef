"""Lets ranks wait for each other through the process group's store, and reports which ranks are missing."""

from __future__ import annotations

import contextlib
import logging
import queue
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from typing import Any

import torch

from .._errors import TimeoutError
from . import rendezvous
from .patience import Patience

_WORD_SECONDS = 5.0  # A wait that takes longer than this logs a warning.
_ANSWER_SECONDS = 1.0  # The time limit for asking the store which ranks are missing. The network may be down.
_LATE_SECONDS = 5.0  # The extra time after a deadline for the store to report whether all ranks arrived.
_PAUSE_SECONDS_MAX = 0.1
_RECHECK_SECONDS = 0.5
_NAMED_MAX = 4

# Counts the EMAs that this process has started to create, keyed by the first global rank of their group.
_starts: dict[int, int] = {}

_log = logging.getLogger("emad")


@contextlib.contextmanager
def warn_if_slow(who: str, whom: Callable[[], str]) -> Iterator[None]:
    """Logs a warning that `who` is waiting for the ranks `whom()` if the with block takes more than a few seconds."""
    timer = threading.Timer(_WORD_SECONDS, _warn_waiting, [who, whom])
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()


def _warn_waiting(who: str, whom: Callable[[], str]) -> None:
    _log.warning("%s waits for %s", who, _named(whom))


def _named(whom: Callable[[], str]) -> str:
    """Calls `whom()` to name the missing ranks. Returns a generic text if the store does not answer in time."""
    found = ["other ranks (the network does not respond, so emad cannot tell which ones)"]

    def ask() -> None:
        with contextlib.suppress(Exception):  # The process that hosts the store may have exited.
            found.append(whom())

    asking = threading.Thread(target=ask, daemon=True)
    asking.start()
    asking.join(_ANSWER_SECONDS)
    return found[-1]


class Meeting:
    """A barrier that can name missing ranks, because each rank records in the store which call it has reached."""

    def __init__(self, mark: str, number: int, names: Sequence[str], is_marked: bool = False):
        """Joins a meeting.

        Args:
            mark: A key prefix that is unique to this meeting and equal on all ranks.
            number: This rank's index in `names`.
            names: The names of all ranks, for messages.
            is_marked: Whether `mark` is random, and so is that of no other launch.
        """
        self._store = rendezvous.store(is_marked)
        self._mark, self._number, self._names = mark, number, names
        self._counts: dict[str, int] = {}

    @classmethod
    def at_start(cls, group: Any) -> Meeting:
        """Returns the Meeting for the creation of an EMA, without communicating.

        All ranks must create EMAs in the same order, because the store keys are numbered in that order.
        """
        first = 0 if group is None else torch.distributed.get_global_rank(group, 0)
        _starts[first] = count = _starts.get(first, 0) + 1
        names = [f"rank {one}" for one in range(torch.distributed.get_world_size(group))]
        return cls(f"start/{first}/{count}", torch.distributed.get_rank(group), names)

    @contextlib.contextmanager
    def collective(self) -> Iterator[None]:
        """Wraps a PyTorch collective that all ranks call. If it fails, the RuntimeError names the missing ranks."""
        call = self._next("collective")
        try:
            with warn_if_slow("the EMA", lambda: self._missing_at(call)):
                self._come_to(call)
                yield
        except RuntimeError as error:
            raise RuntimeError(
                "the EMA needs all ranks, and PyTorch has given up waiting for "
                f"{_named(lambda: self._missing_at(call))}. Check that every rank is running and makes this call. If "
                f"one is only slow, raise the timeout of init_process_group. PyTorch's error: {error}"
            ) from error

    def await_all(
        self, what: str, step: int, seconds: float, is_renewed: bool = True, is_optional: bool = False,
        is_needless: Callable[[], bool] | None = None,
    ) -> None:  # fmt: skip
        """Waits for all ranks, and raises TimeoutError if some do not arrive.

        Call it before collectives that a script might start on only some ranks, which would otherwise hang.

        Args:
            what: The name of the call, for messages.
            step: The training step, which must be the same on all ranks.
            seconds: The timeout. The timeout of init_process_group() applies if it is shorter.
            is_renewed: Restart the timeout as long as a daemon reports progress to any rank.
            is_optional: Ranks may also make the call alone. The others skip such calls, to count alike again.
            is_needless: Called every half second of the wait. If it returns True, the timeout ends at once.
        """
        if self._store is None:
            return
        call = self._next(f"{what}/{step}")
        answers: queue.SimpleQueue[bytes | RuntimeError] = queue.SimpleQueue()
        seconds = min(seconds, self._store.timeout.total_seconds())  # That is the timeout of init_process_group().
        patience = Patience(seconds, is_renewed)

        def ask() -> None:
            nonlocal call
            try:
                while is_optional and self._store.check([f"calls/{self._mark}/{call}/decided"]):
                    call = self._next(f"{what}/{step}")
                answers.put(self._decided(call, patience))
            except RuntimeError as error:  # The store is no longer reachable.
                answers.put(error)

        # Use a thread, because store calls can block forever when the network is down.
        asking = threading.Thread(target=ask, daemon=True)
        asking.start()
        trouble = f"no other rank has answered for {seconds:g} s"
        with (
            warn_if_slow(what, lambda: f"{self._missing_at(call)}, up to {seconds:g} s"),
            contextlib.suppress(queue.Empty),
        ):
            while asking.is_alive() and (left := patience.deadline + _LATE_SECONDS - time.monotonic()) > 0:
                asking.join(left if is_needless is None else min(left, _RECHECK_SECONDS))
                if is_needless is not None and asking.is_alive() and is_needless():
                    patience.deadline, is_needless = time.monotonic(), None
            answer = answers.get_nowait()
            if answer == b"all":
                return
            trouble = f"the rank that coordinates the job cannot be reached: {answer!s}"
            if answer == b"late":
                trouble = f"{_named(lambda: self._missing_at(call))} did not make this call within {seconds:g} s"
        raise TimeoutError(
            f"{what} needs all {len(self._names)} ranks, but {trouble}. Check that every rank makes this call. If a "
            "host is lost, start the training again without it (torchrun does so with --max-restarts)"
        )

    def _decided(self, call: str, patience: Patience) -> bytes:
        """Returns b"all" if all ranks arrived in time, and b"late" otherwise.

        The rank that stops waiting first sets the result for all, so they agree even if one arrives at the deadline.
        """
        key, began = f"calls/{self._mark}/{call}", time.monotonic()
        self._come_to(call)
        count = self._store.add(key, 1)
        while count < len(self._names) and not patience.is_over():
            # Back off, because many ranks may be polling.
            time.sleep(min((time.monotonic() - began) / 8, _PAUSE_SECONDS_MAX))
            count = self._store.add(key, 0)
        return rendezvous.set_default(self._store, f"{key}/decided", "all" if count == len(self._names) else "late")

    def _next(self, what: str) -> str:
        self._counts[what] = number = self._counts.get(what, 0) + 1
        return f"{what}/{number}"

    def _come_to(self, call: str) -> None:
        if self._store is None:
            return
        self._store.set(f"latest/{self._mark}/{self._number}", call)

    def _missing_at(self, call: str) -> str:
        """Returns the names of the ranks that have not reached `call`, as text for a message."""
        keys = [] if self._store is None else [f"latest/{self._mark}/{rank}" for rank in range(len(self._names))]
        # Use set_default(), because get() would block on a key that no rank has written.
        latest = [rendezvous.set_default(self._store, key, "-") for key in keys]
        names = [name for name, found in zip(self._names, latest) if found.decode() != call] or ["other ranks"]
        return ", ".join(names[:_NAMED_MAX]) + (
            f" and {len(names) - _NAMED_MAX} others" if len(names) > _NAMED_MAX else ""
        )
