"""Opens the same version of an EMA on all ranks while training continues. Rank 0 chooses the step."""

from __future__ import annotations

import time
from collections.abc import Callable
from typing import Any, NamedTuple

from .._errors import Error, NoVersionError, RevokedError
from .._errors import TimeoutError as EmadTimeoutError
from .._ranks.meeting import warn_if_slow
from .._view import View

_ADVANCE_SECONDS = 1.0  # how long the ranks wait for a step that training has not reached yet


class _Choice(NamedTuple):
    step: int
    seconds: float
    """How long the ranks wait for the chosen step."""
    is_last: bool
    error: str


class _Opened(NamedTuple):
    version: tuple[int, float]
    """The version's number and publication time, or (0, 0) if the rank could not open it."""
    error: str
    is_over: bool
    """Whether the error is fatal, so that trying another step would not help."""


def open_view(
    view_of: Callable[..., View], group: Any, wish: dict[str, Any], timeout: float | None, default: float
) -> View:
    """Opens the same version on all ranks of `group`. This is a collective: all ranks must call it.

    Args:
        view_of: The bound method Client.view.
        wish: The arguments for `view_of`, except for the timeout.
        default: The client's timeout, which applies if `timeout` is None.
    """
    import torch

    def all_gather(mine: Any) -> list[Any]:
        every: list[Any] = [None] * torch.distributed.get_world_size(group)
        with warn_if_slow("the view", lambda: "the other ranks of its process group, which must also call view()"):
            torch.distributed.all_gather_object(every, mine, group=group)
        return every

    chooser = _Chooser(view_of, wish, timeout, default) if torch.distributed.get_rank(group) == 0 else None
    while True:
        choice: _Choice = all_gather(chooser and chooser.choose())[0]
        if choice.error:
            own_failure = chooser and chooser.failure
            raise own_failure or Error(f"rank 0 could not open the EMA: {choice.error}")
        arguments: dict[str, Any] = {**wish, "min_step": None, "step": choice.step, "timeout": choice.seconds}
        view, failure = None, None
        try:
            view = view_of(**arguments)
        except Exception as error:  # noqa: BLE001  # the other ranks are waiting, and must get the error too
            failure = error
        is_over = failure is not None and not isinstance(failure, (NoVersionError, RevokedError, EmadTimeoutError))
        version = (0, 0.0) if view is None else (view.version, view.published)
        every: list[_Opened] = all_gather(_Opened(version, str(failure), is_over))
        if view is not None and all(one.version == version for one in every):
            return view
        if view is not None:
            view.close()
        for rank, one in enumerate(every):
            has_failed_for_good = one.is_over or (choice.is_last and one.version == (0, 0))
            if has_failed_for_good:
                raise failure or Error(f"rank {rank} could not open step {choice.step}: {one.error}")
        if choice.is_last:
            raise RevokedError(f"step {choice.step} of the EMA was replaced while it was being opened: try again")


class _Chooser:
    """Chooses, on rank 0, the step that all ranks try to open next."""

    def __init__(self, view_of: Callable[..., View], wish: dict[str, Any], timeout: float | None, default: float):
        self.failure: Error | None = None
        self._view_of = view_of
        self._wish = wish
        self._seconds = default if timeout is None else timeout
        self._deadline = time.monotonic() + self._seconds
        # Unless the caller gave a timeout, restart the deadline after the first view has been opened. That view can be
        # slow, because the daemon may have to read the EMA from disk.
        self._is_patient = timeout is None
        self._latest: int | None = None

    def choose(self) -> _Choice:
        left = max(0.0, self._deadline - time.monotonic())
        wish = self._wish
        if wish["step"] is not None:
            return _Choice(wish["step"], left, True, "")
        try:
            with self._view_of(
                wish["model"], wish["profile"], wish["min_step"], None if self._is_patient else left, tensors=[]
            ) as newest:
                latest = newest.step
        except Error as error:
            self.failure = error
            return _Choice(0, 0, True, str(error) or type(error).__name__)
        if self._is_patient:
            left, self._deadline, self._is_patient = self._seconds, time.monotonic() + self._seconds, False
        before, self._latest = self._latest, latest
        if before is None or latest <= before:
            return _Choice(latest, left, left == 0, "")
        # Training advanced during the last attempt, so the latest step may be replaced again before all ranks open it.
        # Choose a future step instead, for which all ranks are already waiting when it arrives.
        return _Choice(latest + 2 * (latest - before), min(left, _ADVANCE_SECONDS), left == 0, "")
