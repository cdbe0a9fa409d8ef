"""An emulated CUDA runtime, on which the unchanged CUDA build of PyTorch runs without a GPU.

PyTorch's own allocators, streams, events and device guards are at work, and values are computed in stream order. It shows nothing of
speed, of what a real driver refuses, or of NCCL, cuDNN and Triton. state.hpp and values.cpp say how it works.

`python -m emulated_cuda` builds it, and prints the library for LD_PRELOAD. A process that has that library then calls load().
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import functools
import hashlib
import importlib.metadata
import os
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

from simulated_device import Counts, switched_on

HERE = Path(__file__).resolve().parent
RUNTIME = "libcuda.so.1"  # the driver's name, under which PyTorch and emad look for its functions
DEVICE_COUNT = 2


class Emulated:
    """What tests set and ask, as of simulated_device.Simulated."""

    def __init__(self, library: ctypes.CDLL):
        self._library = library
        library.emulated_has_context.restype = ctypes.c_bool

    def counts(self) -> Counts:
        found = (ctypes.c_int64 * 4)()
        self._library.emulated_counts(found)
        return Counts(*found)

    @contextlib.contextmanager
    def host_never_waits(self) -> Iterator[None]:
        self.counts()
        yield
        assert self.counts().host_waits == 0

    def downloads_held(self) -> contextlib.AbstractContextManager[None]:
        return switched_on(self._library.emulated_downloads_hold)

    def operators_held(self) -> contextlib.AbstractContextManager[None]:
        return switched_on(self._library.emulated_kernels_hold)

    def page_locks_refused(self) -> contextlib.AbstractContextManager[None]:
        return switched_on(self._library.emulated_page_locks_refuse)

    def page_lock_count(self) -> int:
        """How many ranges cudaHostRegister() has locked."""
        return int(self._library.emulated_page_lock_count())

    def blocked_count(self) -> int:
        """How many threads are waiting for room in a stream's queue."""
        return int(self._library.emulated_blocked_count())

    def contexts(self) -> set[int]:
        """The devices on which this process has a context."""
        return set(filter(self._library.emulated_has_context, range(DEVICE_COUNT)))


def build(target: str) -> Path:
    """Compiles RUNTIME or "values.so", unless the environment has it of these sources. The headers come from NVIDIA's wheels."""
    packages = Path(importlib.metadata.distribution("torch").locate_file(""))
    if target == RUNTIME:
        sources = sorted(set(HERE.glob("*.?pp")) - {HERE / "values.cpp"})
        options = ["-pthread", f"-Wl,-soname,{RUNTIME}"]
    else:
        sources = [HERE / "values.cpp"]
        options = ["-w", f"-I{packages}/torch/include", f"-L{packages}/torch/lib", "-ltorch_cpu", "-lc10", "-lc10_cuda"]
    stamp = hashlib.sha256(
        importlib.metadata.version("torch").encode() + b"".join(map(Path.read_bytes, sources))
    ).hexdigest()[:16]
    path = Path(sys.prefix, "emulated-cuda", stamp, target)
    if not path.exists():
        path.parent.mkdir(parents=True, exist_ok=True)
        made = path.with_name(str(os.getpid()))
        compiler = [
            os.environ.get("CXX") or "g++",
            "-std=c++20",
            "-O0",
            "-shared",
            "-fPIC",
            f"-I{packages}/nvidia/cu13/include",
        ]
        subprocess.run(
            [*compiler, *(source for source in sources if source.suffix == ".cpp"), "-o", made, *options], check=True
        )
        made.replace(path)
    return path


@functools.cache
def load() -> Emulated:
    """Gives kernels their values, once in a process."""
    import torch

    library = ctypes.CDLL(RUNTIME, mode=os.RTLD_NOLOAD | os.RTLD_NOW)
    torch.backends.cudnn.enabled = False
    for enable in "flash", "mem_efficient", "cudnn":  # The CPU has no counterparts of these kernels for attention.
        getattr(torch.backends.cuda, f"enable_{enable}_sdp")(False)
    ctypes.CDLL(str(build("values.so"))).emulated_values_begin()
    atexit.register(library.emulated_drain)
    return Emulated(library)
