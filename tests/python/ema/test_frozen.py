"""Frozen weights are not averaged again, and the EMA is that of the original class whatever happens to them."""

import contextlib
import copy
import mmap
import os

import emad.torch
import numpy
import pytest
import torch
from conftest import chance
from stage_memory import replace_in_stages
from torch.optim import swa_utils

DECAY = 0.9
AVERAGE = {"multi_avg_fn": swa_utils.get_ema_multi_avg_fn(DECAY), "use_buffers": True}


def make_model(rows=300):
    model = torch.nn.ModuleDict({"head": torch.nn.Linear(64, 64), "norm": torch.nn.BatchNorm1d(64)})
    model.update({name: torch.nn.Embedding(rows, 64).requires_grad_(False) for name in ("first", "second")})
    model.register_buffer("queue", torch.zeros(rows, 64))
    return model


def train(model):
    for parameter in model.parameters():
        if parameter.requires_grad:
            parameter.data.add_(torch.randn_like(parameter))
    model["norm"](torch.randn(4, 64))
    model.queue.data[1] += 1


CLASSES = {
    "ModelEMA": lambda model, **options: emad.torch.ModelEMA(model, **options),
    "ModelEmaV3": lambda model, **options: emad.torch.ModelEmaV3(model, **options),
    "AveragedModel": lambda model, **options: emad.torch.AveragedModel(model, **options),
    "EMA": lambda model, **options: emad.torch.EMA(model, update_every=1, update_after_step=2, **options),
    "list": lambda model, **options: emad.torch.ExponentialMovingAverage(model.parameters(), DECAY, **options),
    "EMAModel": lambda model, **options: emad.torch.EMAModel(model.parameters(), **options),
    "two profiles": lambda model, **options: emad.torch.ModelEMA(model, profiles={"mean": "swa"}, **options),
}


@pytest.mark.parametrize("kind", [*CLASSES, "trained"])
def test_a_non_blocking_update_does_not_touch_frozen_weights(client, name, kind):
    """A value is falsified in the stages. The job does not repair it there, and the daemon does not average it."""
    model = make_model(rows=50_000).requires_grad_(False)
    model["first"].requires_grad_(kind == "trained")
    model["head"].requires_grad_()
    model.queue = torch.zeros(2, 64)
    model["first"].weight.data[6000, 0] = 12345
    promise = {"optimizer": torch.optim.SGD(model["head"].parameters()), "non_blocking": True}
    with CLASSES.get(kind, CLASSES["ModelEMA"])(model, client=client, name=name, **promise) as ema:
        update = {
            "AveragedModel": lambda: ema.update_parameters(model),
            "EMA": lambda: ema.update(),
            "list": lambda: ema.update(),
            "EMAModel": lambda: ema.step(model.parameters()),
        }.get(kind, lambda: ema.update(model))
        for step in range(12):
            if step == 6:
                assert replace_in_stages(12345, -54321) > 0
            model["head"].weight.data += 1
            update()
            ema.flush()
        if kind == "trained":
            assert replace_in_stages(12345, 0) > 0
        else:
            assert replace_in_stages(12345, 0) == 0
            with client.view(name) as view:
                assert any((value == 12345).any() for value in view.state_dict().values())


def test_a_write_to_one_row_of_frozen_prototypes_is_averaged_at_once(client, name):
    model = make_model(rows=20_000)
    model["first"].requires_grad_()
    theirs = swa_utils.AveragedModel(model, **AVERAGE)
    with emad.torch.AveragedModel(model, client=client, name=name, **AVERAGE) as ours:
        for step in range(12):
            model["second"].weight.data[2400] += step > 5
            ours.update_parameters(model)
            theirs.update_parameters(model)
        assert torch.equal(ours.module["second"].weight, theirs.module["second"].weight)


def _write_through_data(model):
    model["first"].weight.data.mul_(0.5)


def _write_one_element(model):
    with torch.no_grad():
        model["second"].weight[123, 5] += 1


def _replace_memory(model):
    values = model["second"].weight.data.clone()
    values[77, 3] += 1
    model["second"].weight.data = values


CHANGES = {
    "unfrozen": lambda model: model["first"].requires_grad_(),
    "frozen again": lambda model: model["first"].requires_grad_(False),
    "loaded": lambda model: model["second"].load_state_dict({"weight": torch.randn_like(model["second"].weight)}),
    "loaded alike": lambda model: model.load_state_dict(copy.deepcopy(model.state_dict())),
    "written through .data": _write_through_data,
    "one element": _write_one_element,
    "other memory": _replace_memory,
}


