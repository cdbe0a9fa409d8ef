"""A simulated accelerator for PyTorch, on the CPU: device.cpp says what it is.

load() builds it from its source with the headers of the installed torch, and makes it torch's accelerator
under the name "simulated", with two devices. Where that cannot be done it raises Unavailable with the reason.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import functools
import hashlib
import os
import shutil
import subprocess
import sys
import types
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any, NamedTuple
from unittest.mock import NonCallableMock

HERE = Path(__file__).resolve().parent
# In an environment it stays with the torch that it was built for.
_IS_OWN_ENVIRONMENT = sys.prefix != sys.base_prefix and os.access(sys.prefix, os.W_OK)
BUILD = (Path(sys.prefix) if _IS_OWN_ENVIRONMENT else HERE.parents[2] / "build") / "simulated-device"
_COLLECTIVES = (
    "allreduce_", "allgather_", "_allgather_base_", "allgather_into_tensor_coalesced_", "_reduce_scatter_base_",
    "reduce_scatter_tensor_coalesced_", "broadcast_", "scatter_", "gather_", "barrier",
)  # fmt: skip


class Unavailable(Exception):
    """The device cannot be built here."""


class Counts(NamedTuple):
    """What has happened since the last call."""

    host_waits: int
    """Times the main thread waited for the device."""
    jobs: int
    free_copies: int
    """Copies to the host that ran beside it."""
    blocking_copies: int


@contextlib.contextmanager
def switched_on(switch: Callable[[bool], None]) -> Iterator[None]:
    switch(True)
    try:
        yield
    finally:
        switch(False)


class Simulated:
    """What tests set and ask."""

    def __init__(self, library: ctypes.CDLL):
        self.library = library
        self.library.simulated_page_lock.argtypes = [ctypes.c_size_t, ctypes.c_size_t]
        self.library.simulated_page_unlock.argtypes = [ctypes.c_size_t]
        self.library.simulated_page_lock_count.restype = ctypes.c_size_t
        self.library.simulated_free_bytes.argtypes = [ctypes.c_size_t]
        self.library.simulated_download_runs.restype = ctypes.c_bool
        self.library.simulated_item_waited_bytes.restype = ctypes.c_size_t

    def counts(self) -> Counts:
        found = (ctypes.c_int64 * 4)()
        self.library.simulated_counts(found)
        return Counts(*found)

    @contextlib.contextmanager
    def host_never_waits(self) -> Iterator[None]:
        self.counts()
        yield
        assert self.counts().host_waits == 0

    def page_lock_count(self) -> int:
        return int(self.library.simulated_page_lock_count())

    def downloads_held(self) -> contextlib.AbstractContextManager[None]:
        """No copy to the host gets on inside the with block."""
        return switched_on(self.library.simulated_downloads_hold)

    def operators_held(self) -> contextlib.AbstractContextManager[None]:
        """No operator, and no copy to the device, gets on inside the with block."""
        return switched_on(self.library.simulated_operators_hold)

    def page_locks_refused(self) -> contextlib.AbstractContextManager[None]:
        return switched_on(self.library.simulated_page_locks_refuse)

    def downloads_slow(self) -> contextlib.AbstractContextManager[None]:
        """Inside the with block a copy from device 0 keeps the copy engine until another stream waits for it."""
        return switched_on(self.library.simulated_downloads_slow)

    def download_runs(self) -> bool:
        return bool(self.library.simulated_download_runs())

    def item_waited_bytes(self) -> int:
        """How many bytes the copy engine copied for other streams while the latest item() waited for it."""
        return int(self.library.simulated_item_waited_bytes())

    def touched_devices(self) -> set[int]:
        """The devices on which CUDA would have made a context, since the last call."""
        bits = self.library.simulated_touched_devices()
        return {index for index in range(2) if bits >> index & 1}

    @contextlib.contextmanager
    def free_memory(self, byte_count: int) -> Iterator[None]:
        """The device says that it has so much memory left."""
        self.library.simulated_free_bytes(byte_count)
        try:
            yield
        finally:
            self.library.simulated_free_bytes(2 << 30)


def _build(torch_folder: Path, version: str) -> Path:
    sources = sorted(HERE.glob("*.?pp"))
    stamp = hashlib.sha256(version.encode() + b"".join(source.read_bytes() for source in sources)).hexdigest()[:16]
    target = BUILD / f"{stamp}.so"
    if target.exists():
        return target
    compiler = os.environ.get("CXX") or "g++"
    if not (torch_folder / "include" / "torch" / "library.h").exists():
        raise Unavailable(f"torch {version} came without its headers")
    if shutil.which(compiler) is None:
        raise Unavailable(f"there is no C++ compiler ({compiler})")
    BUILD.mkdir(parents=True, exist_ok=True)
    made = BUILD / f"{stamp}.{os.getpid()}"
    include = torch_folder / "include"
    command = [
        compiler, "-std=c++20", "-O0", "-w", "-shared", "-fPIC",
        f"-I{include}", f"-I{include}/torch/csrc/api/include", str(HERE / "device.cpp"), "-o", str(made),
        f"-L{torch_folder}/lib", "-ltorch", "-ltorch_cpu", "-lc10", f"-Wl,-rpath,{torch_folder}/lib",
    ]  # fmt: skip
    done = subprocess.run(command, check=False, capture_output=True, text=True)
    if done.returncode:
        errors = [line for line in done.stderr.splitlines() if "error" in line]
        raise Unavailable(f"it does not build with torch {version}: {(errors or ['no reason given'])[0]}")
    made.replace(target)  # another test run may have built the same file meanwhile
    return target


def _runtime(library: ctypes.CDLL) -> NonCallableMock:
    """What torch.cuda.cudart() offers of CUDA's runtime, as far as emad uses it. Asking for any other function fails."""
    functions = {
        "cudaHostRegister": lambda address, size, _flags: library.simulated_page_lock(address, size),
        "cudaHostUnregister": library.simulated_page_unlock,
    }
    return NonCallableMock(spec_set=list(functions), **functions)


