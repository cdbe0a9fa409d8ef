"""Keeps emad out of captures of CUDA graphs, and their replays from overwriting weights that are being copied.

A replay calls no optimizer hook. So an EMA whose hook has seen a step being captured no longer copies in the
background. A graph that is older than the EMA may contain a step too, so its replays wait for the copies.
"""

from __future__ import annotations

import contextlib
import functools
import weakref
from collections.abc import Iterator

import torch

from .._push import fences
from .accelerator import beside_recordings, copy_stream, using

_watched: weakref.WeakSet[torch.cuda.CUDAGraph] = weakref.WeakSet()  # The hooks of all EMAs have seen these captured.


def is_capturing() -> bool:
    """Returns whether the current CUDA stream is capturing a graph. It does not initialize CUDA."""
    return bool(torch.cuda.is_initialized() and torch.cuda.is_current_stream_capturing())


def refuse_capture(action: str) -> None:
    """Raises RuntimeError during a capture, which a copy between the CPU and the GPU would invalidate."""
    if is_capturing():
        raise RuntimeError(
            f"cannot {action} while a CUDA graph is being captured, because the EMA is in CPU memory: do that before "
            "the capture begins or after it ends"
        )


@contextlib.contextmanager
def outside_capture() -> Iterator[None]:
    """During a capture, runs the with block on another stream. Its work is not recorded, and is done when it ends."""
    if not is_capturing():
        yield
        return
    device = torch.device("cuda", torch.cuda.current_device())
    with beside_recordings(device), using(stream := copy_stream(device)):
        yield
        stream.synchronize()


def watch_graphs() -> None:
    """Call it before an EMA begins to copy in the background, and after it has attached its optimizer hooks."""
    _watched.clear()
    _register_hooks()


@functools.cache
def _register_hooks() -> None:
    graphs = torch.cuda.graphs
    if hasattr(graphs, "register_graph_replay_start_hook"):  # Older releases of PyTorch do not report replays.
        graphs.register_graph_capture_end_hook(_watched.add)
        graphs.register_graph_replay_start_hook(_on_replay)


def _on_replay(graph: torch.cuda.CUDAGraph) -> None:
    if graph not in _watched:
        fences.fence_all()
