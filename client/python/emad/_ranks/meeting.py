"""Meeting: where the processes of a training wait for each other, and say for whom."""

from __future__ import annotations

import contextlib
import datetime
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

_WORD_SECONDS = 5.0  # that a call waits in silence
_ANSWER_SECONDS = 1.0  # that the store may take to tell who is missing: the network to it may be cut
_LATE_SECONDS = 5.0  # that the store may take to tell that time is up
_PAUSE_SECONDS_MAX = 0.1
_NAMED_MAX = 4

_starts: dict[int, int] = {}  # by the first process of their group, how many averages this one has begun to make

_log = logging.getLogger("emad")


@contextlib.contextmanager
def telling(who: str, whom: Callable[[], str]) -> Iterator[None]:
    """If the with block takes more than a few seconds, a warning says for whom it waits."""
    timer = threading.Timer(_WORD_SECONDS, _tell, [who, whom])
    timer.daemon = True
    timer.start()
    try:
        yield
    finally:
        timer.cancel()


def _tell(who: str, whom: Callable[[], str]) -> None:
    _log.warning("%s waits for %s", who, _named(whom))


def _named(whom: Callable[[], str]) -> str:
    """Who is missing, if the store tells it soon."""
    found = ["other ranks: nothing comes over the network"]

    def ask() -> None:
        with contextlib.suppress(Exception):  # whoever was asked has gone
            found.append(whom())

    asking = threading.Thread(target=ask, daemon=True)
    asking.start()
    asking.join(_ANSWER_SECONDS)
    return found[-1]


class Meeting:
    """Each process writes into the store to which call it has come, so that the others can say who is missing."""

    def __init__(self, mark: str, number: int, names: Sequence[str]):
        """mark: tells this meeting from others, and is the same in all processes. number: this process' own. names: of all processes."""
        self._store = rendezvous.store()
        self._mark, self._number, self._names = mark, number, names
        self._counts: dict[str, int] = {}

    @classmethod
    def at_start(cls, group: Any) -> Meeting:
        """Of processes that know nothing of each other yet, but all make the same averages in the same order."""
        first = 0 if group is None else torch.distributed.get_global_rank(group, 0)
        _starts[first] = count = _starts.get(first, 0) + 1
        names = [f"rank {one}" for one in range(torch.distributed.get_world_size(group))]
        return cls(f"start/{first}/{count}", torch.distributed.get_rank(group), names)

    def leave(self) -> None:
        """This process is no longer there. torchrun keeps the store while it starts the processes again, and these meet under the same mark."""
        self._come_to("")

    @contextlib.contextmanager
    def collective(self) -> Iterator[None]:
        """The with block has a collective of PyTorch, which all processes begin. If PyTorch gives it up, RuntimeError says who was missing."""
        call = self._next("collective")
        try:
            with telling("the average", lambda: self._missing_at(call)):
                self._come_to(call)
                yield
        except RuntimeError as error:
            raise RuntimeError(
                f"the EMA needs all ranks, and PyTorch has given up waiting for {_named(lambda: self._missing_at(call))}. Start the "
                "training again when the hosts reach each other, or on others: the EMA is resumed. torchrun does it by itself with "
                f"--max-restarts. How long PyTorch waits is the timeout of init_process_group. It says: {error}"
            ) from error

    def await_all(self, what: str, step: int, seconds: float, is_renewed: bool = True) -> None:
        """Before collectives that a script may begin on some ranks alone: TimeoutError for all of these, and no hang.

        seconds: how long a rank may be late, unless the script has given PyTorch less time for its collectives.
        is_renewed: that time begins anew as long as a daemon makes progress for any rank.
        """
        if self._store is None:
            return
        call = self._next(f"{what}/{step}")
        answers: queue.SimpleQueue[bytes | RuntimeError] = queue.SimpleQueue()
        limit: datetime.timedelta | None = getattr(
            self._store, "timeout", None
        )  # of init_process_group; an older PyTorch does not tell
        seconds = seconds if limit is None else min(seconds, limit.total_seconds())
        patience = Patience(seconds, is_renewed)

        def ask() -> None:
            try:
                answers.put(self._decided(call, patience))
            except RuntimeError as error:  # the store has gone
                answers.put(error)

        # In a thread: behind a cut network the store does not answer, and has no time limit for that.
        asking = threading.Thread(target=ask, daemon=True)
        asking.start()
        trouble = f"nothing has come from others over the network for {seconds:g} s"
        with telling(what, lambda: f"{self._missing_at(call)}, up to {seconds:g} s"), contextlib.suppress(queue.Empty):
            while asking.is_alive() and (left := patience.deadline + _LATE_SECONDS - time.monotonic()) > 0:
                asking.join(left)
            answer = answers.get_nowait()
            if answer == b"all":
                return
            trouble = f"the first rank cannot be reached: {answer!s}"
            if answer == b"late":
                trouble = f"{_named(lambda: self._missing_at(call))} did not ask for it in {seconds:g} s"
        raise TimeoutError(
            f"{what} needs all {len(self._names)} ranks where several nodes average a model together, and {trouble}. "
            "If a host is lost, start the training again without it: torchrun does so with --max-restarts"
        )

    def _decided(self, call: str, patience: Patience) -> bytes:
        """What the first rank to get here has found out, for the last one may come in this moment: "all" have come, or some are "late"."""
        key, began = f"emad/calls/{self._mark}/{call}", time.monotonic()
        self._come_to(call)
        count = self._store.add(key, 1)
        while count < len(self._names) and not patience.is_over():
            time.sleep(min((time.monotonic() - began) / 8, _PAUSE_SECONDS_MAX))  # many processes may ask
            count = self._store.add(key, 0)
        decided: bytes = self._store.compare_set(f"{key}/decided", "", "all" if count == len(self._names) else "late")
        return decided

    def _next(self, what: str) -> str:
        self._counts[what] = number = self._counts.get(what, 0) + 1
        return f"{what}/{number}"

    def _come_to(self, call: str) -> None:
        if self._store is not None:
            self._store.set(f"emad/latest/{self._mark}/{self._number}", call)

    def _missing_at(self, call: str) -> str:
        """The processes that have not come to a call."""
        keys = [] if self._store is None else [f"emad/latest/{self._mark}/{rank}" for rank in range(len(self._names))]
        latest = [
            self._store.compare_set(key, "", "-") for key in keys
        ]  # get() would wait for a key that nobody has written
        names = [name for name, found in zip(self._names, latest) if found.decode() != call] or ["other ranks"]
        return ", ".join(names[:_NAMED_MAX]) + (
            f" and {len(names) - _NAMED_MAX} others" if len(names) > _NAMED_MAX else ""
        )
