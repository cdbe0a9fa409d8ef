"""Watches the swaps that a script makes by itself, with store(), copy_to() and restore()."""

from __future__ import annotations

import weakref
from collections.abc import Sequence

import torch

from .._ema.swap_watch import SwapWatch, warn_of_writes
from .._push import fences
from .._ranks.held import is_flat_shard


class ManualSwap:
    """The writes of emad itself, such as another EMA's copy_to(), begin with a fence, which ends the watch."""

    addresses = ()

    def __init__(self) -> None:
        self._watch: SwapWatch | None = None
        self._is_stored = self._is_written = self._is_told = False
        fences.add(self)

    def after_store(self) -> None:
        self._watch, self._is_stored, self._is_written = None, True, False

    def after_copy(self, parameters: Sequence[torch.Tensor]) -> None:
        if self._is_stored and not self._is_told:
            self._watch = SwapWatch([one for one in parameters if not is_flat_shard(one)])  # FSDP writes these

    def after_restore(self, name: str) -> None:
        is_written, self._is_stored, self._is_written = self._is_written, False, False
        if is_written:
            self._is_told = True
            warn_of_writes(name)

    def fence(self) -> None:
        watch, self._watch = self._watch, None
        self._is_written |= watch is not None and watch.is_written()


_swaps: weakref.WeakKeyDictionary[object, ManualSwap] = weakref.WeakKeyDictionary()


def manual_swap_of(ema: object) -> ManualSwap:
    """It is kept outside of the EMA, because an EMAModel can be pickled."""
    return _swaps.get(ema) or _swaps.setdefault(ema, ManualSwap())
