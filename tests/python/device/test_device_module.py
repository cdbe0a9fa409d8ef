"""On a GPU the averaged module takes no memory during training, or costs what the original's does."""

import copy
import gc

import pytest

torch = pytest.importorskip("torch")

import devices
import emad.torch
from devices import DEVICE, capturing, cuda_only, new_graph, not_real
from ema_classes import KINDS, Training, plain
from torch import nn

client, device = devices.client, devices.device

pytestmark = pytest.mark.filterwarnings("error::emad.DaemonWarning")


def wide():
    return nn.Sequential(nn.Linear(3, 512), nn.Linear(512, 512), nn.Linear(512, 3))


def allocated():
    torch.accelerator.synchronize()
    return torch.cuda.memory_allocated()


def change(model):
    with torch.no_grad():
        torch._foreach_add_(list(model.parameters()), 0.01)


@cuda_only
@pytest.mark.parametrize("kind", KINDS)
def test_a_validation_and_a_kept_state_dict_leave_nothing_on_the_gpu(device, client, kind):
    training = Training(kind, layers=wide, place=DEVICE, client=client, device_buffer=0)
    with training.ema as ema:
        training.train(4).ema.flush()
        before = allocated()
        training.shown()
        assert allocated() > before + (1 << 20)
        checkpoint = ema.state_dict()
        expected = plain(checkpoint.get("shadow_params") or checkpoint.get("module.0.bias", []))
        training.train(1).ema.flush()
        assert allocated() < before + 4096
        assert plain(checkpoint.get("shadow_params") or checkpoint.get("module.0.bias", [])) == expected


@pytest.mark.parametrize("kind", ["AveragedModel", "EMA", "ExponentialMovingAverage"])
def test_a_kept_state_dict_follows_a_held_module(device, client, kind):
    training = Training(kind, layers=wide, place=DEVICE, client=client)
    with training.ema as ema:
        kept = training.train(4).kind.shown(ema)
        state = ema.state_dict()
        training.train(2)
        shadows = state.get("shadow_params") or [one for key, one in state.items() if key.startswith(("module", "ema"))]
        assert plain(shadows) == plain(kept)


@not_real
@pytest.mark.parametrize("kind", KINDS)
def test_a_held_module_never_makes_the_host_wait(device, client, kind):
    model = nn.Sequential(*(nn.Linear(4, 4) for _ in range(5))).to(DEVICE)
    with KINDS[kind].make(model, client=client) as ema:
        KINDS[kind].update(ema, model)
        kept = KINDS[kind].shown(ema)
        for step in range(140):
            change(model)
            device.counts()
            KINDS[kind].update(ema, model)
            assert step < 3 or device.counts().host_waits == 0
            ema._engine.reader.flush()  # The test's verdict must not depend on how far the daemon lags.
            torch.accelerator.synchronize()
        with client.view(ema.name) as view:
            assert sorted(plain(kept), key=str) == sorted(plain(list(view.state_dict().values())), key=str)


@not_real
def test_a_held_module_takes_few_more_operations_than_the_original(device, client):
    model = nn.Sequential(*(nn.Linear(4, 4) for _ in range(50))).to(DEVICE)
    original = copy.deepcopy(model).requires_grad_(False)

    def operations(update, count):
        device.counts()
        for _ in range(count):
            update()
            ema._engine.reader.flush()
            torch.accelerator.synchronize()
        return device.counts().jobs / count

    with emad.torch.ModelEmaV3(model, 0.9, client=client) as ema, torch.no_grad():
        operations(lambda: ema.update(model), 8)
        unheld = operations(lambda: ema.update(model), 8)
        kept = ema.module
        operations(lambda: ema.update(model), 3)
        held = operations(lambda: ema.update(model), 64)
        theirs = operations(lambda: torch._foreach_lerp_(list(original.parameters()), list(model.parameters()), 0.1), 2)
        assert kept is ema.module and held - unheld <= 1.2 * theirs


@pytest.mark.parametrize("before", [3, 34])
def test_a_hidden_write_reaches_other_processes_within_100_updates(device, client, before):
    model = nn.Linear(64, 64).to(DEVICE)
    with emad.torch.ModelEMA(model, 0.999, tau=0, client=client) as ema:
        weight = ema.ema.weight
        for step in range(before + 100):
            if step == before:
                weight.data[:2].copy_(weight.data[:2].flip(0))
                expected = weight.cpu()
            ema.update(model)
        ema._engine.reader.flush()
        with client.view(ema.name) as view:
            torch.testing.assert_close(view.tensor("weight"), weight.cpu())
            assert (view.tensor("weight") - expected).abs().max() < (
                view.tensor("weight") - model.weight.cpu()
            ).abs().max()


@pytest.mark.parametrize("form", ["lerp", "mul-add", "sub", "fused", "divide", "mul-fused", "sub-fused"])
def test_each_form_has_the_daemons_bits(device, client, form):
    model = nn.Linear(64, 64).to(DEVICE)
    with emad.torch.ModelEMA(model, schedule=f"constant:decay=0.93,form={form}", client=client) as ema:
        weight = ema.ema.weight
        for _ in range(9):
            model.weight.data.add_(torch.randn(64, 64).to(DEVICE))
            ema.update(model)
        ema._engine.reader.flush()
        with client.view(ema.name) as view:
            assert torch.equal(view.tensor("weight"), weight.cpu())


def test_a_rounding_error_of_the_gpu_is_no_write(device, client):
    model = nn.Linear(64, 64).to(DEVICE)
    with emad.torch.ModelEMA(model, 0.9, tau=0, client=client) as ema:
        weight = ema.ema.weight
        for _ in range(5):
            change(model)
            ema.update(model)
        expected = weight.cpu()
        weight.data.mul_(1 + 2e-7)
        assert torch.equal(ema.state_dict()["ema"]["weight"], expected)
        assert torch.equal(ema.ema.weight.cpu(), expected)


@cuda_only
@pytest.mark.parametrize("part", ["layer", "weight"])
def test_a_graph_of_a_part_that_the_script_has_dropped_replays_the_current_ema(device, client, part):
    model = nn.Sequential(nn.Linear(8, 8), nn.Linear(8, 8)).to(DEVICE)
    inputs, graph = torch.eye(8).to(DEVICE), new_graph()
    with emad.torch.ModelEMA(model, 0.5, tau=0, client=client) as ema, torch.no_grad():
        layer = ema.ema[0]
        layer(inputs)
        weight = layer.weight
        with capturing(graph):
            outputs = layer(inputs) - layer.bias if part == "layer" else weight.T * 1
        del layer, weight
        gc.collect()
        for _ in range(6):
            change(model)
            ema.update(model)
        graph.replay()
        torch.testing.assert_close(outputs.cpu().T, ema.state_dict()["ema"]["0.weight"])


@cuda_only
@pytest.mark.parametrize("was_freed", [False, True])
def test_a_capture_may_be_the_first_to_ask_for_the_module(device, client, was_freed):
    model, inputs, graph = nn.Linear(8, 8, bias=False).to(DEVICE), torch.eye(8).to(DEVICE), new_graph()
    with emad.torch.ModelEMA(model, 0.5, tau=0, client=client) as ema, torch.no_grad():
        (ema.ema if was_freed else model)(inputs)
        for _ in range(4):
            change(model)
            ema.update(model)
        with capturing(graph):
            outputs = ema.ema(inputs)
        for _ in range(6):
            graph.replay()
            torch.testing.assert_close(outputs.cpu().T, ema.state_dict()["ema"]["weight"])
            change(model)
            ema.update(model)
