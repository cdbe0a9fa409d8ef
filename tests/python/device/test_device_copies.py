"""The copy from an accelerator: in pieces, with little memory, and of weights that stay alive and unchanged."""

import contextlib
import gc
import math
import time
import types
import warnings

import pytest
from conftest import WAIT_SECONDS

torch = pytest.importorskip("torch")

import devices
import emad.torch
from devices import (
    DEVICE,
    Memory,
    Training,
    not_real,
    simulated_only,
    snapshots_of,
    wrong_tensors,
)
from emad._device import pieces
from emad._device.accelerator import new_stream, using
from emad._device.snapshot import CopyStream
from emad._ema.write_check import CHECKED_STEPS

client, device = devices.client, devices.device

MIB = 1 << 20


def training_of(*tensors):
    """A model of these parameters, and an optimizer that steps without gradients."""
    model = torch.nn.ParameterList(torch.nn.Parameter(tensor.to(DEVICE)) for tensor in tensors)
    training = types.SimpleNamespace(model=model, optimizer=torch.optim.SGD(model.parameters(), lr=0.5))
    training.state = lambda: {key: tensor.detach().clone() for key, tensor in model.state_dict().items()}
    return training


@pytest.fixture
def small_pieces(monkeypatch):
    monkeypatch.setattr(pieces, "PIECE_BYTES", 256)


@pytest.mark.parametrize("shape", [(), (0, 900), (64,), (65,), (7, 30), (3, 200), (1, 2, 3, 50), (2, 1, 129)])
def test_pieces_cover_a_tensor_in_order(small_pieces, shape):
    whole = torch.arange(math.prod(shape), dtype=torch.float32).view(shape)
    found = [whole[index] for index in pieces.split(shape, 4)]
    assert max(piece.numel() for piece in found) <= 64
    assert torch.equal(torch.cat([piece.flatten() for piece in found]), whole.flatten())


def bytes_before_item(device, start):
    """How many bytes the copy engine copies while an item() waits, if that comes when start() has got the engine."""
    loss = torch.ones(()).to(DEVICE)
    with device.downloads_slow():
        start()
        deadline = time.monotonic() + WAIT_SECONDS
        while not device.download_runs() and time.monotonic() < deadline:
            time.sleep(0.001)
        assert loss.item() == 1
        return device.item_waited_bytes()


@simulated_only
def test_the_simulated_copy_engine_stays_with_a_stream_until_it_runs_a_kernel(device):
    there, here = torch.ones(4, 256).to(DEVICE), torch.empty(4, 256, pin_memory=True)
    stream = new_stream(there.device)

    def start():
        with device.downloads_held(), using(stream):
            for target, row in zip(here, there):
                target.copy_(row, non_blocking=True)

    assert bytes_before_item(device, start) == there.nbytes


@simulated_only
@pytest.mark.parametrize("device_buffer", ["auto", 512, 0])
@pytest.mark.parametrize("shapes", [[(40, 100)], [(8,)] * 200])
def test_item_after_update_waits_for_one_piece_at_most(device, client, name, small_pieces, device_buffer, shapes):
    training = training_of(*map(torch.randn, shapes))
    with snapshots_of(training, client, name, optimizer=training.optimizer, device_buffer=device_buffer) as ema:
        training.optimizer.step()
        assert 0 < bytes_before_item(device, lambda: ema.update(training.model)) <= pieces.PIECE_BYTES
        assert wrong_tensors(ema, training.state()) == []


@pytest.mark.filterwarnings("ignore::emad.EmadWarning")  # of the parameter without elements
@pytest.mark.parametrize("device_buffer", ["auto", 400, 0])
def test_tensors_of_any_layout_arrive_in_pieces(device, client, name, small_pieces, device_buffer):
    training = training_of(
        torch.randn(4, 6, 5, 5).to(memory_format=torch.channels_last),
        torch.randn(90, 3).t(),
        torch.randn(()),
        torch.randn(0, 4),
        torch.randn(301).half(),
        torch.randn(3, 3).t(),
        torch.randn(5).double(),
    )
    with snapshots_of(training, client, name, optimizer=training.optimizer, device_buffer=device_buffer) as ema:
        with torch.no_grad():
            torch._foreach_add_(list(training.model), 1)
        training.optimizer.step()
        ema.update(training.model)
        assert wrong_tensors(ema, training.state()) == []


