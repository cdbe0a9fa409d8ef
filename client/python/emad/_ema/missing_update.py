"""Warns if a script steps its optimizer but never updates its EMA.

A script may start its EMA late on purpose, and save checkpoints in the meantime. So the warning is immediate only if
the script uses the EMA's values, as in an evaluation. Otherwise it comes when the EMA is closed or the program exits,
if there has still been no update.
"""

from __future__ import annotations

import weakref
from collections.abc import Callable, Iterable
from typing import Any

from .._base.closing import is_failing
from .._models.optimizers import call_before_steps_of_any
from .._warn import UsageWarning, warn

_STEPS_MIN = 2  # After one step, a correct script may simply not have reached its first update() yet.


class MissingUpdate:
    """Warns at most once: when the values are used, the EMA is closed or garbage-collected, or the program exits."""

    def __init__(self, ema: object, name: str | None) -> None:
        """`name` is None for an unnamed EMA, which no other process reads."""
        self._name = name
        self._steps = 0
        self.has_reader = name is not None
        self.hooks: list[Callable[[], None]] = []
        """Functions that remove the optimizer hooks that call on_step(). cancel() runs them."""
        self.watched: Callable[[], list[Any]] = list
        """Returns those of the parameters given to watch_steps() that are still alive."""
        self._finalizer = weakref.finalize(ema, self._collected)

    def on_step(self, *_: object) -> None:
        self._steps += 1

    def on_load(self) -> None:
        """Called when a state is loaded. Earlier optimizer steps then no longer count."""
        self._steps = 0

    def on_copy(self) -> None:
        """Called when the script obtains the EMA's values, for example for a checkpoint.

        From then on, even an unnamed EMA warns at garbage collection or exit if it was never updated.
        """
        self.has_reader = True

    def cancel(self) -> None:
        """Turns the warning off, for example because the script has called update() or replaced this EMA by another."""
        self._finalizer.detach()
        while self.hooks:
            self.hooks.pop()()

    def check(self) -> None:
        """Called when the script uses the EMA's values. Warns if there were optimizer steps but no update."""
        if self._is_update_overdue() and self._finalizer.detach():
            self._warn()

    def finish(self) -> None:
        self.check()
        self.cancel()

    def _is_update_overdue(self) -> bool:
        return self._steps >= _STEPS_MIN and not is_failing()

    def _collected(self) -> None:
        self.cancel()
        if self._is_update_overdue() and self.has_reader:
            self._warn()

    def _warn(self) -> None:
        ema = "the EMA" if self._name is None else f"the EMA '{self._name}'"
        warn(
            f"the optimizer has changed the weights, but {ema} was never updated, so it still has the values that it "
            "began with. After each optimizer.step(), call its update(), update_parameters() or step()",
            UsageWarning,
        )


def watch_steps(ema: object, name: str | None, parameters: Iterable[Any]) -> MissingUpdate:
    """Returns a MissingUpdate that counts the steps of any optimizer that trains `parameters`.

    This is for an EMA that registers with the daemon only at its first update, and so has no Engine to count steps.
    """
    missing, references = MissingUpdate(ema, name), list(map(weakref.ref, parameters))

    def alive() -> list[Any]:
        return [tensor for reference in references if (tensor := reference()) is not None]

    missing.watched, missing.hooks = alive, call_before_steps_of_any(alive, missing.on_step)
    return missing
