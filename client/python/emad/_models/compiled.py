"""Compiled: functions that torch.compile leaves as they are."""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable
from typing import Any, TypeVar

import torch

Function = TypeVar("Function", bound=Callable[..., Any])

is_compiling: Callable[[], bool] = getattr(getattr(torch, "compiler", None), "is_compiling", lambda: False)
"""Whether torch.compile is reading the caller's code, and does not run it."""


_REASON = "it asks emad's daemon. To have an averaged module as one graph, compile a copy of it: copy.deepcopy(ema.ema)"


def uncompiled(function: Function) -> Function:
    """The same function. Python runs it as it is, also where torch.compile compiles its caller."""

    @functools.wraps(function)
    def call(*arguments: Any, **options: Any) -> Any:
        return _disabled(function)(*arguments, **options)

    _disabled(function)  # now, if possible: then torch.compile(fullgraph=True) names the reason in its error
    return call  # type: ignore[return-value]


def _disabled(function: Any) -> Any:
    known = getattr(function, "_emad_uncompiled", None)
    if known is None:
        if "torch._dynamo" not in sys.modules:  # its import takes a second, for which programs that compile nothing need not wait
            return function
        known = function._emad_uncompiled = _disable(function)
    return known


def _disable(function: Any) -> Any:
    disable = torch.compiler.disable if hasattr(torch, "compiler") else torch._dynamo.disable
    has_reason = "reason" in inspect.signature(disable).parameters  # since PyTorch 2.7
    return disable(function, **({"reason": _REASON} if has_reason else {}))


def in_each_step(update: Function) -> Function:
    """Decorates the method by which a training hands over its weights, so that torch.compile leaves it out of its graphs."""
    return uncompiled(update)
