"""Accelerators as PyTorch offers them: streams, events, free memory, and host memory that they may copy to.

torch.accelerator has them for every kind of device; before torch 2.7 only torch.cuda has them all.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import os
from collections.abc import Iterator, Sequence
from typing import Any

import torch

_THREAD_LOCAL = 1  # cudaStreamCaptureModeThreadLocal
_IS_GENERIC = hasattr(torch, "accelerator") and hasattr(torch.Stream, "__enter__")


def has_streams(device: torch.device) -> bool:
    """Whether copies from this device can run beside the host and beside its other work."""
    return device.type not in ("cpu", "meta") and _has_streams(device)


@functools.cache
def _has_streams(device: torch.device) -> bool:
    if not _IS_GENERIC:
        return device.type == "cuda"
    accelerator = torch.accelerator.current_accelerator()
    if accelerator is None or accelerator.type != device.type:
        return False
    try:
        return isinstance(new_stream(device).record_event().query(), bool)
    except (RuntimeError, NotImplementedError):  # not every device's plugin for PyTorch has streams and events
        return False


def current_stream(device: torch.device) -> Any:
    return torch.accelerator.current_stream(device) if _IS_GENERIC else torch.cuda.current_stream(device)


def new_stream(device: torch.device) -> Any:
    """A stream of high priority, so that its few short kernels do not queue behind the training's while the copy engine is idle."""
    return torch.Stream(device=device, priority=-1) if _IS_GENERIC else torch.cuda.Stream(device, priority=-1)


def select(device: torch.device) -> None:
    """From now on this thread uses this device. Otherwise CUDA would take memory of the first device, too."""
    (torch.accelerator.set_device_index if _IS_GENERIC else torch.cuda.set_device)(device.index)


@contextlib.contextmanager
def using(stream: Any) -> Iterator[None]:
    """What is called inside the with block goes to this stream and its device."""
    # PyTorch 2.13 leaves the thread at another device if the stream is in use already. Versions without device_index do not.
    select_device = getattr(torch.accelerator, "device_index", None) if _IS_GENERIC else None
    with (
        contextlib.nullcontext() if select_device is None else select_device(stream.device.index),
        stream if _IS_GENERIC else torch.cuda.stream(stream),
    ):
        yield


def copy_each(targets: Sequence[torch.Tensor], values: Sequence[torch.Tensor]) -> None:
    """Copies many tensors of one device and dtype, all at once where PyTorch can (2.1)."""
    if hasattr(torch, "_foreach_copy_"):
        torch._foreach_copy_(targets, values)
        return
    for target, value in zip(targets, values):
        target.copy_(value)


def is_recording(device: torch.device) -> bool:
    """Whether what this thread asks of the device goes into a graph, to be done later."""
    stream = current_stream(device)
    if hasattr(stream, "is_capturing"):
        return bool(stream.is_capturing())
    if device.type != "cuda":
        return False
    with torch.cuda.device(device):
        return bool(torch.cuda.is_current_stream_capturing())


def spare_recordings(device: torch.device) -> None:
    """From now on this thread may ask CUDA for events and memory while another one records a graph.

    Otherwise that would spoil the graph: most scripts record in the mode that forbids it to all threads.
    """
    exchange = _driver_exchange(device)
    if exchange is not None:
        exchange(ctypes.byref(ctypes.c_int(_THREAD_LOCAL)))


def _driver_exchange(device: torch.device) -> Any:
    """The driver's function that sets a thread's mode of recording. CUDA or ROCm has loaded it, but PyTorch does not offer it."""
    if device.type != "cuda":
        return None
    libraries, name = ["libcuda.so.1"], "cuThreadExchangeStreamCaptureMode"
    if torch.version.hip:
        major = torch.version.hip.partition(".")[0]
        libraries, name = ["libamdhip64.so", f"libamdhip64.so.{major}"], "hipThreadExchangeStreamCaptureMode"
    for library in libraries:
        with contextlib.suppress(OSError, AttributeError):
            return getattr(ctypes.CDLL(library, mode=os.RTLD_NOLOAD | os.RTLD_NOW), name)
    return None


def free_bytes(device: torch.device) -> int | None:
    """How much memory of the device is free; None where the device does not tell."""
    with contextlib.suppress(RuntimeError, AttributeError, NotImplementedError):
        tell = getattr(torch.accelerator, "get_memory_info", None) if _IS_GENERIC else None
        if tell is not None:
            return int(tell(device)[0])
        return int(getattr(torch, device.type).mem_get_info(device)[0])
    return None


def page_lock(device: torch.device, address: int, byte_count: int) -> bool:
    """Locks memory that is there already, so that the device copies to it by itself. Returns whether that was possible.

    page_unlock must come before the memory is unmapped.
    """
    with using(current_stream(device)):  # otherwise CUDA would create a context on the thread's current device
        runtime = _runtime(device)
        if runtime is None:
            return False
        if int(runtime.cudaHostRegister(address, byte_count, 0)) == 0:
            return True
        _forget_error(device)
        return False


def page_unlock(device: torch.device, address: int) -> None:
    with using(current_stream(device)):
        if int(_runtime(device).cudaHostUnregister(address)) != 0:
            _forget_error(device)


def pinned_bytes(device: torch.device, byte_count: int) -> torch.Tensor:
    """Pinned memory from PyTorch's allocator, for copies to and from this device."""
    with using(current_stream(device)), torch.inference_mode(False):
        return torch.empty(byte_count, dtype=torch.uint8, device="cpu", pin_memory=True)


def free_cached_pinned(device: torch.device) -> None:
    """Returns the pinned memory that PyTorch's allocator has cached to the system, where PyTorch has a public way."""
    # PyTorch 2.13 crashes in this call for a backend that has no such cache.
    if device.type == "cuda" and _IS_GENERIC and hasattr(torch.accelerator, "empty_host_cache"):
        with using(current_stream(device)):
            torch.accelerator.empty_host_cache()


def _runtime(device: torch.device) -> Any:
    """CUDA's runtime, or ROCm's under the same names; other devices have no such thing in PyTorch."""
    begin = getattr(getattr(torch, device.type, None), "cudart", None)
    return None if begin is None else begin()


def _forget_error(device: torch.device) -> None:
    """CUDA raises the error of a refused call once more from the thread's next kernel. This runs one that may fail."""
    with contextlib.suppress(RuntimeError):
        torch.ones(1, device=device)
