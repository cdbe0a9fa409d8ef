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

    If a job loads no EMA state and passes none of ``resume=``, ``rewind=`` and ``updates=``, emad compares its weights
    with the runs stored under its name, at the first update or read. If that is not conclusive, emad acts as follows:

    - If the weights are from an earlier step of a run, the EMA rolls back to the stored version nearest to that step.
      If that version is from a later step than the weights, updates are skipped until training has passed it.
    - If the weights are from a run but the optimizer has not stepped yet (is fresh), the EMA resumes only if they are
      the run's latest weights. Otherwise the job counts as fine-tuning, and a new EMA starts.
    - If the weights only resemble those of the run, as after saving in half precision, the EMA resumes from the last
      stored version at or before the optimizer's step. If there is none, a new EMA starts. If the run skipped steps
      because of ``every=``, the EMA resumes from the nearest version instead. With a fresh optimizer a new EMA starts,
      and reading it before its first update gives the raw weights.
    - With weights that resemble an imported run, the EMA resumes.
    - If the model has different layers, a new EMA starts if the optimizer is fresh. Otherwise emad raises an error.
    - If an optimizer that has stepped is loaded after the constructor, and there is no EMA to resume, the new EMA
      starts from the loaded weights instead of the constructor's.

    Two kinds of job may read the stored run although they later start a new one. To avoid that, pass
    ``resume="never"``:

    - A job without ``optimizer=`` that reads the EMA before its first step gets the stored values and count. The
      warning may come as late as the first update or the exit.
    - A sharded job that loads weights after the constructor, and calls ``save()`` or ``score()`` before it updates or
      loads a state, saves or scores the stored run, because one rank alone cannot tell whose weights those are.

    If the name already has a run, emad keeps a copy of the model's initial weights in host memory (one per node under
    DDP) until the job updates the EMA, loads a state, or reads the stored version that matches its weights. With
    PyTorch 2 you may step the optimizer before a load, as ``get_state_dict()`` does, as long as you do not update the
    EMA. A job that dies during a load leaves the run as it is on disk; steps and scores that a failing disk has not
    stored may be lost. On a full disk, ``resume="never"`` takes the name of a run that is only on disk at the first
    update or load, and not in the constructor.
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
