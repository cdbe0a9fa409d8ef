"""Graphs on an accelerator: the one by which emad gathers weights, and those that a training records itself."""

import contextlib
import gc
import time
import weakref

import pytest
import test_device
from conftest import WAIT_SECONDS

torch = pytest.importorskip("torch")

import emad.torch
from test_device import SIMULATED, Training, load_zeros, snapshots_of, wrong_tensors

client, device = test_device.client, test_device.device


def pushed_by_graph(device, ema, training):
    """Whether the next snapshot, which must be right, is gathered by a graph."""
    device.counts()
    ema.update(training.model)
    is_by_graph = device.counts().replays == 1
    wanted = training.state()
    load_zeros(training)
    assert wrong_tensors(ema, wanted) == []
    training.model.load_state_dict(wanted)
    return is_by_graph


def test_a_graph_gathers_the_weights_while_they_lie_where_they_did(device, client, name):
    training = Training()
    square = torch.nn.Linear(4, 4).to(SIMULATED)
    training.model.append(square)
    training.model[0].weight.data = training.model[0].weight.data.t().contiguous().t()  # as with torch.channels_last
    with snapshots_of(training, client, name) as ema:
        for _ in range(2):
            training.step()
            assert pushed_by_graph(device, ema, training)
        there = square.weight.data
        square.weight.data = there.clone()
        assert not pushed_by_graph(device, ema, training)
        square.weight.data = there.t()
        assert not pushed_by_graph(device, ema, training)
        square.weight.data = there
        assert pushed_by_graph(device, ema, training)
        square.weight = torch.nn.Parameter(there)
        assert pushed_by_graph(device, ema, training)
        square.weight = torch.nn.Parameter(there.clone())
        assert not pushed_by_graph(device, ema, training)


@pytest.mark.parametrize("has_graphs", [True, False])
def test_weights_that_were_replaced_are_let_go_of(device, client, name, has_graphs):
    model = torch.nn.Linear(4, 4).to(SIMULATED)
    with contextlib.nullcontext() if has_graphs else device.graphs_refused():
        ema = emad.torch.ModelEMA(model, name=name, client=client)
    with ema:
        ema.update(model)
        before = weakref.ref(model.weight)
        model.weight = torch.nn.Parameter(torch.ones(4, 4).to(SIMULATED))
        ema.update(model)
        ema.flush(WAIT_SECONDS)
        gc.collect()
        assert before() is None


def test_new_views_of_the_same_weights_are_gathered_by_a_graph(device, client, name):
    training = Training()

    def views():
        return {key: parameter.detach() for key, parameter in training.model.named_parameters()}

    with snapshots_of(training, client, name, weights=views) as ema:
        training.step()
        assert pushed_by_graph(device, ema, training)


def test_weights_are_gathered_without_a_graph_where_there_can_be_none(device, client, name, caplog):
    caplog.set_level("INFO", "emad")
    training = Training()
    with device.graphs_refused(), snapshots_of(training, client, name) as ema:
        assert not pushed_by_graph(device, ema, training)
    assert "simulated:0 records no graph" in caplog.text


class Recorded:
    """Optimizer steps that a graph repeats."""

    def __init__(self, model):
        for parameter in model.parameters():
            parameter.grad = torch.ones_like(parameter)
        self.optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
        self.graph = torch.accelerator.Graph()

    def record(self, seconds=0.0):
        with torch.Stream(device=SIMULATED):
            self.graph.capture_begin()
            self.optimizer.step()
            time.sleep(seconds)
            self.graph.capture_end()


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