@pytest.mark.long
def test_device_memory_is_bounded_with_the_promise_and_freed_by_close(device, client, name):
    training = training_of(torch.ones(3, 12 * MIB), torch.ones(MIB))  # 148 MiB
    gc.collect()
    gc.disable()
    try:
        memory = Memory()
        ema = snapshots_of(training, client, name, optimizer=training.optimizer)
        for _ in range(2):
            training.optimizer.step()
            ema.update(training.model)
        ema.load_state_dict(ema.state_dict())
        ema.update(training.model)
        assert memory.peak() <= 40 * MIB
        with ema.average_parameters(training.model):
            pass
        assert memory.peak() <= 80 * MIB
        ema.close()
        assert memory.now() == 0
        with snapshots_of(training, client, name) as ema:
            ema.update(training.model)
            assert memory.now() < MIB < 148 * MIB <= memory.peak()
        assert memory.now() == 0
    finally:
        gc.enable()


@not_real
@pytest.mark.parametrize("is_refused", [False, True])
def test_close_and_a_reload_free_pinned_memory_without_the_garbage_collector(device, client, name, is_refused):
    training = Training()
    gc.collect()
    gc.disable()
    try:
        with device.page_locks_refused() if is_refused else contextlib.nullcontext():
            before = device.page_lock_count()
            ema = snapshots_of(training, client, name)
            for _ in range(3):
                ema.update(training.model)
                ema.load_state_dict(ema.state_dict())
                assert device.page_lock_count() <= before + 1
            ema.update(training.model)
            ema.close()
            assert device.page_lock_count() == before
    finally:
        gc.enable()


def assign_data(model):
    model[3].data = model[3].data.clamp(-9, 9)


def assign_parameter(model):
    model[3] = torch.nn.Parameter(model[3].detach().clone())


@pytest.mark.parametrize("replace", [assign_data, assign_parameter, torch.nn.Module.half, torch.nn.Module.double])
def test_memory_stays_alive_until_it_is_copied_and_no_longer(device, client, name, replace):
    training = training_of(*torch.randn(4, 16, 16))
    wanted = {key: tensor.cpu() for key, tensor in training.state().items()}
    with snapshots_of(training, client, name, optimizer=training.optimizer, device_buffer=1024) as ema:
        training.optimizer.step()
        with device.downloads_held():
            ema.update(training.model)
            training.optimizer.param_groups[0]["params"].clear()
            replace(training.model)
            activations = [torch.ones(16, 16, device=DEVICE) for _ in range(8)]
            torch.accelerator.current_stream().synchronize()
            held = torch.accelerator.memory_allocated()
        assert wrong_tensors(ema, wanted) == []
        assert devices.KIND == "cuda" or torch.accelerator.memory_allocated() <= held - 1024
        del activations


@pytest.mark.parametrize("steps", [1, CHECKED_STEPS + 2])
def test_deleting_the_model_frees_its_device_memory(device, client, name, steps):
    training = training_of(*torch.randn(4, 256, 256))
    with snapshots_of(training, client, name, optimizer=training.optimizer, device_buffer=1024) as ema:
        for _ in range(steps):
            training.optimizer.step()
            ema.update(training.model)
        wanted = {key: tensor.cpu() for key, tensor in training.state().items()}
        ema.flush()
        held = torch.accelerator.memory_allocated()
        vars(training).clear()
        del training
        gc.collect()
        assert torch.accelerator.memory_allocated() < held - 3 * MIB // 4
        assert wrong_tensors(ema, wanted) == []
        assert all(torch.equal(tensor.cpu(), wanted[key]) for key, tensor in ema.ema.state_dict().items())


