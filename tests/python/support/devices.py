"""The accelerator of the device tests, which EMAD_TEST_DEVICE names.

simulated   the default: simulated_device, a backend of our own for any PyTorch
emulated    PyTorch's CUDA backend on emulated_cuda, as in `make check-cuda`
cuda        a real GPU, as in `make check-gpu`
"""

import contextlib
import copy
import functools
import os
import warnings
from unittest import mock

import emad.torch
import emulated_cuda
import pytest
import simulated_device
import torch
from conftest import WAIT_SECONDS
from emad._ranks.shard_values import whole_of

KIND = os.environ.get("EMAD_TEST_DEVICE", "simulated")
DEVICE = "cuda" if KIND == "emulated" else KIND
simulated_only = pytest.mark.skipif(KIND != "simulated", reason="only the simulated device can show this")
emulated_only = pytest.mark.skipif(KIND != "emulated", reason="only the emulated CUDA runtime can show this")
not_real = pytest.mark.skipif(KIND == "cuda", reason="a real GPU cannot be held back or watched")
cuda_only = pytest.mark.skipif(DEVICE != "cuda", reason="this needs PyTorch's own allocators or generators for CUDA")
_clients = {}  # of snapshots_of(), by the names of its averages


class Real:
    """What a real GPU can do of simulated_device.Simulated. It cannot hold work back, so it makes that work late."""

    def __init__(self):
        self._stream = torch.Stream(device=DEVICE)
        self._there = torch.zeros(256 << 20, dtype=torch.uint8, device=DEVICE)
        self._here = torch.empty(self._there.shape, dtype=torch.uint8, pin_memory=True)
        self.pinned_bytes = self._here.nbytes

    @contextlib.contextmanager
    def downloads_held(self):
        with self._stream:
            for _ in range(8):  # 2 GiB, which keep the copy engine for tens of milliseconds
                self._here.copy_(self._there, non_blocking=True)
        yield

    @contextlib.contextmanager
    def operators_held(self):
        for _ in range(32):
            self._there.add_(1)
        yield

    @contextlib.contextmanager
    def host_never_waits(self):
        torch.cuda.set_sync_debug_mode("error")
        try:
            yield
        finally:
            torch.cuda.set_sync_debug_mode("default")


def load():
    """Makes the device usable in this process."""
    return {"simulated": simulated_device.load, "emulated": emulated_cuda.load}.get(KIND, lambda: None)()


def join_ranks(place):
    """Starts the process group of a rank that trains on the CPU or on DEVICE. With CUDA it takes no tensors of the CPU, as NCCL."""
    backend = "gloo"
    if place != "cpu":
        load()
        count = torch.accelerator.device_count()
        torch.accelerator.set_device_index(int(os.environ["RANK"]) % count)
        if KIND == "simulated":
            simulated_device.allow_collectives()
            backend = "cpu:gloo,simulated:gloo"
        elif KIND == "cuda" and count >= int(os.environ["WORLD_SIZE"]):  # NCCL needs a GPU for each rank
            backend = "nccl"
        else:
            _gather_one_by_one()
            backend = "cuda:gloo"
    torch.distributed.init_process_group(backend)


@functools.cache
def _gather_one_by_one():
    """DTensors gather several tensors at once. Gloo would read those as if they were on the CPU."""

    def gather(outputs, inputs, group, *_):
        for output, own in zip(outputs, inputs):
            work = torch.ops.c10d._allgather_base_(output, own, group)[1]
            torch.distributed.Work.unbox(work).wait()
        return work

    library = torch.library.Library("c10d", "IMPL")  # cached, because its kernel goes with it
    with warnings.catch_warnings():
        warnings.simplefilter("ignore")  # that PyTorch's own kernel is overridden
        library.impl("allgather_into_tensor_coalesced_", gather, "CUDA")
    return library


def moved(model, place=DEVICE):
    """As model.to(place), which on the simulated device makes two parameters of a tied one."""
    owners, ties = {}, []
    for layer in model.modules():
        ties += [
            (layer, key, *owners.setdefault(id(parameter), (layer, key)))
            for key, parameter in layer.named_parameters(recurse=False)
        ]
    model.to(place)
    for layer, key, owner, own_key in ties:
        layer._parameters[key] = owner._parameters[own_key]
    return model


def on_cpu(value):
    """A copy of all values of a tensor, on the CPU. For a DTensor it is a collective. Other values are copied as they are."""
    if not isinstance(value, torch.Tensor):
        return copy.deepcopy(value)
    return (whole_of(value) if hasattr(value, "full_tensor") else value).detach().to("cpu", copy=True)


@pytest.fixture(scope="session")
def device():
    try:
        return load() or Real()
    except simulated_device.Unavailable as reason:
        pytest.skip(f"no simulated device: {reason}")


@pytest.fixture
def client(daemon):
    """A client that waits long, because an update waits for a stage as long as its client does."""
    with emad.Client(daemon.url, timeout=WAIT_SECONDS) as opened:
        yield opened


def new_graph():
    return torch.cuda.CUDAGraph() if DEVICE == "cuda" else torch.accelerator.Graph()


@contextlib.contextmanager
def capturing(graph):
    with torch.Stream(device=DEVICE):
        graph.capture_begin()
        yield
        graph.capture_end()


class Memory:
    """Device memory that has been allocated since this was made."""

    def __init__(self):
        torch.accelerator.synchronize()
        torch.accelerator.reset_peak_memory_stats()
        self._before = torch.accelerator.memory_allocated()

    def now(self):
        return torch.accelerator.memory_allocated() - self._before

    def peak(self):
        return torch.accelerator.max_memory_allocated() - self._before


class Training:
    """A small model whose forward pass changes buffers, its optimizer and its batches."""

    def __init__(self, place=DEVICE):
        torch.manual_seed(0)
        self.model = torch.nn.Sequential(
            torch.nn.Linear(16, 32), torch.nn.BatchNorm1d(32), torch.nn.ReLU(), torch.nn.Linear(32, 4)
        ).to(place)
        self.optimizer = torch.optim.AdamW(self.model.parameters(), lr=1e-2)
        self.batches = [torch.randn(8, 16).to(place) for _ in range(4)]
        self.count = 0

    def step(self):
        self.optimizer.zero_grad()
        self.model(self.batches[self.count % 4]).square().mean().backward()
        self.optimizer.step()
        self.count += 1

    def state(self):
        """A copy of the weights on the device, made in turn with the training's work."""
        return {name: tensor.detach().clone() for name, tensor in self.model.state_dict().items()}


def snapshots_of(training, client, name, checked_steps=0, **options):
    """An average that keeps nothing of the snapshots before. By default it acts as after its first steps.

    With an optimizer it copies in the background, unless `non_blocking` says otherwise.
    """
    _clients[name] = client
    options.setdefault("non_blocking", options.get("optimizer") is not None)
    with mock.patch("emad._ema.write_check.CHECKED_STEPS", checked_steps):
        return emad.torch.ModelEMA(
            training.model, schedule="constant:decay=0;copy=*", name=name, client=client, resume="never", **options
        )


def differences(found, wanted):
    return [name for name, tensor in wanted.items() if not torch.equal(found[name].cpu(), tensor.cpu())]


def wrong_tensors(ema, wanted):
    """The tensors of the newest snapshot that are not as wanted."""
    ema.flush(WAIT_SECONDS)
    with _clients[ema.name].view(ema.name) as view:
        return differences(view.state_dict(), wanted)


def load_zeros(training):
    training.model.load_state_dict({name: tensor * 0 for name, tensor in training.model.state_dict().items()})
