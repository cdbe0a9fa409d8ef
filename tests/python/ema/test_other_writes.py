"""non_blocking=True does not change the EMA, whatever else writes to the weights between an update and a step."""

import contextlib
import logging
from unittest import mock

import emad
import pytest
import torch
from ema_classes import KINDS, Training
from emad._ema import write_check
from emad._ema.write_check import CHECKED_STEPS, SWAPPED_STEPS
from emad.torch import ModelEMA
from overlap import STEPS, copies_overlap

pytestmark = pytest.mark.filterwarnings("error::emad.EmadWarning")


def in_place(weight):
    with torch.no_grad():
        weight.mul_(0.9)


def without_effect(weight):
    with torch.no_grad():
        weight.clamp_(-9, 9)


def through_numpy(weight):
    weight.detach().numpy()[1, 1] = 0.25


WRITES = {
    "in place": in_place,
    "without effect": without_effect,
    "through data": lambda weight: weight.data.clamp_(-0.1, 0.1),
    "one element through NumPy": through_numpy,
}


def averages(kind, write, client, name, fences=False):
    """The EMA with optimizer=, and without."""
    found = []
    for gives_optimizer in (True, False):
        training = Training(kind, gives_optimizer=gives_optimizer, client=client, name=f"{name}/{gives_optimizer}")
        for _ in range(STEPS):
            training.train(1)
            if fences:
                training.ema.fence()
            write(training.model[0].weight)
        found.append(training.shown())
        training.ema.close()
    return found


@pytest.mark.parametrize(("kind", "write"), [*zip(KINDS, [*WRITES] * 2)])
def test_a_training_that_writes_gets_copies_at_once_and_a_log_line(client, name, caplog, kind, write):
    with caplog.at_level(logging.INFO, "emad"), copies_overlap(0):
        with_optimizer, without = averages(kind, WRITES[write], client, name)
    assert with_optimizer == without
    assert len([record for record in caplog.records if record.module == "write_check"]) == 1


@pytest.mark.parametrize("kind", KINDS)
def test_by_default_a_write_that_begins_late_does_not_enter_the_update_before_it(client, kind):
    found = []
    for options in ({"non_blocking": False}, {"gives_optimizer": False}):
        with copies_overlap(0), (training := Training(kind, client=client, **options)).ema:
            for step in range(2 * STEPS):
                training.train(1).model[0].weight.data.mul_(0.5 if step >= STEPS else 1)
            found.append(training.shown())
    assert found[0] == found[1]


def test_non_blocking_without_an_optimizer_is_reported(client):
    training = Training("ModelEMA", gives_optimizer=False, non_blocking=True, client=client)
    with training.ema, copies_overlap(0), pytest.warns(emad.UsageWarning) as told:
        training.train(STEPS)
    assert len(told) == 1


@pytest.mark.parametrize("non_blocking", [False, True])
def test_set_profiles_does_not_reach_an_earlier_update(client, name, non_blocking):
    model, wanted, decay = torch.nn.ParameterList([torch.zeros(1 << 20)]), 0.0, 0.5
    optimizer, model[0].grad = torch.optim.SGD(model.parameters(), 1.0), -torch.ones(1 << 20)
    options = {"optimizer": optimizer, "non_blocking": non_blocking, "client": client, "name": name}
    with ModelEMA(model, schedule="constant:decay=0.5", **options) as ema:
        for step in range(1, 13):
            optimizer.step()
            ema.update(model)
            wanted = decay * wanted + (1 - decay) * step
            if step % 3 == 0:
                decay = 1.25 - decay
                client.set_profiles(name, {"ema": f"constant:decay={decay}"})
        assert ema.state_dict()["ema"]["0"][0].item() == pytest.approx(wanted)


def test_a_write_after_fence_does_not_count(client, name, caplog):
    with_optimizer, without = averages("ModelEMA", in_place, client, name, fences=True)
    assert with_optimizer == without
    assert not caplog.records


@pytest.mark.parametrize("call", ["average_parameters", "update_attr"])
def test_calls_between_the_first_updates_and_their_passes_hide_no_write(client, name, call):
    training = Training("ModelEMA", client=client, name=name)
    training.model.register_forward_pre_hook(lambda model, _: through_numpy(model[0].weight))
    with training.ema, copies_overlap(0):
        for _ in range(CHECKED_STEPS):
            training.train(1)
            with getattr(training.ema, call)(training.model) or contextlib.nullcontext():
                pass
        training.train(STEPS)


def swap(training):
    ema, parameters = training.ema, list(training.model.parameters())
    if hasattr(ema, "store"):
        ema.store(parameters), ema.copy_to(parameters), ema.restore(parameters)
    else:
        with ema.average_parameters(training.model):
            pass


