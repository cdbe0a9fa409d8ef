"""Defines NodesView, which presents the shards of one step at several nodes' daemons as a single view."""

from __future__ import annotations

from collections.abc import Collection, Mapping, Sequence
from typing import Any

from .._errors import ClosedError
from .._ranks.node_boxes import MARK, NodeBox, put_together
from .._scores import Version
from .._view import View, versions_of


class NodesView(View):
    """A View of a sharded EMA. A tensor that spans several nodes is assembled into a new copy on each access."""

    def __init__(
        self,
        model: str,
        profile: str | None,
        views: Sequence[View],
        boxes: Mapping[str, list[tuple[int, str, NodeBox]]],
    ):
        """`boxes` lists each tensor's slices as (index in `views`, name in that view, position in the full tensor)."""
        first = views[0]
        self.model, self.profile, self.dtype = model, profile, first.dtype
        self.version, self.step, self.updates, self.decay = first.version, first.step, first.updates, first.decay
        self.published = max(view.published for view in views)
        self.image_bytes = sum(view.image_bytes for view in views)
        self._views = views
        self._boxes = boxes
        self._is_open = True
        self._checked = False

    def check(self) -> None:
        """Raises RevokedError if a daemon has reclaimed the memory. The values that were read are then invalid."""
        for view in self._opened():
            view.check()
        self._checked = True

    def close(self) -> None:
        """Closes the view at every daemon, so that the daemons can reuse its memory."""
        self._is_open = False
        for view in self._views:
            view.close()

    def __exit__(self, kind: object, *_: object) -> None:
        try:
            needs_check = kind is None and self._is_open and not self._checked
            if needs_check:
                self.check()
        finally:
            self.close()

    def __getitem__(self, name: str) -> Any:
        """Returns a tensor as a NumPy array, which is read-only if a single node has the whole tensor."""
        import numpy

        parts = [(box, self._opened()[node][key]) for node, key, box in self._boxes_of(name)]
        if len(parts) == 1:
            return parts[0][1]
        return put_together(numpy.empty(parts[0][0].shape, parts[0][1].dtype), parts)

    def tensor(self, name: str) -> Any:
        """Returns a tensor as a torch.Tensor."""
        import torch

        parts = self._values(name)
        if len(parts) == 1:
            return parts[0][1]
        return put_together(torch.empty(parts[0][0].shape, dtype=parts[0][1].dtype, device="cpu"), parts)

    def _values(self, name: str) -> list[tuple[NodeBox, Any]]:
        return [(box, self._opened()[node].tensor(key)) for node, key, box in self._boxes_of(name)]

    def _versions(self) -> list[Version]:
        return [version._replace(model=self.model) for view in self._views for version in versions_of(view)]

    @property
    def image_metadata(self) -> dict[str, str]:
        """The safetensors metadata of the first node's shard."""
        return self._opened()[0].image_metadata

    def _stored_names(self) -> Collection[str]:
        return self._boxes

    def __contains__(self, name: object) -> bool:
        return self._stored_name(name) in self._boxes

    def __len__(self) -> int:
        return len(self._boxes)

    def __repr__(self) -> str:
        state = f"{len(self)} tensors of {len(self._views)} nodes" if self._is_open else "closed"
        return f"<emad.View {self.model!r} {self.profile or ''} step {self.step}: {state}>"

    def _texts(self) -> dict[str, str]:
        return self.image_metadata

    def _json(self, key: str, absent: Any) -> Any:
        found = super()._json(key, absent)
        return {name: value for name, value in found.items() if name != MARK} if isinstance(found, dict) else found

    def _opened(self) -> Sequence[View]:
        if not self._is_open:
            raise ClosedError(f"the view of '{self.model}' is closed: open a new one with Client.view()")
        return self._views

    def _boxes_of(self, name: str) -> list[tuple[int, str, NodeBox]]:
        try:
            return self._boxes[self._stored_name(name)]
        except KeyError:
            raise KeyError(f"'{self.model}' holds no tensor '{name}'") from None
