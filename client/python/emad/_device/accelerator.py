"""Accelerators as PyTorch offers them: streams, events, free memory, and host memory that they may copy to.

CUDA is used through torch.cuda, and other devices through torch.accelerator (PyTorch 2.7). Freeing one of torch.accelerator's events
would create a CUDA context on the thread's current device, which need not be the model's.
"""

from __future__ import annotations

import contextlib
import ctypes
import functools
import os
import weakref
from collections.abc import Iterator, Sequence
from typing import Any

import torch

_THREAD_LOCAL = 1  # cudaStreamCaptureModeThreadLocal
_HAS_ACCELERATOR = hasattr(torch, "accelerator") and hasattr(torch.Stream, "__enter__")

_allocated_on: set[torch.device] = set()
_kept_in_child: weakref.WeakSet[Any] = weakref.WeakSet()


def has_streams(device: torch.device) -> bool:
    """Whether copies from this device can run beside the host and beside its other work."""
    return device.type not in ("cpu", "meta") and _has_streams(device)


@functools.cache
def _has_streams(device: torch.device) -> bool:
    if device.type == "cuda" or not _HAS_ACCELERATOR:
        return device.type == "cuda"
    accelerator = torch.accelerator.current_accelerator()
    if accelerator is None or accelerator.type != device.type:
        return False
    try:
        return isinstance(new_stream(device).record_event().query(), bool)
    except (RuntimeError, NotImplementedError):  # not every device's plugin for PyTorch has streams and events
        return False


def current_stream(device: torch.device) -> Any:
    return torch.cuda.current_stream(device) if device.type == "cuda" else torch.accelerator.current_stream(device)


def synchronize() -> None:
    """Waits for all streams of the current device."""
    (torch.accelerator if _HAS_ACCELERATOR else torch.cuda).synchronize()


def new_stream(device: torch.device) -> Any:
    """A stream of high priority, so that its few short kernels do not queue behind the training's while the copy engine is idle."""
    return torch.cuda.Stream(device, priority=-1) if device.type == "cuda" else torch.Stream(device=device, priority=-1)


@functools.cache
def copy_stream(device: torch.device) -> Any:
    """The stream for all copies from this device. PyTorch caches memory for each stream, so every further one would reserve more."""
    return new_stream(device)


def select(device: torch.device) -> None:
    """From now on this thread uses this device. Otherwise CUDA would take memory of the first device, too."""
    (torch.cuda.set_device if device.type == "cuda" else torch.accelerator.set_device_index)(device.index)


@contextlib.contextmanager
def using(stream: Any) -> Iterator[None]:
    """What is called inside the with block goes to this stream and its device."""
    if stream.device.type == "cuda":
        with torch.cuda.device(stream.device), torch.cuda.stream(stream):
            yield
        return
    # PyTorch 2.13 leaves the thread at another device if the stream is in use already. Versions without device_index do not.
    with getattr(torch.accelerator, "device_index", contextlib.nullcontext)(stream.device.index), stream:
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
    if device.type == "cuda":
        with torch.cuda.device(device):
            return bool(torch.cuda.is_current_stream_capturing())
    stream = current_stream(device)
    return hasattr(stream, "is_capturing") and bool(stream.is_capturing())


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
    """How much memory of the device is free, or only cached by PyTorch's allocator; None where the device does not tell."""
    with contextlib.suppress(RuntimeError, AttributeError, NotImplementedError):
        memory = _memory_of(device)
        free = (getattr(memory, "mem_get_info", None) or memory.get_memory_info)(device)[0]
        return int(free + max(0, memory.memory_reserved(device) - memory.memory_allocated(device)))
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


def device_bytes(device: torch.device, byte_count: int) -> torch.Tensor:
    """Memory of the device from PyTorch's allocator."""
    _allocated_on.add(device)
    with torch.inference_mode(False):
        return torch.empty(byte_count, dtype=torch.uint8, device=device)


def pinned_bytes(device: torch.device, byte_count: int) -> torch.Tensor:
    """Pinned memory from PyTorch's allocator, for copies to and from this device."""
    with using(current_stream(device)), torch.inference_mode(False):
        return torch.empty(byte_count, dtype=torch.uint8, device="cpu", pin_memory=True)


def free_cached_pinned(device: torch.device) -> None:
    """Returns the pinned memory that PyTorch's allocator has cached to the system, where PyTorch has a public way."""
    # PyTorch 2.13 crashes in this call for a backend that has no such cache.
    if device.type == "cuda" and _HAS_ACCELERATOR and hasattr(torch.accelerator, "empty_host_cache"):
        with using(current_stream(device)):
            torch.accelerator.empty_host_cache()


def free_cached() -> None:
    """Returns to the system what PyTorch's allocators have cached for the devices on which emad has allocated memory."""
    for device in list(_allocated_on):
        if device.type == "cuda" and not is_recording(device):
            free_cached_pinned(device)
            with torch.cuda.device(device):
                torch.cuda.empty_cache()


def keep_in_child(owner: object) -> None:
    """A forked child never frees this object's events and pinned memory. CUDA refuses every call there, and PyTorch may then abort."""
    _kept_in_child.add(owner)


def _after_fork() -> None:
    _allocated_on.clear()
    for owner in _kept_in_child:
        ctypes.pythonapi.Py_IncRef(ctypes.py_object(owner))  # a list would be cleared when the interpreter ends


os.register_at_fork(after_in_child=_after_fork)


def _memory_of(device: torch.device) -> Any:
    """The module that knows how much memory the device has."""
    own = getattr(torch, device.type, None)
    return own if hasattr(own, "mem_get_info") else torch.accelerator


def _runtime(device: torch.device) -> Any:
    """CUDA's runtime, or ROCm's under the same names; other devices have no such thing in PyTorch."""
    begin = getattr(getattr(torch, device.type, None), "cudart", None)
    return None if begin is None else begin()


def _forget_error(device: torch.device) -> None:
    """CUDA raises the error of a refused call once more from the thread's next kernel. This runs one that may fail."""
    with contextlib.suppress(RuntimeError):
        torch.ones(1, device=device)