class Uncounted(torch.optim.Optimizer):
    """Writes as fused optimizers do: PyTorch does not count it."""

    def __init__(self, parameters):
        super().__init__(parameters, {})

    def step(self, closure=None):
        for parameter in self.param_groups[0]["params"]:
            parameter.data.add_(1)


def test_an_optimizer_that_emad_was_not_given_waits_for_the_copy(device, client, name):
    training = training_of(*torch.randn(4, 16, 16))
    other = Uncounted(list(training.model)[2:])
    with snapshots_of(training, client, name, optimizer=training.optimizer, device_buffer=1024) as ema:
        training.optimizer.step()
        wanted = training.state()
        with device.downloads_held(), device.host_never_waits():
            ema.update(training.model)
            other.step()
        assert wrong_tensors(ema, wanted) == []


@not_real
def test_another_write_brings_one_warning_and_the_full_copy(device, client, name, monkeypatch):
    monkeypatch.setattr(emad._device.model, "_FULL_BYTES_MAX", 1024)
    monkeypatch.setattr(emad._device.model, "_PASSING_BYTES", 1024)
    training = training_of(*torch.randn(4, 16, 16))
    memory = Memory()
    with (
        snapshots_of(training, client, name, optimizer=training.optimizer) as ema,
        warnings.catch_warnings(record=True) as caught,
    ):
        warnings.simplefilter("always")
        assert memory.now() < 4096
        for turn in range(3):
            wanted = {key: tensor.cpu() for key, tensor in training.state().items()}
            training.optimizer.step()
            with device.downloads_held(), torch.no_grad():
                ema.update(training.model)
                training.model[3].add_(1)
                torch.accelerator.current_stream().synchronize()  # it would never end if the device waited for the copy
            assert wrong_tensors(ema, wanted) == [], turn  # at first the snapshot of the start, which is the same
        assert memory.peak() >= 4096
    assert [issubclass(warning.category, emad.EmadWarning) for warning in caught] == [True]


@not_real
@pytest.mark.parametrize("writes", [False, True])
def test_the_first_steps_decide_on_the_overlap_and_take_no_full_copy(device, client, name, monkeypatch, writes):
    monkeypatch.setattr(emad._device.model, "_FULL_BYTES_MAX", 4096)
    monkeypatch.setattr(emad._device.model, "_PASSING_BYTES", 4096)
    training = training_of(*torch.randn(4, 128, 128))
    memory, options = Memory(), {"optimizer": training.optimizer, "checked_steps": CHECKED_STEPS}
    with warnings.catch_warnings(), snapshots_of(training, client, name, **options) as ema:
        warnings.simplefilter("error")
        for turn in range(CHECKED_STEPS + 3):
            wanted = {key: tensor.cpu() for key, tensor in training.model.state_dict().items()}
            with device.host_never_waits() if turn > CHECKED_STEPS else contextlib.nullcontext():
                training.optimizer.step()
            with device.downloads_held():
                ema.update(training.model)
                if writes:
                    training.model[3].data.add_(1)
                elif turn >= CHECKED_STEPS:
                    torch.accelerator.current_stream().synchronize()  # it would never end if it waited for the copy
            assert wrong_tensors(ema, wanted) == [], turn
        assert memory.peak() < 128 * 128 * 4


def test_ctrl_c_in_the_middle_of_an_update_costs_no_stage(device, client, name, monkeypatch):
    training, download = Training(), CopyStream.download

    def interrupted(*arguments):
        download(*arguments)
        raise KeyboardInterrupt

    with snapshots_of(training, client, name) as ema:
        with monkeypatch.context() as patch:
            patch.setattr(CopyStream, "download", interrupted)
            for _ in range(3):  # more than there are stages
                with pytest.raises(KeyboardInterrupt):
                    ema.update(training.model)
        training.step()
        ema.update(training.model)
        assert wrong_tensors(ema, training.state()) == []
