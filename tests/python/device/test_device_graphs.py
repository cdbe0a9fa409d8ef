"""Graphs that a training captures on an accelerator."""

import contextlib
import gc
import threading
import time

import pytest

torch = pytest.importorskip("torch")

import devices
import emad.torch
from devices import Training, capturing, new_graph, snapshots_of, wrong_tensors

client, device = devices.client, devices.device


class Recorded:
    """Optimizer steps that a graph repeats."""

    def __init__(self, model):
        for parameter in model.parameters():
            parameter.grad = torch.ones_like(parameter)
        self.optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        self.graph = new_graph()

    def record(self, seconds=0.0):
        with capturing(self.graph):
            self.optimizer.step()
            time.sleep(seconds)


@pytest.mark.parametrize("device_buffer", ["auto", 600])
def test_a_graph_may_change_the_weights_at_once(device, client, name, device_buffer):
    """It does not say so, as an optimizer does that steps by itself."""
    training = Training()
    steps = Recorded(training.model)
    with snapshots_of(training, client, name, optimizer=steps.optimizer, device_buffer=device_buffer) as ema:
        steps.optimizer.step()
        ema.update(training.model)
        torch.accelerator.synchronize()  # as torch.cuda.graph does
        steps.record()
        for _ in range(3):
            steps.graph.replay()
            wanted = training.state()
            with device.downloads_held():
                ema.update(training.model)
                steps.graph.replay()
            assert wrong_tensors(ema, wanted) == []


def test_a_training_may_record_a_graph_while_weights_are_copied(device, client, name):
    training = Training()
    steps = Recorded(training.model)
    with snapshots_of(training, client, name) as ema, device.downloads_held():
        ema.update(training.model)
        steps.record(seconds=0.05)  # the copy is asked after many times meanwhile


def overlapping(training, steps, client, name):
    """Its buffer is so small that the copy reads the weights themselves."""
    return snapshots_of(training, client, name, optimizer=steps.optimizer, device_buffer=600)


@contextlib.contextmanager
def downloads_late(device):
    """Holds downloads back until the block has ended, and a moment longer. A host that waits for them is let go."""
    with contextlib.ExitStack() as held:
        held.enter_context(device.downloads_held())
        timer = threading.Timer(0.3, held.close)
        timer.start()
        yield
        timer.join()


@pytest.mark.long
@pytest.mark.parametrize("history", ["captured", "captured, then loaded", "captured before the EMA"])
def test_a_replay_after_an_eager_step_leaves_the_snapshot_whole(device, client, name, history):
    training = Training()
    steps = Recorded(training.model)
    if history == "captured before the EMA":
        if devices.DEVICE != "cuda" or not hasattr(torch.cuda.graphs, "register_graph_replay_start_hook"):
            pytest.skip("this PyTorch does not report replays")
        steps.record()
    with overlapping(training, steps, client, name) as ema:
        steps.optimizer.step()
        ema.update(training.model)
        if history != "captured before the EMA":
            steps.record()
        if history == "captured, then loaded":
            ema.load_state_dict(ema.state_dict())
        for _ in range(2):
            steps.optimizer.step()
            wanted = training.state()
            with downloads_late(device):
                ema.update(training.model)
                steps.graph.replay()
            assert wrong_tensors(ema, wanted) == []


@pytest.mark.long
def test_a_capture_without_a_synchronization_waits_for_the_copy(device, client, name):
    training = Training()
    steps = Recorded(training.model)
    with overlapping(training, steps, client, name) as ema:
        steps.optimizer.step()
        ema.update(training.model)
        ema.flush()
        steps.optimizer.step()
        wanted = training.state()
        torch.accelerator.synchronize()
        with downloads_late(device):
            ema.update(training.model)
            steps.record()
            with torch.Stream(device=devices.DEVICE):
                steps.graph.replay()
        assert wrong_tensors(ema, wanted) == []


@devices.emulated_only
def test_a_graph_without_a_step_overlaps_with_the_copy(device, client, name):
    training, graph, counter = Training(), new_graph(), torch.zeros(1).cuda()
    steps = Recorded(training.model)
    with overlapping(training, steps, client, name) as ema:
        steps.optimizer.step()
        ema.update(training.model)
        ema.flush()
        with capturing(graph):
            counter += 1
        steps.optimizer.step()
        with device.downloads_held():
            ema.update(training.model)
            graph.replay()
            torch.cuda.current_stream().synchronize()  # It would never return behind a fence.
    assert counter.item() == 1


def swap(ema, model):
    with ema.average_parameters(model):
        pass


def collect(ema, _model):
    del ema
    gc.collect()


HARMLESS = {
    "fence": lambda ema, _: ema.fence(),
    "flush": lambda ema, _: ema.flush(),
    "state_dict": lambda ema, _: ema.state_dict(),
    "score": lambda ema, _: ema.score(accuracy=0.5),
    "close": lambda ema, _: ema.close(),
    "collection": collect,
}
REFUSED = {
    "constructor": lambda _, model: emad.torch.ModelEMA(model),
    "load_state_dict": lambda ema, _: ema.load_state_dict(ema.state_dict()),
    "average_parameters": swap,
    "copy_to": lambda ema, model: ema.copy_to(model),
}


@devices.cuda_only
@pytest.mark.parametrize("non_blocking", [False, True])
@pytest.mark.parametrize("call", [*HARMLESS, *REFUSED])
def test_no_call_invalidates_a_capture(device, client, name, call, non_blocking):
    """The capture begins on the training's own stream, without a synchronization, while a copy is under way."""
    graph = new_graph()
    with torch.cuda.stream(torch.cuda.Stream()):
        training, counter = Training(), torch.zeros(1).cuda()
        options = {"optimizer": training.optimizer, "device_buffer": 600} if non_blocking else {}
        emas = [snapshots_of(training, client, name, **options)]
        for _ in range(2):
            training.step()
            emas[0].update(training.model)
        wanted = training.state()
        graph.capture_begin()
        try:
            with pytest.raises(RuntimeError, match="CUDA graph") if call in REFUSED else contextlib.nullcontext():
                (HARMLESS | REFUSED)[call](emas.pop() if call == "collection" else emas[0], training.model)
            counter += 1
        finally:
            graph.capture_end()
        graph.replay()
        assert counter.item() == 1
        for ema in emas:
            ema.close()
        with client.view(name) as view:
            assert devices.differences(view.state_dict(), wanted) == []
        assert devices.differences(training.state(), wanted) == []


@devices.cuda_only
def test_an_update_notices_a_capture_after_the_model_was_moved(device, client, name):
    training = Training("cpu")
    with snapshots_of(training, client, name) as ema:
        steps = Recorded(training.model.cuda())
        with capturing(steps.graph):
            steps.optimizer.step()
            with pytest.warns(emad.UsageWarning, match="CUDA graph"):
                ema.update(training.model)
        assert ema.updates == 0


@devices.cuda_only
def test_loads_reserve_no_further_memory_and_closing_unpins_all(device, client, name):
    model, reserved = torch.nn.Linear(1024, 1024).cuda(), []
    locked = device.page_lock_count() if devices.KIND == "emulated" else None
    with emad.torch.ModelEMA(model, name=name, client=client) as ema:
        for _ in range(5):
            ema.update(model)
            swap(ema, model)
            reserved.append(torch.cuda.memory_reserved())
            ema.load_state_dict(ema.state_dict())
    assert reserved[-1] <= reserved[1]
    assert torch.cuda.host_memory_stats()["allocated_bytes.current"] <= getattr(device, "pinned_bytes", 0)
    assert locked is None or device.page_lock_count() == locked
