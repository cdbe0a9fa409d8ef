"""Everything in this process that may be copying weights in the background.

A model may have several EMAs. Before one of them swaps its values in, the copies of all the others must have ended.
So any thread may call a copier's fence(), also while the copier's own thread begins a copy.
"""

from __future__ import annotations

import weakref
from collections.abc import Collection
from typing import Protocol


class Copier(Protocol):
    @property
    def addresses(self) -> Collection[int]:
        """Of the weights that must not change before fence()."""

    def fence(self) -> None:
        """From now on the weights may change."""


_copiers: weakref.WeakValueDictionary[int, Copier] = weakref.WeakValueDictionary()


def add(copier: Copier) -> None:
    _copiers[id(copier)] = copier


def fence_all() -> None:
    for reference in _copiers.valuerefs():  # a list, which other threads do not change
        copier = reference()
        if copier is not None:
            copier.fence()
