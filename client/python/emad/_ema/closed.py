"""Finds the last version of an EMA that has been closed. Other jobs may have resumed or archived its run since."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from typing import Any, NamedTuple

from .._client import Client
from .._errors import NoModelError, NoVersionError, error_from
from .._group.copies import await_step
from .._warn import DaemonWarning, warn


class Location(NamedTuple):
    """The names under which the daemon serves an EMA."""

    run: str
    """For Client.show()."""
    version: str
    """For Client.view() and Client.export()."""


class LastVersion(NamedTuple):
    """What a closed EMA remembers."""

    name: str
    runs: frozenset[str]
    """The ids that its run may have."""
    step: int
    is_exact: bool
    """False: the step is the last one that was due, and other ranks may have yet to push it, or it was refused."""

    def locate(self, client: Client) -> Location:
        """Raises NoVersionError if the daemon no longer has the version."""
        history = self._history(client)
        if (history.get("run") or {}).get("id") in self.runs:
            shown = self._shown(client)
            is_behind = not self.is_exact and (shown["step"] or 0) < self.step
            is_newest = shown["step"] == self.step or is_behind
            found = Location(self.name, self.name if is_newest else f"{self.name}@{self.step}")
            with contextlib.suppress(NoModelError, NoVersionError):
                client.view(found.version, tensors=[], part=True).close()
                if is_behind:
                    text = f"the daemon has this closed EMA only up to step {shown['step'] or 0} of {self.step}"
                    warn(f"'{self.name}': {text}", DaemonWarning)
                return found
        for row in history.get("archived", ()):
            if row["id"] in self.runs and row["step"] == self.step and row["model"] is not None:
                return Location(row["model"], row["model"])
        text = f"this EMA is closed, and the daemon no longer has its version, step {self.step} of '{self.name}'"
        raise error_from(NoVersionError.code, NoVersionError.name, f"{text}: the run was removed or changed since")

    def _history(self, client: Client) -> Mapping[str, Any]:
        with contextlib.suppress(NoModelError):
            return client.history(self.name)
        return {}

    def _shown(self, client: Client) -> Mapping[str, Any]:
        shown = client.show(self.name)
        if self.is_exact or (shown["step"] or 0) >= self.step or not (shown["ranks_attached"] or shown["lag"]):
            return shown
        await_step(client, self.name, self.step, None, lambda: False)
        return client.show(self.name)
