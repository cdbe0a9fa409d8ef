"""Implements, in the client, requests that older daemons do not support."""

from __future__ import annotations

from collections.abc import Callable

from .. import _library
from .._connection import Connection
from .._errors import NoModelError
from .._view import View, versions_of


def open_kept_step(daemon: Connection, model: str, step: int, open_model: Callable[[str], View]) -> View | None:
    """Opens the version of `step` that an older daemon saved to disk for an evaluation.

    Older daemons serve such a version only as a separate model named MODEL@STEP, which may be left over from an earlier
    run of `model`. Returns None if that model does not exist or is not part of the current run.
    """
    if any("closed" in row for row in daemon.list()["models"]):
        return None  # this is a newer daemon, which has already searched its disk
    try:
        view = open_model(f"{model}@{step}")
    except NoModelError:
        return None
    is_own = False
    try:
        lineage = daemon.show(model).get("lineage")  # the history of the run's resumes; the oldest daemons omit it
        branch = b"%016x" % versions_of(view)[0].named.average_id
        is_own = view.step == step and (
            not lineage or _library.load().emad_lineage_shared(lineage.encode(), branch, step) == step
        )
    finally:
        if not is_own:
            view.close()
    return view if is_own else None