@pytest.mark.long
@pytest.mark.quick("unfrozen-False", "written through .data-True", "one element-False")
@pytest.mark.parametrize("non_blocking", [False, True])
@pytest.mark.parametrize("first_change", CHANGES)
def test_the_ema_is_that_of_the_original(client, name, first_change, non_blocking):
    draw, model = chance(), make_model(rows=9000)
    optimizer, original = torch.optim.SGD(model.parameters(), 0), swa_utils.AveragedModel(model, **AVERAGE)
    options = {"client": client, "name": name, "optimizer": optimizer, "non_blocking": non_blocking}
    with emad.torch.AveragedModel(model, **AVERAGE, **options) as ema, contextlib.ExitStack() as views:
        saved = None
        for step in range(40):
            optimizer.step()
            train(model)
            if step == 8 or (step > 16 and draw.random() < 0.2):
                change = first_change if step == 8 else draw.choice(list(CHANGES))
                if non_blocking and change == "written through .data":
                    ema.fence()
                CHANGES[change](model)
            ema.update_parameters(model)
            original.update_parameters(model)
            event = draw.randrange(12)
            if event == 0:
                with ema.average_parameters(model):
                    pass
            elif event == 1:  # The next updates go to other slots.
                views.close()
                views.enter_context(client.view(name))
            elif event == 2:
                saved = copy.deepcopy((ema.state_dict(), original.state_dict()))
            elif event == 3 and saved:
                views.close()
                ema.load_state_dict(saved[0])
                original.load_state_dict(saved[1])
            if step % 8 == 7:
                ours, theirs = ema.module.state_dict(), original.module.state_dict()
                for key in (key for key, value in theirs.items() if value.is_floating_point()):
                    torch.testing.assert_close(ours[key], theirs[key], msg=f"{key} at step {step}")


UNCOUNTED = {
    "a row": lambda weight, held: weight.data[4321].add_(1),
    "the first element": lambda weight, held: weight.data[0, :1].add_(1),
    "the last element": lambda weight, held: weight.data[-1, -1:].add_(1),
    "a copy with one new row": lambda weight, held: weight.data.copy_(weight.index_fill(0, torch.tensor(4321), 7)),
    "a view's data": lambda weight, held: weight[4321].data.zero_(),
    "an array from before": lambda weight, held: held[4321].fill(3),
}


@pytest.mark.parametrize("write", UNCOUNTED)
def test_a_write_that_pytorch_does_not_count_is_averaged_at_once(client, name, write):
    """There are two EMAs, because the first must not hide the write from the second."""
    model = make_model(rows=20_000)
    weight, theirs = model["second"].weight, swa_utils.AveragedModel(model, **AVERAGE)
    held = weight.numpy()
    with contextlib.ExitStack() as stack:
        emas = [emad.torch.AveragedModel(model, client=client, name=name + end, **AVERAGE) for end in "ab"]
        for ema in emas:
            stack.enter_context(ema)
        for step in range(10):
            if step == 7:
                UNCOUNTED[write](weight, held)
            for ema in (*emas, theirs):
                ema.update_parameters(model)
            for ema in emas:
                ema.flush()
        for ema in emas:
            torch.testing.assert_close(ema.module["second"].weight, theirs.module["second"].weight)


@pytest.mark.parametrize("at", [2, 3])
def test_the_promise_of_non_blocking_is_checked_in_the_first_updates(client, name, at):
    """A weight that has changed once is copied from then on."""
    model = make_model(rows=20_000)
    options = {"optimizer": torch.optim.SGD(model["head"].parameters()), "non_blocking": True}
    with emad.torch.ModelEMA(model, schedule="constant:decay=0", client=client, name=name, **options) as ema:
        for step in range(1, 10):
            model["second"].weight.data[4321] += step in (at, 9)
            ema.update(model)
            ema.flush()
            with client.view(name) as view:
                assert torch.equal(view.state_dict()["second.weight"], model["second"].weight)


def test_non_blocking_notices_a_weight_that_is_trained_between_two_updates(client, name):
    model = make_model(rows=20_000)
    weight, optimizer = model["second"].weight, torch.optim.SGD(model.parameters(), 1, fused=True)
    options = {"schedule": "constant:decay=0", "optimizer": optimizer, "non_blocking": True}
    with emad.torch.ModelEMA(model, client=client, name=name, **options) as ema:
        for step in range(8):
            if step == 7:
                weight.requires_grad_()[4321].sum().backward()
            optimizer.step()
            optimizer.zero_grad()
            weight.requires_grad_(False)
            ema.update(model)
        assert torch.equal(ema.ema["second"].weight, weight)


