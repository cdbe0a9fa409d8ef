"""Compiled: functions that torch.compile and torch.export leave as they are."""

from __future__ import annotations

import functools
import inspect
import sys
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from typing import Any, TypeVar

import torch

T = TypeVar("T")
Function = TypeVar("Function", bound=Callable[..., Any])

_compiler: Any = getattr(torch, "compiler", None)
is_compiling: Callable[[], bool] = getattr(_compiler, "is_compiling", lambda: False)
"""Whether torch.compile or torch.export is tracing a model."""
is_dynamo_compiling: Callable[[], bool] = getattr(_compiler, "is_dynamo_compiling", lambda: False)
"""Whether TorchDynamo is reading the caller's code, and does not run it."""
is_exporting: Callable[[], bool] = getattr(
    _compiler, "is_exporting", lambda: is_compiling() and not is_dynamo_compiling()
)
"""Whether torch.export is tracing a model. Before PyTorch 2.7 a strict export cannot be told from torch.compile."""

if hasattr(_compiler, "is_exporting") and torch.__version__ < (2, 13):
    # These versions replace the call by True under torch.compile too, and the compiled module would keep its first values.
    is_exporting = _compiler.assume_constant_result(lambda: _compiler.is_exporting())

_REASON = "it asks emad's daemon. To have an averaged module as one graph, compile a copy of it: copy.deepcopy(ema.ema)"


def uncompiled(function: Function) -> Function:
    """The same function. Python runs it as it is, also where torch.compile compiles its caller."""

    @functools.wraps(function)
    def call(*arguments: Any, **options: Any) -> Any:
        return (getattr(function, "_emad_uncompiled", None) or _disabled(function))(*arguments, **options)

    _disabled(function)  # now, if possible: then torch.compile(fullgraph=True) names the reason in its error
    return call  # type: ignore[return-value]


def _disabled(function: Any) -> Any:
    known = getattr(function, "_emad_uncompiled", None)
    if known is None:
        if (
            "torch._dynamo" not in sys.modules
        ):  # its import takes a second, for which programs that compile nothing need not wait
            return function
        disable = torch.compiler.disable if hasattr(torch, "compiler") else torch._dynamo.disable
        has_reason = "reason" in inspect.signature(disable).parameters  # since PyTorch 2.7
        known = function._emad_uncompiled = disable(function, **({"reason": _REASON} if has_reason else {}))
    return known


def at_trace_time(function: Callable[[], None]) -> Callable[[], None]:
    """The same function. A strict export runs it once while it traces, and leaves it out of the program."""

    def call() -> None:
        function()

    return _compiler.assume_constant_result(call) if "torch._dynamo" in sys.modules and _compiler is not None else call  # type: ignore[no-any-return]


def untraced(function: Callable[[], T]) -> T:
    """Calls a function with real tensors while torch.export traces with fake ones, which it does in its own thread only."""
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(function).result()


def in_each_step(update: Function) -> Function:
    """Decorates the method by which a training hands over its weights, so that torch.compile leaves it out of its graphs."""
    return uncompiled(update)
