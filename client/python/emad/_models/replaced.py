"""Warns if a script loads or initializes its weights after creating the EMA, and the EMA would retain the old ones."""

from __future__ import annotations

import ctypes
from collections.abc import Callable, Iterable

import torch

from .. import _library
from .._warn import UsageWarning, warn
from .samples import Samples

# Warn if the initial weights still make up more than this share of the EMA after this many updates.
_LONG_UPDATES, _LONG_SHARE = 100, 0.05

Marks = list[tuple[int, int]]


class Watch:
    """Detects changes to parameters since reset(), without keeping a full copy of them."""

    def __init__(self, parameters: Callable[[], list[torch.Tensor]]) -> None:
        self._parameters, self._samples = parameters, Samples()
        self._marks: Marks = []

    def reset(self, values: bool = True) -> None:
        """Records a new baseline. With `values=False`, only the addresses and version counters are recorded."""
        self._marks = _marks_of(parameters := self._parameters())
        if values:
            self._samples.take(parameters)

    def marks(self) -> Marks:
        """Returns each parameter's address and version counter, which reveal writes such as a checkpoint load."""
        return _marks_of(self._parameters())

    def digest(self) -> int:
        """Returns a checksum of a few values of each parameter. For GPU parameters that needs a synchronization."""
        samples = Samples()
        samples.take(self._parameters())
        return samples.digest()

    def written(self, may_wait: bool) -> tuple[bool, float]:
        """Returns (whether any parameter was written since reset(), the fraction of the model that has changed).

        The fraction is by element count, and a parameter with any changed value counts in full.

        Version counters miss writes through `.data`, so a sample of the values is compared too. For GPU parameters that
        needs a synchronization, so it is done only if `may_wait` is set or marks() has already shown a write.
        """
        is_marked = _marks_of(parameters := self._parameters()) != self._marks
        should_sample = is_marked or may_wait or all(one.is_cpu for one in parameters)
        if not should_sample:
            return False, 0.0
        count = sum(parameters[index].numel() for index in self._samples.written(parameters))
        return count > 0 or is_marked, count / max(1, sum(one.numel() for one in parameters))


def _marks_of(parameters: list[torch.Tensor]) -> Marks:
    return [(one.data_ptr(), 0 if one.is_inference() else one._version) for one in parameters]


def warn_if_kept(name: str, specifications: Iterable[str], updates: int) -> None:
    """Warns if a schedule decays so slowly that the EMA will retain its initial weights for a long time.

    Call this if the script has replaced the model's weights after creating the EMA, which therefore starts from
    outdated ones. `updates` is the update count at which the EMA starts.
    """
    if any(_share_of_start(one.partition(";")[0], updates) > _LONG_SHARE for one in specifications):
        text = (
            "Most weights were replaced after the EMA was created. The EMA starts from the old weights, and will "
            "take many updates to forget them"
        )
        warn(f"'{name}': {text}. Create the EMA after loading or initializing the weights", UsageWarning)


def _share_of_start(schedule: str, updates: int) -> float:
    share, decay, profile = 1.0, ctypes.c_double(), _library.text(f"ema={schedule}", "schedule")
    for update in range(updates + 1, updates + 1 + _LONG_UPDATES):
        _library.check(_library.load().emad_profile_decay(profile, update, ctypes.byref(decay)))
        share *= decay.value
    return share
