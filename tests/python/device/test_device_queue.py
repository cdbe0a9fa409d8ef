"""An update fits into a stream's queue of 1,024 operations. Where it cannot, the time that it blocks counts."""

import math
import threading
import time
import warnings

import pytest
from conftest import WAIT_SECONDS

torch = pytest.importorskip("torch")

import devices
import emad.torch
from devices import DEVICE, emulated_only, not_real
from emad._device import model as choices
from emad._device import pieces
from emad._ema.write_check import CHECKED_STEPS
from emad._push import pace
from torch.utils._python_dispatch import TorchDispatchMode

client, device = devices.client, devices.device
pytestmark = pytest.mark.long

SCALE = 4096  # the models and all limits in bytes are so many times smaller than in reality


@pytest.fixture
def pace_warning():
    """Here the warning is on."""


def transformer(layers, width, keys, inner, experts=1, ranks=1):
    """The sizes of one rank's tensors."""
    layer = [width * width, width * keys, width * keys, width * width, *[width * inner] * 3 * experts, width, width]
    return [count // ranks for count in (128256 * width, *layer * layers, width, 128256 * width)]


MODELS = {  # with the most operations that an update may take
    "8 B": (transformer(32, 4096, 1024, 14336), 400),
    "70 B on 8 GPUs": (transformer(80, 8192, 1024, 28672, ranks=8), 500),
    "70 B": (transformer(80, 8192, 1024, 28672), 800),
    "16 B in 5,349 tensors on 8 GPUs": (transformer(27, 2048, 2048, 1408, experts=64, ranks=8), 300),
}


class Operations(TorchDispatchMode):
    """Counts what CUDA would queue at full size. A kernel of PyTorch's MultiTensorApply.cuh takes 64 tensors, or 320 blocks of 65,536 elements."""

    count = 0

    def __torch_dispatch__(self, operator, types, arguments=(), options=None):
        if "_foreach" in operator.name():
            blocks = [math.ceil(tensor.numel() * SCALE / 65536) for tensor in arguments[0]]
            self.count += sum(math.ceil(sum(blocks[first : first + 64]) / 320) for first in range(0, len(blocks), 64))
        elif operator._schema.is_mutable:
            self.count += 1
        return operator(*arguments, **(options or {}))


def model_of(sizes):
    return torch.nn.ParameterList(torch.randn(sum(sizes)).bfloat16().to(DEVICE).split(sizes))


@not_real
@pytest.mark.parametrize("kind", MODELS)
def test_an_update_of_a_large_model_fits_into_the_queue(device, client, name, monkeypatch, kind):
    for module, limit in ((pieces, "PIECE_BYTES"), (choices, "_FULL_BYTES_MAX"), (choices, "_PASSING_BYTES")):
        monkeypatch.setattr(module, limit, getattr(module, limit) // SCALE)
    sizes, most = MODELS[kind]
    model = model_of([math.ceil(size / SCALE) for size in sizes])
    optimizer, before = torch.optim.SGD(model.parameters(), 0.1), devices.Memory()
    with emad.torch.ModelEMA(
        model, optimizer=optimizer, non_blocking=True, schedule="constant:decay=0;copy=*", name=name, client=client
    ) as ema:
        for _ in range(CHECKED_STEPS):
            optimizer.step()
            ema.update(model)
        ema.flush()
        optimizer.step()
        torch._foreach_neg_([one.data for one in model])
        held, during = before.now(), devices.Memory()
        with device.host_never_waits(), Operations() as operations:
            ema.update(model)
        print(f"{kind}: {operations.count} operations")
        assert 64 <= operations.count <= most
        assert (held + during.peak()) * SCALE <= 128 << 20
        assert torch.equal(torch.cat(list(ema.state_dict()["ema"].values())).bfloat16(), torch.cat(list(model)).cpu())


def update_with_a_full_queue(device, ema, model):
    """No copy ends before the host has blocked."""
    is_held = threading.Event()

    def hold():
        deadline = time.monotonic() + WAIT_SECONDS
        with device.downloads_held():
            is_held.set()
            while not device.blocked_count() and time.monotonic() < deadline:
                time.sleep(0.005)
            time.sleep(0.1)

    thread = threading.Thread(target=hold)
    thread.start()
    is_held.wait()
    device.counts()
    ema.update(model)
    assert device.counts().host_waits
    thread.join()
    ema.flush()  # so that no step waits for the copy or the daemon


@emulated_only
@pytest.mark.parametrize("every", ["auto", 1])
def test_time_that_update_blocks_counts(device, client, name, monkeypatch, every):
    for constant, value in {
        "TRIAL_UPDATES": 8,
        "_WINDOW_SECONDS": 0.0,
        "_WINDOW_SNAPSHOTS": 1,
        "_SHARE_MAX": 1e-3,
    }.items():
        monkeypatch.setattr(pace, constant, value)
    monkeypatch.setattr(pace, "_LOST_SECONDS_MIN", 0.0)
    model = model_of([2] * 1100)
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    options = {"optimizer": optimizer, "non_blocking": True, "device_buffer": 0, "every": every}
    ema = emad.torch.ModelEMA(model, name=name, client=client, **options)
    monkeypatch.setattr(emad._device.model.Snapshot, "_hold", lambda *_: None)  # the fence must add no cost of its own
    with ema, warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for _ in range(pace.TRIAL_UPDATES):
            optimizer.step()
            update_with_a_full_queue(device, ema, model)
        assert (ema.every > 1) == (every == "auto")
    assert [one.category for one in caught] == [emad.PerformanceWarning] * (every == 1)