@pytest.mark.parametrize("is_shared_by_pytorch", [True, False])
def test_a_write_by_another_process_is_averaged_at_once(client, name, is_shared_by_pytorch):
    model = make_model(rows=9000)
    weight = model["second"].weight
    if is_shared_by_pytorch:
        model.share_memory()
    else:
        weight.data = torch.frombuffer(mmap.mmap(-1, 4 * weight.numel()), dtype=weight.dtype).view_as(weight)
    values = weight.numpy()
    with emad.torch.ModelEMA(model, schedule="constant:decay=0", client=client, name=name) as ema:
        for step in range(7):
            if step == 6:
                if (child := os.fork()) == 0:
                    values[4321, 0] += 1
                    os._exit(0)
                os.waitpid(child, 0)
            ema.update(model)
        assert torch.equal(ema.ema["second"].weight, model["second"].weight)


def map_from_file(weight, path):
    """Makes a tensor a mapping of a file, as loading it with safetensors does."""
    weight.numpy().tofile(path)
    with open(path, "r+b") as file:
        memory = mmap.mmap(file.fileno(), 0, access=mmap.ACCESS_COPY)
    weight.data = torch.frombuffer(memory, dtype=weight.dtype).view_as(weight)


@pytest.mark.parametrize("at", [1, 2, 6])
def test_a_write_to_the_mapped_file_is_averaged_at_once(client, name, tmp_path, at):
    """The writer's page is dirty already, so the file keeps its modification time."""
    model, path = make_model(rows=50_000), tmp_path / "base.bin"
    map_from_file(model["second"].weight, path)
    theirs = numpy.memmap(path, "f4", "r+", shape=(50_000, 64))
    theirs[4321, 0] = 1
    with emad.torch.ModelEMA(model, schedule="constant:decay=0", client=client, name=name) as ema:
        for _ in range(at):
            ema.update(model)
            ema.flush()
        theirs[4321, 0] = 2
        ema.update(model)
        assert ema.ema["second"].weight[4321, 0] == 2


def test_frozen_weights_stay_exact_in_every_version_and_through_a_restart(own_daemon):
    model = make_model()
    with emad.Client(own_daemon.url, None) as client, emad.torch.ModelEMA(model, 0.999, tau=1, client=client) as ema:
        for step in range(12):
            train(model)
            ema.update(model)
            ema.flush()
            with client.view(ema.name) as view:
                assert torch.equal(view.state_dict()["first.weight"], model["first"].weight)
            if step == 3:  # While this version is held, updates need a slot that has never had the weights.
                held = client.view(ema.name)
            if step == 8:
                held.close()
                own_daemon.stop()
                own_daemon.start()


DROPPING = f"constant:decay={DECAY};drop=first.*"


def step_all(model):
    for parameter in model.parameters():
        parameter.data.add_(torch.randn_like(parameter))


@pytest.mark.parametrize("profiles", [{}, {"mean": "swa;drop=f*"}, {"mean": "swa"}])
def test_an_update_copies_no_tensor_that_all_profiles_drop(client, name, profiles):
    model = make_model().requires_grad_()
    expected = model["second"].weight.detach().clone()
    with emad.torch.ModelEMA(model, schedule=DROPPING, profiles=profiles, client=client, name=name) as ema:
        for step in range(6):
            step_all(model)
            model["first"].weight.data[0, 0] = 12340 + step
            ema.update(model)
            expected.lerp_(model["second"].weight.detach(), 1 - DECAY)
        ema.flush()
        assert replace_in_stages(12345, 0) == (profiles == {"mean": "swa"})
        torch.testing.assert_close(ema.state_dict()["ema"]["second.weight"], expected)


def test_weights_are_recognized_by_a_dropped_tensor_alone(client, name):
    model = make_model().requires_grad_()
    optimizer = torch.optim.Adam(model["first"].parameters())
    for job in (1, 2):
        with emad.torch.ModelEMA(model, schedule=DROPPING, optimizer=optimizer, client=client, name=name) as ema:
            optimizer.load_state_dict(optimizer.state_dict())
            for _ in range(5):
                model["first"].weight.sum().backward()
                optimizer.step()
                ema.update(model)
            assert ema.updates == 5 * job


def test_a_profile_that_is_added_gets_the_tensor_that_the_others_drop(client, name):
    model = make_model().requires_grad_()
    with emad.torch.ModelEMA(model, schedule=DROPPING, client=client, name=name) as ema:
        for step in range(5):
            if step == 4:
                ema.flush()
                client.set_profiles(name, {"last": "constant:decay=0"})
            step_all(model)
            ema.update(model)
        ema.flush()
        with client.view(name, "last") as view:
            assert torch.equal(view.state_dict()["first.weight"], model["first"].weight)
