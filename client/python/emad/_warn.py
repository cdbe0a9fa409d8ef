"""Defines emad's warning classes, and issues warnings that point to the user's own code."""

from __future__ import annotations

import sys
import warnings
import weakref


class EmadWarning(RuntimeWarning):
    """Base class of all warnings of emad.

    Filter by class, as in ``warnings.simplefilter("error", emad.ResumeWarning)``.
    """


class ResumeWarning(EmadWarning):
    """A resume is not exact, or emad had to guess which run the weights belong to.

    A job that loads no EMA state and passes no ``resume=`` may resume by name, at its first update or read. The guide
    to resuming has the rules, and these are the rare cases:

    - With weights that resemble an imported run, the EMA resumes.
    - If the model has different layers, a new EMA starts, or emad raises an error if the optimizer was loaded.
    - A job that does not train reads the stored EMA if it has the run's latest weights. Otherwise it reads its own
      weights, with this warning, and its scores are not stored.

    If a sharded job has loaded weights from which a new EMA starts, its ``save()`` needs all ranks until the first
    update. If the sharding has changed, a lone rank waits for ``timeout``, and takes the stored run with this warning.

    If the name already has a run, emad keeps a copy of the model's initial weights in host memory (one per node under
    DDP) until the job updates the EMA, loads a state, or reads the stored version that matches its weights. You may
    step the optimizer before a load, as ``get_state_dict()`` does, as long as you do not update the EMA. A job that
    dies during a load leaves the run as it is on disk; steps and scores that a failing disk has not stored may be lost.
    """


class DaemonWarning(EmadWarning):
    """The daemon is unreachable, has refused an update, or is short of memory or disk. Training continues."""


class PerformanceWarning(EmadWarning):
    """emad is slowing training down. This is issued only after training has lost at least 30 s in total."""


class UsageWarning(EmadWarning):
    """An argument or a call has no effect, or probably not the intended one."""


class ModelWarning(EmadWarning):
    """The model has changed, or has something that emad cannot average or save."""


class MetricWarning(EmadWarning):
    """A metric could not be read or stored."""


def warn(text: str, category: type[EmadWarning] = EmadWarning) -> None:
    """Issues a warning that is attributed to the innermost stack frame outside emad and PyTorch."""
    frame, level = sys._getframe(1), 2
    while frame.f_back is not None and frame.f_globals.get("__name__", "").partition(".")[0] in (
        __package__,
        "contextlib",
        "torch",
        "weakref",
    ):
        frame, level = frame.f_back, level + 1
    warnings.warn(f"emad: {text}", category, stacklevel=level)


class Once:
    """A flag for reporting something only once."""

    def __init__(self) -> None:
        self.is_reported = False

    def take(self) -> bool:
        """Returns True on the first call, and False from then on. The caller reports if it gets True."""
        is_first, self.is_reported = not self.is_reported, True
        return is_first

    def warn(self, text: str, category: type[EmadWarning]) -> None:
        if self.take():
            warn(text, category)


class Deferred:
    """Holds back a warning that may prove unnecessary.

    Unless it is canceled, it is issued by emit(), on garbage collection or at exit, whichever comes first.
    """

    def __init__(self) -> None:
        self._finalizer: weakref.finalize[..., Deferred] | None = None

    def __bool__(self) -> bool:
        return self._finalizer is not None

    def defer(self, text: str, category: type[EmadWarning]) -> None:
        self._finalizer = self._finalizer or weakref.finalize(self, warn, text, category)

    def cancel(self) -> None:
        if self._finalizer is not None and self._finalizer.detach():
            self._finalizer = None

    def emit(self) -> None:
        if self._finalizer is not None:
            self._finalizer()
