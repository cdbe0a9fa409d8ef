"""Swapping averages into a model, on the CPU and on an accelerator: in place, and the raw values come back bit for bit."""

import contextlib
import threading

import pytest
from conftest import WAIT_SECONDS

torch = pytest.importorskip("torch")

import devices
import emad.torch
from devices import (
    DEVICE,
    Training,
    capturing,
    differences,
    new_graph,
    snapshots_of,
    wrong_tensors,
)
from emad._device import pieces
from emad._device.host_memory import HostMemory, no_stage
from emad._ema.trainer import EngineTrainer
from emad._models.swap import Swap

client, device = devices.client, devices.device


@pytest.fixture(params=["cpu", DEVICE])
def place(request):
    if request.param != "cpu":
        request.getfixturevalue("device")
    return request.param


def bits(tensor):
    return tensor.detach().cpu().contiguous().flatten().view(torch.uint8).tolist()


def awkward_tensors(place):
    flat = torch.randn(40).to(place)
    nans = torch.tensor([0x7FC00001, -1, -(2**31)], dtype=torch.int32).view(torch.float32)
    others = [
        torch.randn(4, 6, 5, 5).to(memory_format=torch.channels_last),
        torch.randn(7).bfloat16(),
        torch.randn(3).double(),
        torch.tensor(5),
        torch.tensor([True, False, True]),
        torch.empty(0, 3),
        nans,
    ]
    return [flat, flat, flat[10:30:2], torch.randn(5).to(place).expand(3, 5), *(tensor.to(place) for tensor in others)]


