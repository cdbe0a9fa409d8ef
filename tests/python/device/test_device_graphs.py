"""Graphs that a training captures on an accelerator."""

import time

import pytest

torch = pytest.importorskip("torch")

import devices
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
