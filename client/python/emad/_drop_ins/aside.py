"""Aside: an average that gives way to another one stays on disk, and comes back when its training does."""

from __future__ import annotations

import contextlib
import shlex
import time
from typing import Any

from .._errors import Error, ProfileError

_LOOK_SECONDS = 0.01  # between two looks whether the daemon has seen the trainers end


def command(average: Any) -> str:
    """What users type to have the average back that was set aside."""
    return f"`emactl rollback {shlex.quote(average.name)} --aside`"


def farewell(average: Any) -> str:
    """What becomes of the present average when another one takes its place. No rank begins that before all have asked for this one."""
    said = f"is set aside, and {command(average)} brings it back"
    with contextlib.suppress(Error):  # the other ranks wait
        if average._client.history(average.name)["directory"] is None:
            said = "is gone, for the daemon has no directory for checkpoints"
    return str(average._tell_ranks(said)[0])


def exchange(average: Any) -> str:
    """Exchanges the present average for the one that was set aside. A collective. Returns why it could not; "" if it did.

    The daemon exchanges no average that has a trainer. So this closes the trainer, and join() has to follow in either case.
    """
    average._leave_device()
    average._trainer.close()
    failure = ""
    if average._choices.get("rank", 0) == 0:
        try:
            _await_trainers(average)
            average._client.rollback(average.name, aside=True)
        except Error as error:  # the other ranks wait
            failure = str(error)
    return "".join(average._tell_ranks(failure))


def _await_trainers(average: Any) -> None:
    """Waits until the daemon has seen the trainers of all ranks end."""
    due = time.monotonic() + average._client.timeout
    while any(row["present"] for row in average._client.show(average.name)["ranks"]) and time.monotonic() < due:
        time.sleep(_LOOK_SECONDS)


def join(average: Any) -> None:
    """Registers for the average that is in place now. If that has other schedules than the script, it goes on with the script's."""
    average._former, average._former_profiles = {}, None
    try:
        average._register(average._places.tensors(), 0, "must")
    except ProfileError:
        average._register(average._places.tensors(), 0, "adapt")
    average._updates = average._trainer.last_step
    average._mirror.forget()