@pytest.mark.parametrize("writes", [False, True])
@pytest.mark.parametrize("kind", ["ModelEMA", "EMAModel"])
def test_the_check_ends_if_every_step_has_a_swap(client, name, caplog, kind, writes):
    training = Training(kind, client=client, name=name)
    with training.ema:
        for _ in range(SWAPPED_STEPS):
            training.train(1)
            if writes:
                through_numpy(training.model[0].weight)
            swap(training)
        with mock.patch.object(write_check, "checksums") as checksum:
            swap(training.train(1))
            with copies_overlap(0 if writes else 2):
                training.train(3)
    assert not checksum.called and len(caplog.records) == writes


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32, torch.float64, torch.complex64])
@pytest.mark.parametrize("shape", [(), (3,), (2, 3, 2, 2)])
def test_a_write_to_the_last_element_is_seen_in_any_tensor(client, name, caplog, dtype, shape):
    model = torch.nn.ParameterList([torch.ones(shape, dtype=dtype)])
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with ModelEMA(model, optimizer=optimizer, non_blocking=True, client=client, name=name) as ema:
        ema.update(model)
        model[0].data.view(-1)[-1] = 2
        optimizer.step()
    assert len(caplog.records) == 1


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float32, torch.float64])
@pytest.mark.parametrize("write", [torch.neg, torch.t, torch.flipud], ids=["signs", "transposed", "rows"])
def test_writes_that_keep_the_sum_of_the_bits_are_seen(client, name, caplog, dtype, write):
    model = torch.nn.ParameterList([torch.randn(128, 128).to(dtype)])
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    with ModelEMA(model, optimizer=optimizer, non_blocking=True, client=client, name=name) as ema:
        ema.update(model)
        model[0].data.copy_(write(model[0].data).clone())
        optimizer.step()
    assert len(caplog.records) == 1


class WritesFirst(torch.optim.SGD):
    """As SAM, from a late step on: it moves the weights, and then calls the closure."""

    count = 0

    def step(self, closure):
        self.count += 1
        if self.count > STEPS // 2:
            in_place(self.param_groups[0]["params"][0])
        return super().step(closure)


@pytest.mark.parametrize(("kind", "overlaps"), [(torch.optim.LBFGS, True), (WritesFirst, False)])
def test_a_step_waits_after_its_closure_unless_it_may_write_before(client, name, kind, overlaps):
    model = torch.nn.Linear(4, 1)
    optimizer = kind(model.parameters(), lr=0.1)

    def closure():
        optimizer.zero_grad()
        loss = model(torch.randn(8, 4)).square().mean()
        loss.backward()
        return loss

    options = {"optimizer": optimizer, "schedule": "constant:decay=0", "client": client, "name": name}
    options["non_blocking"] = True
    with copies_overlap() if overlaps else copies_overlap(0), ModelEMA(model, **options) as ema:
        for _ in range(STEPS):
            assert optimizer.step(closure) is not None
            ema.update(model)
        torch.testing.assert_close(ema.ema.weight, model.weight)


class OwnStep(torch.optim.SGD):
    """Nobody knows in which order its step() does things."""

    def step(self, closure):
        closure()
        in_place(self.param_groups[0]["params"][0])


@pytest.mark.parametrize("kind", [torch.optim.AdamW, torch.optim.LBFGS, OwnStep])
def test_a_closure_may_update_the_ema(client, name, kind, caplog):
    """Lightning runs training_step() inside optimizer.step()."""
    model = torch.nn.Linear(4, 1)
    optimizer, expected = kind(model.parameters(), lr=0.1), model.weight.detach().clone()

    def closure():
        ema.update(model)
        expected.lerp_(model.weight.detach(), 0.5)
        optimizer.zero_grad()
        loss = model(torch.randn(8, 4)).square().mean()
        loss.backward()
        return loss

    options = {"optimizer": optimizer, "non_blocking": True, "client": client, "name": name}
    with ModelEMA(model, schedule="constant:decay=0.5", **options) as ema:
        for _ in range(CHECKED_STEPS + 3):
            optimizer.step(closure=closure)
        torch.testing.assert_close(ema.ema.weight, expected)
    assert not caplog.records


def test_a_custom_optimizer_reads_and_sets_the_attributes_of_its_closure(client):
    class Custom(torch.optim.SGD):
        def step(self, closure):
            closure.scale += 1
            torch.enable_grad()(closure)()
            return closure.loss

    def closure():
        closure.loss = 10 * closure.scale

    model, closure.scale = torch.nn.Linear(2, 2), 0
    optimizer = Custom(model.parameters(), 0.1)
    with ModelEMA(model, optimizer=optimizer, non_blocking=True, client=client) as ema:
        for step in (1, 2):
            assert optimizer.step(closure=closure) == 10 * step
            ema.update(model)