@pytest.mark.parametrize("stage_bytes", [0, 200, 4096])  # no stage, one for some of the tensors, one for all
def test_raw_values_come_back_bit_for_bit_after_an_exception(place, client, name, monkeypatch, stage_bytes):
    monkeypatch.setattr(pieces, "PIECE_BYTES", 256)
    tensors = awkward_tensors(place)
    raw, addresses = list(map(bits, tensors)), [tensor.data_ptr() for tensor in tensors]
    with EngineTrainer(client, name, {"w": torch.zeros(stage_bytes // 4 + 1)}) as trainer:
        stages = HostMemory(trainer.stages(), torch.device("cpu")) if stage_bytes else None
        with pytest.raises(KeyboardInterrupt), Swap(stages) as swap:
            for value in (0, 1):  # as when the first read is repeated
                swap.put((tensor, torch.full(tensor.shape, value)) for tensor in tensors)
            assert all((tensor.cpu() == 1).all() for tensor in tensors)
            assert [tensor.data_ptr() for tensor in tensors] == addresses
            raise KeyboardInterrupt
    assert list(map(bits, tensors)) == raw


def test_the_stage_holds_the_raw_values_until_a_push_needs_it(client, name):
    weights = torch.arange(100.0)
    with EngineTrainer(client, name, {"w": weights}) as trainer:
        stages = HostMemory(trainer.stages(), torch.device("cpu"))
        stage = stages.take(WAIT_SECONDS, no_stage())
        stages.give_back(stage)
        with Swap(stages) as swap:
            swap.put([(weights, torch.zeros(100))])
            weights += 1
            stage.memory.view(torch.float32)[0] = 7  # shows that the raw values come from there
            for step in (1, 2):
                assert trainer.push(step, {"w": weights}, wait=True).outcome == "applied"
    assert weights.tolist() == [7, *range(1, 100)]


def trained(place, client, name, **options):
    training = Training(place)
    ema = emad.torch.ModelEMA(training.model, schedule="constant:decay=0.5", name=name, client=client, **options)
    for _ in range(2):
        training.step()
        ema.update(training.model)
    return training, ema


def update(ema, model, _daemon):
    for _ in range(3):
        ema.update(model)


def reload(ema, _model, _daemon):
    ema.load_state_dict(ema.state_dict())


def close(ema, _model, _daemon):
    ema.close()


def kill_daemon(_ema, _model, daemon):
    daemon.kill()


def take_over(ema, _model, daemon):
    other = Training("cpu")
    with emad.Client(daemon.url, timeout=WAIT_SECONDS) as client:
        options = {"schedule": "constant:decay=0.5", "resume": "must", "rewind": "continue"}
        with emad.torch.ModelEMA(other.model, name=ema.name, client=client, **options) as second:
            for _ in range(3):
                second.update(other.model)
            second.flush(WAIT_SECONDS)


def nest(ema, model, _daemon):
    with ema.average_parameters(model):
        pass


def convert(_ema, model, _daemon):
    model.half()


@pytest.mark.filterwarnings("ignore::emad.EmadWarning")
@pytest.mark.parametrize("event", [update, reload, close, kill_daemon, take_over, nest, convert])
def test_raw_weights_survive_what_happens_during_a_validation(place, own_daemon, name, event):
    with emad.Client(own_daemon.url, timeout=WAIT_SECONDS) as client:
        training, ema = trained(place, client, name)
        raw = training.state()
        with ema, ema.average_parameters(training.model):
            assert differences(training.state(), raw) != []
            event(ema, training.model, own_daemon)
    assert {key: bits(tensor) for key, tensor in training.state().items()} == {
        key: bits(tensor) for key, tensor in raw.items()
    }


def test_a_pending_backward_pass_and_autocast_notice_nothing_wrong(client, name):
    training, ema = trained("cpu", client, name)
    layer, batch = training.model[0], training.batches[0]
    loss = training.model(batch).sum()
    with ema, torch.autocast("cpu"):
        raw = layer(batch)
        with ema.average_parameters(training.model):
            assert not torch.equal(layer(batch), raw)
        assert torch.equal(layer(batch), raw)
    loss.backward()


@pytest.mark.parametrize("kind", ["ModelEMA", "ExponentialMovingAverage"])
def test_a_captured_forward_pass_sees_the_average(device, client, name, kind):
    model = torch.nn.Linear(8, 4, bias=False).to(DEVICE)
    given = model if kind == "ModelEMA" else list(model.parameters())
    batch, result, graph = torch.randn(4, 8).to(DEVICE), torch.zeros(4, 4).to(DEVICE), new_graph()
    with torch.no_grad(), getattr(emad.torch, kind)(given, decay=0.5, name=name, client=client) as ema:
        averaged = model(batch).cpu()
        with capturing(graph):
            output = model(batch)
            result.copy_(output)
        model.weight.add_(1)
        with ema.average_parameters(given):
            graph.replay()
            torch.testing.assert_close(result.cpu(), averaged)


def test_a_swap_waits_for_the_copy_of_another_ema(device, client, name):
    training = Training()
    with snapshots_of(training, client, name, optimizer=training.optimizer, device_buffer=900) as ema:
        training.step()
        wanted = training.state()
        with Swap(on_device=True) as swap, device.downloads_held():
            ema.update(training.model)
            swap.save([])
            for parameter in training.model.parameters():
                parameter.data.zero_()
        assert wrong_tensors(ema, wanted) == []


@devices.not_real
@pytest.mark.parametrize("way", ["swap in", "swap out", "copy_to", "restore"])
def test_queued_uploads_of_pinned_weights_end_before_these_are_overwritten(device, client, name, way):
    """FSDP2's CPU offload keeps the weights in pinned memory, and does not wait for their uploads."""
    weight = torch.nn.Parameter(torch.zeros(64).pin_memory())
    there = torch.zeros(64).to(DEVICE)
    with emad.torch.ExponentialMovingAverage([weight], 0.5, False, client=client, name=name) as ema:
        weight.data.fill_(2)
        ema.update()
        ema.store()
        with contextlib.ExitStack() as swap, contextlib.ExitStack() as held:
            if way == "swap out":
                swap.enter_context(ema.average_parameters())
            if way == "restore":
                ema.copy_to()
            wanted = weight.tolist()
            held.enter_context(device.operators_held())
            there.add_(1).copy_(weight.data, non_blocking=True)
            release = threading.Timer(0.05, held.close)
            release.start()
            if way == "swap in":
                swap.enter_context(ema.average_parameters())
            else:
                {"swap out": swap.close, "copy_to": ema.copy_to, "restore": ema.restore}[way]()
            release.join()
            assert there.tolist() == wanted
