"""What torchtitan and Megatron do on GPUs only: hooks that communicate over NCCL, and a single work queue."""

import warnings

import pytest

torch = pytest.importorskip("torch")

import devices
import emad.torch
from awkward import Gathered
from conftest import FOLDERS, TESTS
from devices import DEVICE, cuda_only
from emad._device import pieces, snapshot
from ranks import run_ranks

client, device = devices.client, devices.device


@cuda_only
@pytest.mark.parametrize(("queues", "count"), [("1", 1), ("8", 0)])
def test_a_single_work_queue_is_logged_once(device, client, name, monkeypatch, caplog, queues, count):
    monkeypatch.setenv("CUDA_DEVICE_MAX_CONNECTIONS", queues)
    snapshot._log_one_queue.cache_clear()
    model = torch.nn.Linear(4, 4, device=DEVICE)
    with warnings.catch_warnings():
        warnings.simplefilter("error", emad.PerformanceWarning)
        for options in ({}, {"optimizer": torch.optim.SGD(model.parameters(), 0.1)}):
            with emad.torch.ModelEMA(model, client=client, **options) as ema:
                ema.update(model)
    assert caplog.text.count("CUDA_DEVICE_MAX_CONNECTIONS=1") == count


def run_on_ranks(daemon, function):
    program = f"import sys; sys.path += {[str(TESTS), *FOLDERS]}; import {__name__} as t; t.{function.__name__}()"
    run_ranks(daemon, ["-c", program])


@cuda_only
@pytest.mark.long
def test_hooks_communicate_in_a_group_that_takes_no_tensors_of_the_cpu(device, own_daemon):
    run_on_ranks(own_daemon, as_rank)


def as_rank():
    from torch.distributed.fsdp import fully_shard

    devices.join_ranks(DEVICE)
    models = []
    for seed in (0, 1):
        torch.manual_seed(seed)
        models.append(fully_shard(Gathered().to(DEVICE)))
    with emad.torch.ModelEMA(models[0], name="saved") as saved, emad.torch.ModelEMA(models[1], name="loaded") as loaded:
        saved.update(models[0])
        state = saved.state_dict()
        assert state["ema"]["top"].to_local().is_cpu
        loaded.load_state_dict(state)
        with saved.average_parameters(models[0]), loaded.average_parameters(models[1]):
            assert torch.equal(*(model.both.to_local().cpu() for model in models))
    torch.distributed.destroy_process_group()


class Passing(torch.nn.Sequential):
    def state_dict(self, *arguments, **options):
        return super().state_dict(*arguments, **options)


class Turning(torch.nn.Sequential):
    """Saves its matrices with the rows in another order, for which it gathers and distributes them by itself."""

    def __init__(self, *layers):
        super().__init__(*layers)
        self.register_buffer("order", torch.arange(WIDTH).flip(0), persistent=False)

    def turned(self, state):
        from torch.distributed.tensor import distribute_tensor

        return {
            key: distribute_tensor(value.full_tensor()[self.order], value.device_mesh, value.placements)
            for key, value in state.items()
        }

    def state_dict(self, *arguments, **options):
        return self.turned(super().state_dict(*arguments, **options))

    def load_state_dict(self, state, strict=True):
        return super().load_state_dict(self.turned(state), strict)


WIDTH, LAYERS = 256, 64


def test_a_models_own_way_of_saving_takes_no_gpu_memory_that_grows_with_it(device, own_daemon):
    run_on_ranks(own_daemon, save_and_load)


def save_and_load():
    from torch.distributed.fsdp import fully_shard

    devices.join_ranks(DEVICE)
    layer_bytes = 4 * WIDTH * WIDTH
    pieces.PIECE_BYTES = layer_bytes // 4  # so that tensors are gathered in several pieces
    for kind in (Passing, Turning):
        models = []
        for seed in (0, 1):
            torch.manual_seed(seed)
            layers = (torch.nn.Linear(WIDTH, WIDTH, bias=False) for _ in range(LAYERS))
            models.append(fully_shard(kind(*layers).to(DEVICE)))
        options = {"schedule": "constant:decay=0", "device_buffer": layer_bytes}
        with emad.torch.ModelEMA(models[0], **options) as saved, emad.torch.ModelEMA(models[1], **options) as loaded:
            saved.update(models[0])
            saved.flush()
            memory = devices.Memory()
            state = saved.state_dict()
            loaded.load_state_dict(state)
            # A shard is 32 layers. Gloo's threads let go of a collective's tensors a moment after it has ended.
            assert memory.peak() <= 8 * layer_bytes, (kind, memory.peak())
            for key, value in models[0].state_dict().items():
                assert state["ema"][key].to_local().is_cpu
                assert torch.equal(state["ema"][key].to_local(), value.to_local().cpu())
            loaded.copy_to(models[1])
            for first, second in zip(*(model.parameters() for model in models)):
                assert torch.equal(first.to_local().cpu(), second.to_local().cpu())
    torch.distributed.destroy_process_group()
