"""A resume and a swap move no more bytes than they must, and set_optimizer() takes no more memory than optimizer=."""

import collections

import pytest

torch = pytest.importorskip("torch")

import devices
import emad.torch
from conftest import chance
from devices import DEVICE
from ema_classes import KINDS
from emad._device.pieces import all_to_cpu
from emad._ema.trainer import EngineTrainer
from test_device_memory import unit  # noqa: F401
from torch.utils._python_dispatch import TorchDispatchMode

client, device = devices.client, devices.device


class Copies(TorchDispatchMode):
    """Counts the bytes that this thread copies, by whether the source and the target are on the CPU."""

    def __init__(self):
        super().__init__()
        self.bytes = collections.Counter()

    def __torch_dispatch__(self, operator, _types, arguments=(), options=None):
        result, name = operator(*arguments, **options or {}), operator.overloadpacket.__name__
        if name in ("copy_", "_to_copy", "clone"):
            self.bytes[arguments[name == "copy_"].is_cpu, result.is_cpu] += result.nbytes
        return result


def model_of(count):
    sizes = count // 2, 3, count // 2, 5
    model = torch.nn.ParameterList(torch.randn(size).to(DEVICE) for size in sizes)
    return model, torch.optim.SGD(model.parameters(), 0.1)


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16, torch.float64])
def test_the_checksum_of_shards_on_the_device_is_that_of_the_c_library(device, client, name, dtype):
    draw, tensors, pieces = chance(), {}, {}
    for key in "zebra", "absent", "several", "ant", "whole", "buffer":
        shape = [draw.randint(2, 20) for _ in range(draw.randint(1, 3))]
        offset = [draw.randint(1, extent // 2) for extent in shape]
        tensors[key] = torch.randn([extent - begin for extent, begin in zip(shape, offset)]).to(dtype).to(DEVICE)
        if key == "several":
            tensors[key] = [tensors[key], torch.randn(offset).to(dtype).to(DEVICE)]
            pieces[key] = [emad.Piece(shape, offset), emad.Piece(shape, [0] * len(shape))]
        elif key != "whole":
            pieces[key] = [] if key == "absent" else emad.Piece(shape, offset)
    tensors["transposed"], tensors["scalar"] = torch.randn(30, 20).to(DEVICE).t(), torch.randn(()).to(DEVICE)
    with EngineTrainer(client, name, tensors, pieces=pieces, buffers=["buffer"], world=2, device=True) as trainer:
        assert trainer.checksum_of(tensors) == trainer.checksum_of(all_to_cpu(tensors)) != 0


@pytest.mark.parametrize("is_sharded", [False, True])
def test_a_resume_downloads_the_model_once(device, client, one_process, name, is_sharded):
    model, optimizer = model_of(2**20)
    group = torch.distributed.group.WORLD if is_sharded else None
    options = {"tau": 1, "optimizer": optimizer, "name": name, "client": client, "group": group}
    with emad.torch.ModelEMA(model, **options) as ema:
        ema.update(model)
        state = ema.state_dict()
    with Copies() as copies, emad.torch.ModelEMA(model, **options) as ema:
        ema.load_state_dict(state)
        model.load_state_dict(model.state_dict())
        optimizer.step()
        ema.flush()
    assert round(copies.bytes[False, True] / 2**20) == 4  # A new run would start from the constructor's weights.


def test_a_swap_restores_the_weights_straight_from_pinned_memory(device, client):
    model, optimizer = model_of(2**20)
    with emad.torch.ModelEMA(model, optimizer=optimizer, client=client) as ema:
        raw = [one.detach().add_(1).cpu() for one in model]
        with Copies() as copies, ema.average_parameters(model):
            copies.bytes.clear()
    assert copies.bytes[True, True] < 100 and all(map(torch.equal, raw, (one.cpu() for one in model)))


@pytest.mark.parametrize("kind", KINDS)
def test_set_optimizer_leaves_the_buffer_that_the_argument_does(device, client, unit, kind):  # noqa: F811
    (model, optimizer), taken = model_of(40 * unit), {}
    for way in "never", "argument", "call":
        memory = devices.Memory()
        options = {"optimizer": optimizer if way == "argument" else None, "non_blocking": way != "never"}
        with KINDS[kind].make(model, client=client, **options) as ema:
            if way == "call":
                ema.set_optimizer(optimizer)
            optimizer.step()
            KINDS[kind].update(ema, model)
            ema.flush()
            taken[way] = round(memory.now() / unit)
    assert 0 < taken["call"] == taken["argument"] <= 32 and taken["never"] == 0
