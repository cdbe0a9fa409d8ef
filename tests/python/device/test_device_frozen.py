"""A frozen base stays on the device, and the EMA is that of the original class."""

import contextlib
import signal

import pytest

torch = pytest.importorskip("torch")

import devices
import emad.torch
from conftest import chance
from devices import DEVICE
from ports import free_port
from proxy import Proxy
from test_device_traffic import Copies
from test_frozen import AVERAGE, CHANGES, make_model, train
from test_network import running
from torch.optim import swa_utils

client, device = devices.client, devices.device

ROWS = 4096  # Each of the two frozen tensors has 1 MiB.


class Pair:
    def __init__(self, client, non_blocking=True):
        self.model = make_model(ROWS)
        self.model.queue = torch.zeros(2, 64)
        self.model["norm"].register_forward_pre_hook(lambda _, batch: batch[0].to(DEVICE))
        self.theirs = swa_utils.AveragedModel(self.model, **AVERAGE)
        self.states = []  # of the steps that `theirs` has yet to average
        self.optimizer = torch.optim.SGD(self.model.to(DEVICE).parameters(), 0)
        options = {"client": client, "optimizer": self.optimizer, "non_blocking": non_blocking}
        self.ours = emad.torch.AveragedModel(self.model, **AVERAGE, **options)

    def step(self, count=1, write=lambda model: None, waits=True):
        """Returns how many MiB the last update has copied to the CPU."""
        for _ in range(count):
            self.optimizer.step()
            train(self.model)
            write(self.model)
            with Copies() as copies:
                self.ours.update_parameters(self.model)
            self.states.append({key: value.clone() for key, value in self.model.state_dict().items()})
            if waits:
                self.ours.flush()
        return round(copies.bytes[False, True] / 2**20)

    def check(self):
        on_cpu = make_model(ROWS)
        on_cpu.queue = torch.zeros(2, 64)
        while self.states:
            on_cpu.load_state_dict(self.states.pop(0))
            self.theirs.update_parameters(on_cpu)
        ours = self.ours.state_dict()
        for key, value in self.theirs.state_dict().items():
            if value.is_floating_point():
                torch.testing.assert_close(ours[key].cpu(), value, msg=key)


@pytest.mark.parametrize("non_blocking", [False, True])
def test_frozen_weights_stay_on_the_device(device, client, non_blocking):
    with (pair := Pair(client, non_blocking)).ours:
        assert pair.step(8) == 0
        pair.check()


def test_by_default_any_write_to_a_frozen_weight_is_noticed_at_once(device, client):
    with (pair := Pair(client, non_blocking=False)).ours:
        pair.step(8)
        assert pair.step(1, lambda model: model["first"].weight.data[7, 3].add_(1)) == 2
        pair.check()
        assert pair.step(3) == 0
        pair.check()


def test_a_swap_may_borrow_the_stage_that_has_the_frozen_weights(device, client):
    with (pair := Pair(client)).ours:
        pair.step(8)
        with pair.ours.average_parameters(pair.model):
            pass
        assert pair.step(3) == 0
        pair.check()


@pytest.mark.parametrize("non_blocking", [False, True])
def test_frozen_weights_do_not_travel_to_another_host_unless_they_change(device, tmp_path, non_blocking):
    port = free_port()
    with (
        running(tmp_path / "run", f"[network]\nlisten=tcp://127.0.0.1:{port}\nanonymous=push\n"),
        contextlib.closing(Proxy(port)) as proxy,
        emad.Client(proxy.url, None) as client,
        (pair := Pair(client, non_blocking)).ours,
    ):
        for _ in range(2):
            pair.step(8)
            sent = proxy.passed
            assert pair.step(3) == 0
            assert proxy.passed - sent < 2**20
            with pair.ours.average_parameters(pair.model):
                pass
            pair.step(2)
            pair.step(1, CHANGES["loaded"])
            pair.check()


def test_weights_that_are_written_in_every_step_are_not_taken_for_frozen(device, client):
    with (pair := Pair(client)).ours:
        assert pair.step(8, lambda model: model["first"].weight.data[7, 3].add_(1)) == 2
        pair.check()


@pytest.mark.long
@pytest.mark.quick("written through .data", "unfrozen")
@pytest.mark.parametrize("first_change", CHANGES)
def test_frozen_weights_may_change_and_only_the_promise_needs_a_fence(device, client, first_change):
    draw = chance()
    for non_blocking in True, False:
        with (pair := Pair(client, non_blocking)).ours:
            pair.step(8)
            for change in first_change, *draw.choices(list(CHANGES), k=3):
                if non_blocking:
                    pair.ours.fence()
                CHANGES[change](pair.model)
                pair.step(draw.randint(1, 4))
                pair.check()


def test_the_second_stage_gets_a_layer_that_was_trained_and_is_frozen_again(device, own_daemon):
    """Many optimizers write through .data, so PyTorch's version counter is the same before and after."""

    def use_both_stages():
        own_daemon.signal(signal.SIGSTOP)
        pair.step(2, waits=False)
        own_daemon.signal(signal.SIGCONT)
        pair.step()

    with emad.Client(own_daemon.url) as client, (pair := Pair(client)).ours:
        pair.step(8)
        use_both_stages()
        for is_trained in True, False:
            pair.model["first"].requires_grad_(is_trained)
            pair.step(2)
        use_both_stages()
        pair.check()


def test_a_layer_that_is_unfrozen_only_during_a_step_is_copied(device, client):
    """GANs toggle requires_grad around each optimizer's step. This one begins to train its layer late."""

    def train_first(model):
        model["first"].requires_grad_()
        pair.optimizer.step()
        model["first"].weight.data.add_(1)  # as that step would have
        model["first"].requires_grad_(False)

    with (pair := Pair(client)).ours:
        pair.step(8)
        assert pair.step(1, train_first) == 2
        assert pair.step(3) == 0
        pair.check()


def test_a_load_between_the_step_and_the_update_needs_no_fence(device, client):
    with (pair := Pair(client)).ours:
        pair.step(8)
        assert pair.step(1, CHANGES["loaded"]) == 2
        assert pair.step(3) == 0
        pair.check()


@pytest.mark.long
def test_a_new_daemon_gets_the_frozen_weights(device, own_daemon):
    with emad.Client(own_daemon.url, None) as client, (pair := Pair(client)).ours:
        pair.step(8)
        own_daemon.stop()
        own_daemon.start()
        assert pair.step(4) == 0
        pair.check()
