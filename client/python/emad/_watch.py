"""Following the versions of a model: what Client.watch does.

The daemon does the waiting: it answers a request for a step when there is such a version. The request is repeated after each
SLICE_SECONDS. In between follow() looks at the newest step, so that it notices a training that went back or has
ended, and Ctrl-C.
"""

from __future__ import annotations

import contextlib
import logging
import time
from ctypes import byref
from typing import Any, Callable, Dict, Iterator, List, Optional, Sequence, Tuple, Union

from . import _library, _scores
from ._abi import CDue
from ._connection import Connection
from ._errors import AwayError, BusyError, NoModelError, NoProfileError, NoVersionError, RevokedError, ShutdownError
from ._errors import TimeoutError as EmadTimeoutError
from ._scores import RESTART_SECONDS
from ._view import View, versions_of
from ._warn import warn

SLICE_SECONDS = 10.0
RETRY_SECONDS = 0.5

_log = logging.getLogger("emad")
_NO_END = 2**64 - 1


class _End:
    """Makes the last version of a run due, whatever its step is, and then says that the run has ended."""

    def __init__(self) -> None:
        self.taken: Optional[int] = None
        """The step of the version that was yielded last."""
        self._step: Optional[int] = None  # at which the run was last seen without a trainer
        self._is_told = False

    @property
    def is_near(self) -> bool:
        return self._step is not None and not self._is_told

    def see(self, model: str, step: Optional[int], due: CDue) -> None:
        """step: the newest, if no trainer is connected. One may push without a connection, so the step must be seen twice."""
        if step is None or step != self._step:
            self._step, self._is_told = step, False
        elif step != self.taken:
            due.step = step
        elif not self._is_told:
            self._is_told = True
            _log.warning("'%s' has ended at step %d; waiting for it to resume", model, step)


def follow(
    view_of: Callable[..., View],
    daemons: Sequence[Connection],
    model: str,
    profile: Union[str, Sequence[str], None],
    every: int,
    until_step: Optional[int],
    timeout: Optional[float],
    options: Dict[str, Any],
    is_scored: bool = False,
) -> Iterator[View]:
    """view_of: Client.view; options: further arguments of it. daemons: the one, or all that average the model together.

    is_scored: each version is written to disk before it is yielded. Then there may be several profiles: it is yielded in each.
    """
    first, *others = [profile] if profile is None or isinstance(profile, str) else profile
    library = _library.load()
    instance: Optional[List[int]] = _instances(daemons)
    newest, due = 0, CDue()
    try:
        for each in (*others, first):
            with contextlib.suppress(NoVersionError, RevokedError), view_of(model, each, tensors=[]) as view:
                newest = view.step
    except NoModelError:
        if timeout is None:
            raise
        instance = None  # the model's training may begin yet
    library.emad_due_begin(byref(due), every, _NO_END if until_step is None else until_step, newest)

    def open_due(left: float) -> View:
        return view_of(model, first, min_step=due.step, timeout=left, **options)

    is_more, end = True, _End()
    while is_more:
        view, instance = _next(open_due, daemons, model, due, instance, timeout, end)
        if is_scored and not _keep(view):
            continue
        end.taken = view.step
        is_more = library.emad_due_take(byref(due), view.step) != 0
        for other in (*others, None):
            with contextlib.closing(view):
                yield view
                # Its version stays in memory until it is open in the next profile, if the evaluation did not take long.
                following = None if other is None else _in_profile(view_of, view, other, options)
            if following is None:
                break
            view = following


def _in_profile(view_of: Callable[..., View], view: View, profile: str, options: Dict[str, Any]) -> Optional[View]:
    """The version of a view in another profile; it is on disk at least. None: it was given up since."""
    due = time.monotonic() + RESTART_SECONDS
    while True:
        try:
            found = view_of(view.model, profile, step=view.step, **options)
            if _published(found) == _published(view):
                return found
            found.close()
            reason = "training was rolled back, and has repeated this step"
        except (NoVersionError, NoModelError) as error:
            reason = str(error)
        except (AwayError, ShutdownError, BusyError, RevokedError):
            if time.monotonic() >= due:
                raise
            time.sleep(RETRY_SECONDS)
            continue
        warn(f"step {view.step} of '{view.model}' cannot be evaluated as '{profile}': {reason}")
        return None


