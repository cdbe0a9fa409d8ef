"""Each class on the device against its original on the CPU, over the zoo and through every way of reading, bit for bit.

The model trains on the CPU, and its twin on the device gets the same weights, so that no kernel's rounding takes part.
"""

import copy
import itertools

import pytest

torch = pytest.importorskip("torch")

import devices
import emad.torch
import zoo
from devices import DEVICE, cuda_only, on_cpu
from test_zoo import CASES, assert_agrees, expected_of, loaded

client, device = devices.client, devices.device

# A full copy on the device, pieces, and no buffer; with and without non_blocking=True.
WAYS = list(itertools.product(("auto", 300, 0), (True, False)))


def all_cases():
    """Each class with each model, and each class and each model with each way."""
    for (row, kind), (column, name) in itertools.product(enumerate(zoo.ZOO), enumerate(CASES)):
        way = WAYS[(row + column) % len(WAYS)]
        yield pytest.param(
            CASES[name], kind, *way, id=f"{name}-{kind}", marks=[pytest.mark.long] * (row % len(CASES) != column)
        )


def state_on_cpu(module):
    return {key: on_cpu(value) for key, value in module.state_dict().items()}


@pytest.mark.parametrize(("case", "kind", "device_buffer", "knows_optimizer"), list(all_cases()))
def test_every_way_of_reading_gives_the_original_s_values(
    device, client, name, tmp_path, case, kind, device_buffer, knows_optimizer
):
    model, twin = zoo.build(kind), devices.moved(zoo.build(kind))
    optimizer = torch.optim.SGD(twin.parameters(), 0.1)  # it changes nothing without gradients, but waits for the copy
    widened = zoo.without_float8(model)
    original = case.make(case.original(), widened)
    if case.name == "ModelEMA" and kind in ("extra-state", "tied", "shared-layer"):  # as in test_zoo.py
        original.ema.state_dict = lambda: dict([*original.ema.named_parameters(), *original.ema.named_buffers()])
    options = {
        "name": name,
        "client": client,
        "device_buffer": device_buffer,
        "optimizer": optimizer if knows_optimizer else None,
        "non_blocking": knows_optimizer,
    }
    with case.make(getattr(emad.torch, case.name), twin, **options) as ema:
        for step in zoo.steps(model, 6):
            optimizer.step()
            twin.load_state_dict(model.state_dict())
            case.update(original, widened, step)
            case.update(ema, twin, step)
            if step == 3:
                ema.load_state_dict(copy.deepcopy(ema.state_dict()))
        vars(getattr(original, "ema", original)).pop("state_dict", None)
        expected, raw = expected_of(case, original, model), state_on_cpu(twin)

        if case.state is not None:  # before there is an averaged module
            assert_agrees("state_dict", loaded(kind, case.state(ema)).state_dict(), expected)
        if case.has_buffers:
            ema.save(tmp_path / "ema.pt")
            assert_agrees(
                "a file", loaded(kind, torch.load(tmp_path / "ema.pt", weights_only=True)).state_dict(), expected
            )
        if case.swapped is not None:
            with case.swapped(ema, twin):
                assert_agrees("average_parameters", state_on_cpu(twin), expected)
        assert_agrees("the raw weights", state_on_cpu(twin), raw)
        assert_agrees("the module", state_on_cpu(case.module(ema, twin)), expected)
        ema.load_state_dict(ema.state_dict())
        case.copy_to(ema, twin)
        expected.update(
            (key, value)
            for key, value in raw.items()
            if isinstance(value, torch.Tensor) and not value.is_floating_point()
        )
        assert_agrees("copy_to", state_on_cpu(twin), expected)


@pytest.mark.parametrize(
    "kind", ["AveragedModel", pytest.param("ModelEmaV3", marks=cuda_only), "ExponentialMovingAverage", "EMA"]
)
def test_the_original_on_the_device_loads_a_state_and_gives_it_back(device, client, name, kind):
    case, model = CASES[kind], zoo.build("batch-norm").to(DEVICE)
    original = case.make(case.original(), model)
    with case.make(getattr(emad.torch, kind), model, name=name, client=client) as ema:
        for step in range(1, 5):
            model.load_state_dict(zoo.build("batch-norm", seed=step).state_dict())
            case.update(ema, model, step)
        original.load_state_dict(ema.state_dict())
    with case.make(getattr(emad.torch, kind), model, name=f"{name}-back", client=client) as ema:
        ema.load_state_dict(original.state_dict())
        ema.state_dict()  # timm's state has no count, so the daemon gets it with the next read or update
        with client.view(name) as first, client.view(f"{name}-back") as second:
            assert devices.differences(second.state_dict(), first.state_dict()) == []


def test_a_state_that_lacks_a_tensor_is_refused_or_leaves_its_average(device, client, name):
    model = torch.nn.Linear(2, 2).to(DEVICE)
    with emad.torch.AveragedModel(model, name=name, client=client) as ema:
        ema.update_parameters(model)
        before = ema.state_dict()
        torch.nn.init.zeros_(model.bias)
        partial = {"n_averaged": before["n_averaged"], "module.weight": torch.ones(2, 2)}
        assert ema.load_state_dict(partial, strict=False).missing_keys == ["module.bias"]
        assert devices.differences(ema.state_dict(), {**before, **partial}) == []
        with pytest.raises(RuntimeError, match="Missing key.*module.bias"):
            ema.load_state_dict(partial)
        assert ema.module.weight.device == model.weight.device
