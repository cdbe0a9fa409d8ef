"""Finds the schedule of Ultralytics' ModelEMA by its decays, because that has changed between patch releases."""

from __future__ import annotations

import ctypes
import importlib.util
import math
import sys
from collections.abc import Callable

import torch

from .. import _library
from .._errors import ScheduleError, error_from

UTILS = "ultralytics.utils.torch_utils"
_LATE = 10**15
_COMPARED = (*range(1, 100), *(round(1.3**power) for power in range(18, 80)))


def decay_at(schedule: str, update: int) -> float:
    decay, profile = ctypes.c_double(), _library.text(f"ema={schedule}", "schedule")
    _library.check(_library.load().emad_profile_decay(profile, update, ctypes.byref(decay)))
    return decay.value


def schedule_of(decay: Callable[[int], float]) -> str:
    """Returns the schedule whose decays are those of a function of the update count.

    Raises:
        ScheduleError: There is none.
    """
    first, last = float(decay(1)), float(decay(_LATE))
    schedules = [f"ultralytics:decay={last!r}"]
    if 0 < first < last:
        schedules.append(f"yolo:decay={last!r},tau={-1 / math.log1p(-first / last):.9g}")
    for schedule in schedules:
        if all(math.isclose(decay_at(schedule, update), decay(update), rel_tol=1e-12) for update in _COMPARED):
            return schedule
    raise error_from(
        ScheduleError.code,
        ScheduleError.name,
        f"emad has no schedule with the decays of Ultralytics' ModelEMA, such as {decay(100):.6g} at update 100: "
        "upgrade emad, or accept another EMA by passing schedule=, such as schedule='ultralytics'",
    )


def installed_schedule(decay: float | None) -> str:
    """Returns the schedule of the installed Ultralytics, with its default decay if `decay` is None."""
    library = sys.modules[UTILS]
    # A script may have put emad's class into that module. The original is then only in its source.
    if library.ModelEMA.__module__ != UTILS:
        spec = library.__spec__
        assert spec is not None and spec.loader is not None
        spec.loader.exec_module(library := importlib.util.module_from_spec(spec))
    return schedule_of(library.ModelEMA(torch.nn.Identity(), *(() if decay is None else (decay,))).decay)
