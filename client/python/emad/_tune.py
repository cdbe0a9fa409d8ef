"""Client.tune: the library's search for the best EMA length, with a Python function as the evaluation."""

from __future__ import annotations

import contextlib
import functools
import inspect
import logging
import math
import os
import time
import traceback
from collections.abc import Callable, Mapping
from ctypes import byref, c_char_p, c_void_p
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from . import _library, _posthoc, _scores
from ._abi import EMAD_SCORE_BY_NAME, CTrial, CTuneInfo, CTuneOptions
from ._connection import Connection
from ._errors import ArgumentError, ManifestError, NoVersionError
from ._files.torch_files import map_safetensors, written_as_called
from ._warn import MetricWarning, warn

_log = logging.getLogger("emad")
_POLL_SECONDS = 0.2


@dataclass(frozen=True)
class Trial:
    """One EMA length that `Client.tune` has evaluated.

    Attributes:
        std: The length: the standard deviation of the averaged steps, as a fraction of the run.
        decay: The constant decay per step that averages over as many steps, for a run of the same length.
        error: How well the snapshots reconstruct this length. Above 0.05 they are too few.
        value: The metric, or None if the evaluation failed.
    """

    std: float
    decay: float
    error: float
    value: float | None


@dataclass(frozen=True)
class Tuned:
    """The result of `Client.tune`. Printing it shows a table of the trials.

    Attributes:
        best: The trial with the best metric.
        trials: All trials, from the shortest EMA to the longest.
        step: The training step of the evaluated weights.
        lower: Whether lower values counted as better.
        at_edge: Whether the best length is the shortest or the longest that was evaluated.
        few_snapshots: Whether the snapshots are too few to reconstruct lengths near the best well.
    """

    best: Trial
    trials: tuple[Trial, ...]
    step: int
    lower: bool
    at_edge: bool
    few_snapshots: bool

    def __str__(self) -> str:
        lines = [f"{'std':8}{'decay':12}{'error':>7}  value"]
        for trial in self.trials:
            value = "failed" if trial.value is None else f"{trial.value:.6g}{' (best)' if trial == self.best else ''}"
            lines.append(f"{trial.std:<8g}{trial.decay:<12.7g}{trial.error:7.1%}  {value}")
        return "\n".join(lines)


@dataclass(frozen=True)
class Objective:
    """The user's function, and how to call it."""

    evaluate: Callable[[Any], Any]
    score: str | None
    takes_path: bool

    def __call__(self, path: Path) -> float:
        result = self.evaluate(path if self.takes_path else _state_dict(path))
        if isinstance(result, Mapping):
            if self.score not in result:
                raise ArgumentError(f"evaluate() has returned the metrics {list(result)}: choose one with score=")
            result = result[self.score]
        return float(result)

    def identity(self) -> str:
        """Tells this evaluation from others, so that a search never resumes from another function's results."""
        return f"{self.score}\n{_describe(self.evaluate)}"

    def is_lower_better(self, known: Mapping[str, Any]) -> bool:
        """Decides where the caller has not. known: the run's scores."""
        if self.score is not None and self.score in known:
            return bool(known[self.score]["lower"])
        name = self.score or getattr(self.evaluate, "__name__", "")
        if self.score is None and _scores.guess(name) == EMAD_SCORE_BY_NAME:
            warn("assuming that lower values of evaluate() are better, as for a loss; pass lower=True or lower=False", MetricWarning)
            return True
        _scores.announce([name], "lower=True or lower=False")
        return _scores.guess_lower(name)


def find_snapshots(client: Connection, model: str, snapshots: str | os.PathLike[str] | None) -> tuple[Path, Mapping[str, Any]]:
    """The directory of a run's snapshots, and its scores if the daemon had to be asked."""
    shown: dict[str, Any] = client.show(model) if snapshots is None else {"snapshot_dir": snapshots}
    if _posthoc.is_shard(shown):
        raise ManifestError(f"'{model}': {_posthoc.NO_NODES}")
    # Right after a run its last snapshot, the one that users want, is still on its way to the disk.
    step = shown.get("step")
    while shown.get("snapshot_pending") and shown["step"] == step:
        time.sleep(_POLL_SECONDS)
        shown = client.show(model)
    if not shown.get("snapshot_dir"):
        raise NoVersionError(f"the daemon keeps no snapshots of '{model}': train with posthoc=1000, or pass their directory as snapshots=")
    directory = Path(shown["snapshot_dir"])
    return directory / model if (directory / model).is_dir() else directory, shown.get("scores", {})


