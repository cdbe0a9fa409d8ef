"""nn.DataParallel on two GPUs, against the original classes. PyTorch's replicate() also runs on the CPU."""

import contextlib
import copy
import importlib
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest

torch = pytest.importorskip("torch")

import devices
import emad.torch
import peers

device = devices.device
REPLICATION = importlib.import_module("torch.nn.parallel.replicate")
ORIGINALS = {
    "AveragedModel": lambda: torch.optim.swa_utils.AveragedModel,
    "ModelEmaV3": peers.timm_class,
    "EMA": peers.ema_pytorch_class,
}
OPTIONS = {"ModelEmaV3": {"decay": 0.99}, "EMA": {"update_every": 1, "update_after_step": 0}}


def broadcast_by(send):
    """Replaces NCCL's broadcast. As there, the first replica shares the module's tensors."""

    def broadcast(tensors, _devices, detach=False):
        first = [tensor.detach() if detach else tensor.view_as(tensor) for tensor in tensors]
        return [first, list(map(send, first))]

    return mock.patch.object(REPLICATION, "_broadcast_coalesced_reshape", broadcast)


def on_two_cpus(module, batch):
    """The second replica gets float64, which mixes with no other dtype, just as a device mixes with no other."""
    with broadcast_by(lambda tensor: tensor.double() if tensor.is_floating_point() else tensor.clone()):
        replicas = REPLICATION.replicate(module, [0, 1], detach=not torch.is_grad_enabled())
    with ThreadPoolExecutor(2) as threads:
        halves = threads.map(lambda replica, half: replica(half), replicas, (batch[:4], batch[4:].double()))
        return torch.cat([half.to(batch.dtype) for half in halves])


def on_two_gpus(module, batch):
    with broadcast_by(lambda tensor: tensor.cuda(1)) if devices.KIND == "emulated" else contextlib.nullcontext():
        return torch.nn.DataParallel(module, [0, 1])(batch)


class Task(torch.nn.Module):
    def __init__(self, net, make):
        super().__init__()
        self.net, self.ema = net, make(net)
        self.has_teacher = not hasattr(self.ema, "ema_model")

    def forward(self, batch):
        return self.net(batch) + (self.ema.eval()(batch) if self.has_teacher else 0)


def job(kind, call, net, is_held, **options):
    """Returns the outputs of three calls, with an update before each, and the EMA's final state."""
    task = Task(copy.deepcopy(net), lambda net: kind(net, **OPTIONS.get(kind.__name__, {}), **options))
    ema, outputs, weight = task.to(net[0].weight.device).ema, [], net[0].weight
    for step in range(3):
        with torch.no_grad():
            task.net[0].weight.mul_(1.3)
        update = ema.update if hasattr(ema, "update") else ema.update_parameters
        update(*[task.net] * task.has_teacher)
        with torch.set_grad_enabled(step == 1):
            batch = torch.arange(32.0).sin().view(8, 4).to(weight)
            outputs.append(call(task if is_held else getattr(ema, "ema_model", ema), batch).detach().cpu())
    state = {key: value.cpu().clone() for key, value in ema.state_dict().items() if torch.is_tensor(value)}
    getattr(ema, "close", lambda: None)()
    return outputs, state


@pytest.mark.parametrize("is_held", [False, True], ids=["wrapped", "submodule"])
@pytest.mark.parametrize("kind", ORIGINALS)
@pytest.mark.parametrize("call", [on_two_cpus, pytest.param(on_two_gpus, marks=devices.cuda_only)])
def test_data_parallel_gives_the_originals_values_and_rounds_no_ema(request, client, call, kind, is_held):
    net = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.BatchNorm1d(4))
    if call is on_two_gpus:
        request.getfixturevalue("device")
        if torch.cuda.device_count() < 2:
            pytest.skip("needs two GPUs")
        net.cuda()
    ours = getattr(emad.torch, kind)
    if not (is_held and kind == "EMA"):  # PyTorch cannot replicate ema_pytorch's own class.
        wanted = job(ORIGINALS[kind](), call, net, is_held)
        torch.testing.assert_close(job(ours, call, net, is_held, client=client), wanted)
    # The originals round a 16-bit EMA, so the oracle for that is the same job on one device.
    net = net[:1].bfloat16()
    found, wanted = (job(ours, way, net, is_held, client=client)[1] for way in (call, torch.nn.Module.__call__))
    torch.testing.assert_close(found, wanted, rtol=0, atol=0)
