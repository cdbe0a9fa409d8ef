"""Keeps Ctrl-C from leaving a multi-step change half done."""

from __future__ import annotations

import contextlib
from collections.abc import Callable
from typing import TypeVar

import torch

T = TypeVar("T")


def finish(work: Callable[[], T]) -> T:
    """Runs `work`. If Ctrl-C interrupts it, runs it again before re-raising, so `work` must be safe to repeat.

    A second Ctrl-C is raised at once, so that the user is not stuck waiting for an unresponsive daemon.
    """
    has_grad = torch.is_grad_enabled()
    try:
        return work()
    except (KeyboardInterrupt, SystemExit) as interrupt:
        torch.set_grad_enabled(has_grad)  # The interrupt may have prevented a torch.no_grad() block from exiting.
        if not isinstance(interrupt.__context__, (KeyboardInterrupt, SystemExit)):
            with contextlib.suppress(Exception):  # A new error must not hide the interrupt.
                work()
        raise
