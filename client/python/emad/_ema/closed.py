"""Finds the last version of an EMA that has been closed. Other jobs may have resumed or archived its run since."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import Any, NamedTuple

from .._client import Client
from .._connection import link_of
from .._errors import NoModelError, NoVersionError, error_from
from .._group.copies import await_step
from .._warn import DaemonWarning, warn


class Location(NamedTuple):
    """The names under which the daemon serves an EMA."""

    run: str
    """The name to pass to Client.show()."""
    version: str
    """The name to pass to Client.view() and Client.export()."""


class LastVersion(NamedTuple):
    """Identifies the last version of a closed EMA."""

    name: str
    runs: frozenset[str]
    """The ids under which the daemon may store the EMA's run."""
    step: int
    number: int | None
    """The version number. `step` alone is ambiguous, because a job that edits the EMA adds a version at the same step.

    None if the daemon did not confirm the last version on close. `step` is then the last step at which the weights were
    due to be sent. The daemon may lack that step, because other ranks have not sent it yet or because it was refused.
    """

    def locate(self, client: Client, history: Mapping[str, Any]) -> Location:
        """Returns the names under which the daemon serves this version. Raises NoVersionError if it is gone."""
        candidates, shown = [], {}
        if (history.get("run") or {}).get("id") in self.runs:
            shown = self._shown(client)
            is_newest = shown["step"] == self.step or ((shown["step"] or 0) < self.step and self.number is None)
            candidates.append(Location(self.name, self.name if is_newest else f"{self.name}@{self.step}"))
        for row in history.get("archived", ()):
            has_version = row["id"] in self.runs and row["step"] == self.step and row["model"] is not None
            if has_version:
                candidates.append(Location(row["model"], row["model"]))
        for found in candidates:
            with contextlib.suppress(NoModelError, NoVersionError):
                with client.view(found.version, tensors=[], part=True) as view:
                    step, is_same = view.step, self.number in (None, view.version)
                # "provisional" means that another job has loaded a saved EMA under this name and has not trained since.
                # Accept that version too, because it is usually a checkpoint of this same EMA, loaded for evaluation.
                if is_same or shown.get("provisional"):
                    if step < self.step or not is_same:
                        text = (
                            "the values that you read lack the last updates: the daemon has them only up to step "
                            f"{step} of {self.step}"
                            if is_same
                            else "another job has since loaded other values under the same name, so you now read that "
                            "job's EMA"
                        )
                        warn(f"'{self.name}': this EMA is closed, and {text}", DaemonWarning)
                    return found
        text = (
            f"this EMA is closed, and cannot be read, because the daemon no longer has step {self.step} of "
            f"'{self.name}'"
        )
        raise error_from(
            NoVersionError.code,
            NoVersionError.name,
            f"{text}. The run was removed or changed after close(); Client.history() lists what is still stored",
        )

    def _shown(self, client: Client) -> dict[str, Any]:
        shown = link_of(client).show(self.name)
        is_due = self.number is None and (shown["step"] or 0) < self.step
        may_still_arrive = is_due and (shown["ranks_attached"] or shown["lag"])
        if not may_still_arrive:
            return shown
        await_step(client, self.name, self.step, None, lambda: False)
        return link_of(client).show(self.name)