def _module(torch_module: types.ModuleType, library: ctypes.CDLL) -> types.ModuleType:
    """The device's module, as torch.cuda is CUDA's."""
    module = types.ModuleType("torch.simulated")
    members = {
        "is_available": lambda: True,
        "is_initialized": lambda: True,
        "device_count": lambda: 2,
        "current_device": torch_module._C._accelerator_getDeviceIndex,
        "current_stream": lambda: torch_module.accelerator.current_stream(),
        "device": lambda device: torch_module.accelerator.device_index(torch_module.device(device).index),
        "set_device": torch_module.accelerator.set_device_index,
        "synchronize": torch_module.accelerator.synchronize,
        "stream": lambda stream: stream or contextlib.nullcontext(),
        "Stream": lambda **_: (
            torch_module.accelerator.current_stream()
        ),  # FSDP's work all goes to the training's stream
        "Event": lambda: torch_module.Event("simulated"),
        "_is_in_bad_fork": lambda: False,
        "manual_seed_all": lambda seed: None,
        "get_amp_supported_dtype": lambda: [torch_module.float16, torch_module.bfloat16],
        "cudart": functools.partial(_runtime, library),
    }
    for name, member in members.items():
        setattr(module, name, member)
    return module


def _collective(operator: Any, *arguments: Any) -> Any:
    """Runs a collective of torch.distributed on copies of its tensors on the CPU, and waits for it."""
    import torch
    from torch.utils._pytree import tree_map_only

    originals = {}

    def to_cpu(tensor: torch.Tensor) -> torch.Tensor:
        copy = tensor.detach().cpu()
        originals[copy] = tensor
        return copy

    result = operator(*tree_map_only(torch.Tensor, to_cpu, arguments))
    torch.distributed.Work.unbox(result[-1] if isinstance(result, tuple) else result).wait()
    for copy, tensor in originals.items():
        tensor.data.copy_(copy)
    return tree_map_only(torch.Tensor, originals.get, result)


@functools.cache
def allow_collectives() -> Any:
    """Lets a process group with the backend "cpu:gloo,simulated:gloo" take tensors of the device."""
    import torch

    library = torch.library.Library("c10d", "IMPL")  # cached, because its kernels go with it
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # that PyTorch's own kernels are overridden
        for name in _COLLECTIVES:
            library.impl(name, functools.partial(_collective, getattr(torch.ops.c10d, name).default), "PrivateUse1")
    return library


@functools.cache
def load() -> Simulated:
    """Makes the device torch's accelerator, once in a process."""
    import torch
    from emad._device import accelerator

    path = _build(Path(torch.__file__).parent, torch.__version__)
    torch.ops.load_library(str(path))
    library = ctypes.CDLL(str(path))
    simulated = Simulated(library)
    torch.utils.rename_privateuse1_backend("simulated")
    torch._register_device_module("simulated", _module(torch, library))
    accelerator._driver_exchange = lambda _device: (
        library.simulated_captures_spare
    )  # in the place of a driver's function
    torch.utils.generate_methods_for_privateuse1_backend(for_storage=False)
    torch.empty(1, pin_memory=True)  # starts the device: before that is_pinned() is False for everything
    atexit.register(_end, torch, library)
    return simulated


def _end(torch_module: types.ModuleType, library: ctypes.CDLL) -> None:
    # Jobs hold Python's buffers, which cannot be freed once the interpreter is gone: let all jobs end before.
    library.simulated_downloads_hold(False)
    library.simulated_downloads_slow(False)
    library.simulated_operators_hold(False)
    for index in range(2):
        torch_module.accelerator.synchronize(index)
