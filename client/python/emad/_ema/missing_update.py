"""Warns a script that steps its optimizer, and uses an EMA that it has never updated.

An EMA that starts late on purpose has no update for a while either, and checkpoints take its state meanwhile. So
only a use of the values warns at once. Everything else warns at the end, if there has still been no update.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable
from typing import Any

from .._base.closing import is_failing
from .._models.optimizers import call_before_steps_of_any
from .._warn import UsageWarning, warn

_STEPS_MIN = 2  # an update follows its step, so a script may read between the first step and the first update


class MissingUpdate:
    """Warns once. The end is when the EMA is closed or collected, or when the program ends."""

    def __init__(self, ema: object, name: str | None) -> None:
        """name: None if the user has given none. Nobody else then reads the EMA."""
        self._name = name
        self._steps = 0
        self._has_reader = name is not None
        self.hooks: list[Callable[[], None]] = []
        """Each removes a hook that calls on_step. They are called when no warning can follow any more."""
        self._finalizer = weakref.finalize(ema, self._collected)

    def on_step(self, *_: object) -> None:
        """An optimizer changes the weights."""
        self._steps += 1

    def on_load(self) -> None:
        """The EMA has got other values, which the steps so far say nothing about."""
        self._steps = 0

    def on_copy(self) -> None:
        """The script has got hold of the values, perhaps for a checkpoint."""
        self._has_reader = True

    def cancel(self) -> None:
        """The script does update the EMA, or has replaced it."""
        self._finalizer.detach()
        while self.hooks:
            self.hooks.pop()()

    def check(self) -> None:
        """The script uses the values."""
        if self._steps >= _STEPS_MIN and not is_failing() and self._finalizer.detach():
            self._warn()

    def finish(self) -> None:
        """The script closes the EMA."""
        self.check()
        self.cancel()

    def _collected(self) -> None:
        self.cancel()
        if self._steps >= _STEPS_MIN and not is_failing() and self._has_reader:
            self._warn()

    def _warn(self) -> None:
        ema = "the EMA" if self._name is None else f"the EMA '{self._name}'"
        warn(
            f"the optimizer has changed the weights, but {ema} was never updated, so it still has the values that it "
            "began with. After each optimizer.step(), call its update(), update_parameters() or step()",
            UsageWarning,
        )


def watch_steps(ema: object, name: str | None, parameters: Iterable[Any]) -> MissingUpdate:
    """For an EMA that has no engine yet to hear of the optimizer's steps."""
    missing, references = MissingUpdate(ema, name), list(map(weakref.ref, parameters))

    def alive() -> list[Any]:
        return [tensor for reference in references if (tensor := reference()) is not None]

    missing.hooks = call_before_steps_of_any(alive, missing.on_step)
    return missing