def search(snapshots: Path, objective: Objective, options: CTuneOptions, output: str | os.PathLike[str] | None) -> Tuned:
    """Runs or resumes a search, and writes the best weights."""
    library, handle, path, trial = _library.load(), c_void_p(), c_char_p(), CTrial()
    if output is not None and not os.access(Path(output).absolute().parent, os.W_OK):
        raise ArgumentError(f"cannot write '{os.fspath(output)}': its directory is missing or read-only")
    interrupts: list[BaseException] = []

    def check(code: int) -> None:
        if interrupts:
            raise interrupts[0]
        _library.check(code)

    options.evaluation = objective.identity().encode(errors="replace").replace(b"\0", b"")
    options.progress = _library.progress_callback(None, interrupts)  # lets Ctrl-C stop a long write
    check(library.emad_tune_open((c_char_p * 1)(os.fsencode(snapshots)), 1, byref(options), byref(handle)))
    is_finished = False
    try:
        if resumed := _info(handle).resumed_count:
            _log.warning("Resuming an interrupted search after %d trials; restart=True discards them", resumed)
        while True:
            check(library.emad_tune_ask(handle, byref(trial), byref(path)))
            if path.value is None:
                break
            check(library.emad_tune_tell(handle, _trial_run(objective, Path(os.fsdecode(path.value)), trial.std, _info(handle))))
        info = _info(handle)
        if not info.best:
            raise NoVersionError(f"all {info.trial_count} evaluations have failed; the warnings above say why")
        if output is not None:
            with written_as_called(output) as file:
                check(library.emad_tune_write(handle, os.fsencode(file)))
        is_finished = True
        return _result(info, bool(options.is_lower_better))
    finally:
        library.emad_tune_close(handle, is_finished)


def _trial_run(objective: Objective, path: Path, std: float, info: CTuneInfo) -> float:
    """The candidate's metric; NaN if the evaluation fails."""
    head = f"trial {info.trial_count + 1}/{info.trial_count_max}, std {std:g}"
    try:
        value = objective(path)
    except ArgumentError:
        raise  # every other trial would fail, too
    except Exception as error:  # noqa: BLE001
        place = traceback.extract_tb(error.__traceback__)[-1]
        warn(f"{head}: skipped after {error!r} at {place.filename}:{place.lineno}", MetricWarning)
        return math.nan
    if math.isfinite(value):
        _log.warning("%s: %s %.6g", head, objective.score or "value", value)
    else:
        warn(f"{head}: skipped, the value is {value}", MetricWarning)
    return value


def _info(handle: c_void_p) -> CTuneInfo:
    info = CTuneInfo()
    _library.load().emad_tune_info(handle, byref(info))
    return info


def _result(info: CTuneInfo, lower: bool) -> Tuned:
    def trial_of(trial: CTrial) -> Trial:
        return Trial(trial.std, trial.decay, trial.error, None if math.isnan(trial.value) else trial.value)

    for text in filter(None, (info.edge_warning, info.snapshot_warning)):
        warn(text.decode(), MetricWarning)
    trials = tuple(map(trial_of, info.trials[: info.trial_count]))
    return Tuned(trial_of(info.best.contents), trials, info.step, lower, bool(info.edge_warning), bool(info.snapshot_warning))


def _state_dict(path: Path) -> dict[str, Any]:
    try:
        return map_safetensors(path)[0]
    except ImportError:
        raise ArgumentError("a state_dict needs PyTorch; with files=True, evaluate() gets the path of a safetensors file") from None


def _describe(value: Any, depth: int = 0) -> str:
    """A function's source and the plain values that it has captured. No addresses, which differ in each process."""
    if isinstance(value, (str, int, float, os.PathLike)):
        return repr(value)
    if not callable(value) or depth > 2:
        return type(value).__qualname__
    if isinstance(value, functools.partial):
        return repr([_describe(part, depth + 1) for part in (value.func, *value.args, *value.keywords.values())])
    function = value if inspect.isroutine(value) else type(value)
    try:
        source = inspect.getsource(function)
    except (OSError, TypeError):
        source = function.__qualname__
    captured = list(getattr(function, "__defaults__", None) or ())
    for cell in getattr(function, "__closure__", None) or ():
        with contextlib.suppress(ValueError):  # the variable is not assigned yet
            captured.append(cell.cell_contents)
    # A captured int is often a counter of calls, which must not keep the search from resuming.
    return source + repr([_describe(part, depth + 1) for part in captured if not isinstance(part, int)])
