"""Everything in this process that may be copying weights in the background.

A model may have several EMAs. Before one of them swaps its values in, the copies of all the others must have ended.
"""

from __future__ import annotations

import weakref
from typing import Protocol


class Copier(Protocol):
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
