"""Makes sure that the best score of a view has its version, although training overwrites versions in memory."""

from __future__ import annotations

import contextlib
from collections.abc import Callable, Iterator

from . import _library, _scores
from ._connection import Connection, link_of
from ._errors import Error, NoVersionError
from ._view import View, set_evaluator, versions_of

# The daemon deletes kept versions only when a score arrives, so a client that has stopped scoring would fill the disk.
_UNSCORED_MAX = 4


class Evaluator:
    """A client's views of the newest versions. Whether they get scores shows only at the first one."""

    def __init__(self, client: Connection, view_of: Callable[..., View]) -> None:
        self._client, self._view_of, self._scored_models = client, view_of, link_of(client).scored_models

    def opened(self, view: View) -> View:
        set_evaluator(view, self)
        unscored = self._scored_models.get(view.model)
        if unscored is not None:
            unscored.add(view.step)
            if len(unscored) > _UNSCORED_MAX:
                self._scored_models.pop(view.model, None)
                return view
            # The view is still good for reading, and its score reports a version that is not on disk.
            with contextlib.suppress(Error):
                for version in versions_of(view):
                    _scores.keep(version)
        return view

    @contextlib.contextmanager
    def scoring(self, view: View) -> Iterator[None]:
        if view.model in self._scored_models:
            yield
        else:
            with contextlib.ExitStack() as held:
                try:
                    held.callback(self._view_of(view.model, step=view.step, tensors=[], timeout=0, part=True).close)
                except NoVersionError:
                    _raise_if_overwritten(view)
                except Error:
                    pass  # Giving the score waits for an absent daemon, and reports a run that has gone back.
                yield
        # A script that validates between its own updates overwrites nothing meanwhile.
        if not link_of(self._client).trains(view.model):
            self._scored_models[view.model] = set()


def _raise_if_overwritten(view: View) -> None:
    """A version that a resume has abandoned is no mistake of the evaluator, so its score only causes a warning."""
    for version in versions_of(view):
        try:
            _scores.keep(version)
        except NoVersionError:
            if _is_in_run(version):
                raise


def _is_in_run(version: _scores.Version) -> bool:
    shown, step = link_of(version.client).show(version.model), version.named.step
    lineages = shown["lineage"].encode(), b"%016x" % version.named.average_id
    return bool(step <= (shown["step"] or 0) and _library.load().emad_lineage_shared(*lineages, step) == step)
