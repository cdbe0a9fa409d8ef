"""A registry of all objects in this process that may be copying weights in the background.

A model may have several EMAs. Before one of them is swapped into the model, all others must have finished reading the
weights. So any thread may call a copier's fence(), even while the copier's own thread starts a copy.
"""

from __future__ import annotations

import weakref
from collections.abc import Collection
from typing import Protocol


class Copier(Protocol):
    @property
    def addresses(self) -> Collection[int]:
        """The addresses of the weights that must not change before fence() is called."""

    def fence(self) -> None:
        """Waits until the copy has ended, so that the weights may be changed."""


_copiers: weakref.WeakValueDictionary[int, Copier] = weakref.WeakValueDictionary()


def add(copier: Copier) -> None:
    _copiers[id(copier)] = copier


def fence_all() -> None:
    # valuerefs() returns a new list, so other threads cannot change it during the iteration.
    for reference in _copiers.valuerefs():
        copier = reference()
        if copier is not None:
            copier.fence()
