"""Recognition: asks the daemon whether an average has taken the weights with which a training begins."""

from __future__ import annotations

import contextlib
from collections.abc import Mapping
from ctypes import byref
from typing import Any, NamedTuple

import torch

from .. import _abi, _library
from .._abi import CRecognition
from .._device.push import device_of
from .._errors import Error
from .._library import milliseconds

_OTHERS_SECONDS = 600.0  # that other ranks may take to begin

MADE_HERE = -1  # a further result, beside those of emad_recognize: a function of the caller's own makes the average in this process
_FAILED = -2  # the daemon has not answered
WITHOUT_SNAPSHOTS = (_abi.EMAD_RECOGNIZED_NOTHING, MADE_HERE)

# The nodes may differ in what they know of their parts. The result that stands last here counts: a part that is not trained is the same at
# every step, and so fits all of them.
_BY_WEIGHT = (
    MADE_HERE,
    _abi.EMAD_RECOGNIZED_NOTHING,
    _abi.EMAD_RECOGNIZED_NEWEST,
    _abi.EMAD_RECOGNIZED_EARLIER,
    _abi.EMAD_RECOGNIZED_FIRST,
    _abi.EMAD_RECOGNIZED_NO,
    _FAILED,
)


class Known(NamedTuple):
    """What weights are to an average."""

    result: int
    step: int
    """The step of the snapshot that these weights are."""


_UNKNOWN = Known(_abi.EMAD_RECOGNIZED_NO, 0)


def recognize(average: Any, tensors: Mapping[str, torch.Tensor]) -> Known:
    """What these weights are to the average. Of a model with several ranks all have to ask."""
    if not average._pushes_weights:
        return Known(MADE_HERE, 0)
    return _ask(average, tensors, _OTHERS_SECONDS if _has_ranks(average) else average._client.timeout)


def recognize_together(average: Any, step: int) -> Known:
    """What the model's present weights are to the average, for all ranks. A collective: it fails on all of them, or on none.

    step: of which the weights probably are. Several nodes push it with their parts, and earlier daemons know weights only together with it.
    """
    known = _recognize_again(average, average._tensors_at(step))
    if known.result == _abi.EMAD_RECOGNIZED_NO and average._has_other_parts:
        return _recognize_again(average, average._tensors_at(None))
    return known


def _recognize_again(average: Any, tensors: Mapping[str, torch.Tensor]) -> Known:
    # A rank whose weights are still the same, as a frozen stage of a pipeline, would get the former answer at once, and the others would
    # wait for it in vain. So all ranks first name their weights without waiting.
    if _has_ranks(average) and average._pushes_weights:
        with contextlib.suppress(Error):
            _ask(average, tensors, 0)
    average._tell_ranks(None)
    try:
        mine = recognize(average, tensors)
    except Error:
        of_all_ranks(average, Known(_FAILED, 0))  # the others wait
        raise
    known = of_all_ranks(average, mine)
    if known.result == _FAILED:
        raise Error("another rank could not ask the daemon whether the average goes on: its log says why")
    return known


def recognize_aside(average: Any) -> Known:
    """What the weights that were asked about last are to the average that was set aside. A collective."""
    trainer, found = average._trainer, CRecognition(recognized=_UNKNOWN.result)
    with contextlib.suppress(Error), trainer._lock:  # the other ranks wait
        _library.check(trainer._library.emad_recognize_aside(trainer._open_handle(), milliseconds(None), byref(found)))
    return of_all_ranks(average, _UNKNOWN if found.recognized in WITHOUT_SNAPSHOTS else Known(found.recognized, found.step))


def of_all_ranks(average: Any, known: Known) -> Known:
    """What counts of all that the ranks know. When this returns, all have asked the daemon, and the average may begin anew."""
    found: Known = max(average._tell_ranks(known), key=lambda one: (_BY_WEIGHT.index(one.result), -one.step))
    return found


def _has_ranks(average: Any) -> bool:
    """Whether other processes push parts of the model to the same daemon."""
    return bool(average._choices.get("world", 1) > 1)


def _ask(average: Any, tensors: Mapping[str, torch.Tensor], seconds: float) -> Known:
    trainer, found = average._trainer, CRecognition()
    if device_of(tensors.values()) is not None:
        tensors = {name: tensor.detach().cpu() for name, tensor in tensors.items()}
    with trainer._lock:
        handle = trainer._begin(tensors)
        _library.check(trainer._library.emad_recognize(handle, trainer._reading.pointers, milliseconds(seconds), byref(found)))
    return Known(found.recognized, found.step)
