"""The accelerator of the device tests: the simulated one, or the real one that EMAD_TEST_DEVICE names, as in `make check-gpu`."""

import contextlib
import os

import emad.torch
import pytest
import simulated_device
import torch
from conftest import WAIT_SECONDS

DEVICE = os.environ.get("EMAD_TEST_DEVICE", "simulated")
simulated_only = pytest.mark.skipif(DEVICE != "simulated", reason="only the simulated device can show this")
_clients = {}  # of snapshots_of(), by the names of its averages


class Real:
    """What a real GPU can do of simulated_device.Simulated. It cannot hold work back, so it makes that work late."""

    def __init__(self):
        self._stream = torch.Stream(device=DEVICE)
        self._there = torch.zeros(256 << 20, dtype=torch.uint8, device=DEVICE)
        self._here = torch.empty(self._there.shape, dtype=torch.uint8, pin_memory=True)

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


@pytest.fixture(scope="session")
def device():
    if DEVICE != "simulated":
        return Real()
    try:
        return simulated_device.load()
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


def snapshots_of(training, client, name, **options):
    """An average that keeps nothing of the snapshots before."""
    _clients[name] = client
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