def _published(view: View) -> List[int]:
    """When a version was published: a step that is averaged again has another time."""
    return [version.named.published_us for version in versions_of(view)]


def _keep(view: View) -> bool:
    """Has the version written to disk. False: a daemon needed its memory before, or is away. A newer version comes."""
    try:
        for version in versions_of(view):
            _scores.keep(version)
    except (NoVersionError, NoModelError, AwayError, ShutdownError):
        view.close()
        return False
    return True


def _next(
    open_due: Callable[[float], View],
    daemons: Sequence[Connection],
    model: str,
    due: CDue,
    instance: Optional[List[int]],
    timeout: Optional[float],
    end: _End,
) -> Tuple[View, Optional[List[int]]]:
    """The next due version, and the instances of the daemons that it is from."""
    deadline = None if timeout is None else time.monotonic() + timeout
    failure: Optional[Exception] = None
    is_first = True
    while True:
        # A loop that starts after its run should not wait long for the last version.
        seconds = min(SLICE_SECONDS, RETRY_SECONDS) if is_first or end.is_near else SLICE_SECONDS
        left, is_first = seconds if deadline is None else min(seconds, max(0.0, deadline - time.monotonic())), False
        try:
            return open_due(left), _instances_if_there(daemons)
        except (AwayError, ShutdownError, NoVersionError, RevokedError, BusyError, EmadTimeoutError) as error:
            failure = error
        except (NoModelError, NoProfileError) as error:
            # A daemon that was started anew gets the model back from its trainer. A training that began anew has replaced the model.
            is_replaced = isinstance(error, NoModelError) and all(_row(daemon, model) for daemon in daemons)
            if instance is not None and _instances_if_there(daemons) == instance and not is_replaced:
                raise
            failure = error
        if deadline is not None and time.monotonic() >= deadline:
            raise failure
        if isinstance(failure, EmadTimeoutError):
            _look(daemons, model, due, end)
        else:
            time.sleep(RETRY_SECONDS)


def _instances(daemons: Sequence[Connection]) -> List[int]:
    return [daemon.ping().instance for daemon in daemons]


def _instances_if_there(daemons: Sequence[Connection]) -> Optional[List[int]]:
    try:
        return _instances(daemons)
    except (AwayError, ShutdownError, EmadTimeoutError):
        return None


def _look(daemons: Sequence[Connection], model: str, due: CDue, end: _End) -> None:
    rows = [_row(daemon, model) for daemon in daemons]
    steps = [row["step"] for row in rows if row is not None and row["step"] is not None]
    if len(steps) == len(rows):
        _library.load().emad_due_see(byref(due), min(steps))
    has_ended = len(steps) == len(rows) and len(set(steps)) == 1 and not any(map(_is_trained, daemons, rows))
    end.see(model, steps[0] if has_ended else None, due)


def _is_trained(daemon: Connection, row: Any) -> bool:
    """Whether a trainer has the model, or is expected back after a restart of the daemon."""
    if row["ranks_attached"] or row.get("state") != "memory":  # show would load a model from disk
        return bool(row["ranks_attached"])
    try:
        return any(rank["attached"] for rank in daemon.show(row["model"])["ranks"])
    except (AwayError, ShutdownError, NoModelError, EmadTimeoutError):
        return True


def _row(daemon: Connection, model: str) -> Optional[Dict[str, Any]]:
    """What the daemon's list says of the model; None if it is not there, or the daemon is away."""
    try:
        rows = daemon.list()["models"]
    except (AwayError, ShutdownError, EmadTimeoutError):
        return None
    return next((row for row in rows if row["model"] == model), None)
