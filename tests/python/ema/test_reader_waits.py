"""A class that has to wait for readers loses no update, and is told of the readers alone, not of slow steps."""

import contextlib
import warnings

import pytest
from conftest import WAIT_SECONDS, DaemonProcess

torch = pytest.importorskip("torch")

import devices
import emad.torch
from devices import DEVICE, Training
from emad._push import pace

device = devices.device
pytestmark = pytest.mark.long

SLOW = pace.Slowness(0.1, pace.Cost(queue=1.0), 0.9, 10)


@pytest.fixture
def client(tmp_path):
    daemon = DaemonProcess(tmp_path, "[limits]\nslots=3\nlease-min=2s\n")
    daemon.start()
    with emad.Client(daemon.url, timeout=WAIT_SECONDS) as opened:
        yield opened
    daemon.kill()


@pytest.mark.parametrize("place", ["cpu", DEVICE])
@pytest.mark.parametrize(("reader_count", "category"), [(2, emad.DaemonWarning), (0, emad.PerformanceWarning)])
def test_slow_steps_are_blamed_on_their_cause(device, client, monkeypatch, place, reader_count, category):
    training = Training(place)
    weight = training.model[0].weight
    wanted = weight.detach().cpu().double()

    def train(count):
        for _ in range(count):
            training.step()
            ema.update(training.model)
            wanted.lerp_(weight.detach().cpu().double(), 0.5)
        ema.flush()

    options = {"schedule": "constant:decay=0.5", "every": 1, "optimizer": training.optimizer, "name": "net"}
    with warnings.catch_warnings(record=True) as said, contextlib.ExitStack() as stack:
        warnings.simplefilter("always")
        ema = stack.enter_context(emad.torch.ModelEMA(training.model, client=client, **options))
        # A busy machine lets the first leases pass before training has waited for a second.
        while reader_count and (client.show("net")["reader_wait_ms"] or 0) < 1000:
            for _ in range(reader_count):
                train(1)
                stack.callback(client.view("net").close)
            train(6)
        monkeypatch.setattr(pace.Pace, "add", lambda *_: SLOW)
        train(6)
        with client.view("net") as last:
            assert (last.step, last.updates) == (training.count, training.count)
            torch.testing.assert_close(last.tensor("0.weight"), wanted.float())
    assert [one.category for one in said] == [category]
