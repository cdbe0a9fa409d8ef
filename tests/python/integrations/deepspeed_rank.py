"""One rank of trainings with DeepSpeed, of which test_deepspeed.py starts two. Prints the stages of ZeRO that were right."""

import contextlib
import functools
import os
import sys
import warnings
from pathlib import Path

sys.path.append(str(Path(__file__).parents[1] / "support"))
os.environ.update(DS_ACCELERATOR="cpu", TORCHDYNAMO_DISABLE="1", LOCAL_RANK=os.environ["RANK"])

import deepspeed
import emad.torch
import pytest
import torch
import torch.distributed as dist
from accelerate import Accelerator
from accelerate.utils.deepspeed import DeepSpeedOptimizerWrapper
from deepspeed.moe.layer import MoE
from deepspeed.pipe import PipelineModule
from frozen_shards import check_frozen_base
from overlap import STEPS, copies_overlap
from torch import nn

deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # DeepSpeed would compile this operator first
deepspeed.init_distributed(dist_backend="gloo")
Accelerator(cpu=True)
warnings.simplefilter("error", emad.ResumeWarning)
warnings.simplefilter("error", emad.ModelWarning)


def whole(model: nn.Module) -> dict[str, torch.Tensor]:
    with deepspeed.zero.GatheredParameters(list(model.parameters())):
        return {name: parameter.detach().clone() for name, parameter in model.named_parameters()}


def check(stage: int, seed: int) -> None:
    torch.manual_seed(seed)
    net = nn.Sequential(nn.Linear(5, 7), nn.ReLU(), nn.Linear(7, 3))
    model, optimizer, _, _ = deepspeed.initialize(
        model=net,
        optimizer=torch.optim.AdamW(net.parameters(), lr=0.01),
        config={
            "train_micro_batch_size_per_gpu": 4,
            "zero_allow_untested_optimizer": True,
            "zero_optimization": {"stage": stage, "stage3_param_persistence_threshold": 0},
        },
    )
    optimizer = DeepSpeedOptimizerWrapper(optimizer)  # its step() does nothing: DeepSpeed's engine changes the weights
    expected = whole(net)
    generator = torch.Generator().manual_seed(dist.get_rank())
    options = {"optimizer": optimizer, "non_blocking": True, "schedule": "constant:decay=0.75"}
    with emad.torch.ModelEMA(model, name=f"zero{stage}", **options) as ema:
        # Without shards of the weights only rank 0 copies them.
        with copies_overlap() if stage == 3 or dist.get_rank() == 0 else contextlib.nullcontext():
            for _ in range(STEPS):
                model.backward(model(torch.randn(4, 5, generator=generator)).square().mean())
                model.step()
                ema.update(model)
                for name, tensor in whole(net).items():
                    expected[name] += (tensor - expected[name]) * 0.25
        raw = whole(net)
        with ema.average_parameters(model):
            averaged = whole(net)
        assert all(torch.equal(averaged[name], tensor) for name, tensor in expected.items())
        assert all(torch.equal(tensor, raw[name]) for name, tensor in whole(net).items())
        state = ema.state_dict()["ema"]
        assert len(state) == len(expected)
        for name, tensor in state.items():
            found = tensor.full_tensor() if hasattr(tensor, "full_tensor") else tensor
            assert torch.equal(found, expected[name.removeprefix("module.")]), name
    if seed:
        check_writes_in_a_swap(model, f"writes{stage}")


def check_writes_in_a_swap(model: deepspeed.DeepSpeedEngine, name: str) -> None:
    """The raw weights come back, without a warning."""
    raw, layer = whole(model), model.module[0]

    def gathered(factor: int) -> None:
        with deepspeed.zero.GatheredParameters(list(model.parameters()), modifier_rank=0):
            layer.weight.data.mul_(factor)

    def in_forward() -> None:
        with layer.register_forward_hook(lambda *_: layer.weight.div_(2).sum(), prepend=True):
            layer(torch.ones(4, 5))

    for write in (lambda: gathered(1), lambda: gathered(2), in_forward):
        ema = emad.torch.ModelEMA(model, name=name, resume="never")
        with ema, warnings.catch_warnings(record=True) as heard:
            warnings.simplefilter("always")
            for _ in range(2):
                with ema.average_parameters(model), torch.no_grad():
                    model(torch.ones(4, 5))
                    write()
                    model(torch.ones(4, 5))
        assert not any(one.category is emad.ModelWarning for one in heard), name
        assert all(torch.equal(tensor, raw[key]) for key, tensor in whole(model).items())
        dist.barrier()


def experts(seed: int) -> deepspeed.DeepSpeedEngine:
    torch.manual_seed(seed + dist.get_rank())
    net = nn.Sequential(MoE(8, nn.Linear(8, 8), num_experts=2, ep_size=2))
    return deepspeed.initialize(
        model=net, optimizer=torch.optim.SGD(net.parameters(), 0.1), config={"train_batch_size": 8}
    )[0]


def train_experts(
    model: deepspeed.DeepSpeedEngine, ema: emad.torch.ModelEMA, expected: list[torch.Tensor]
) -> list[torch.Tensor]:
    for _ in range(3):
        model.backward(model(torch.randn(4, 4, 8))[0].square().mean())
        model.step()
        ema.update(model)
        expected = [before + (now.detach() - before) * 0.25 for before, now in zip(expected, model.parameters())]
    with ema.average_parameters(model), torch.no_grad():
        model(torch.randn(4, 4, 8))
        assert all(map(torch.equal, model.parameters(), expected))
    return expected


def check_experts(directory: str) -> None:
    """One name is refused. With a name for each shard, the job validates, saves a checkpoint, trains on, and resumes from it."""
    model, rank = experts(0), dist.get_rank()
    with pytest.raises(ValueError, match="deepspeed_experts.*its own name"):
        emad.torch.ModelEMA(model, name="experts")
    with pytest.raises(ValueError, match="its own name"):
        emad.torch.EMAModel(model.parameters(), name="experts")  # it registers only at its first step
    options = {"name": f"experts-{rank}", "schedule": "constant:decay=0.75"}
    with emad.torch.ModelEMA(model, **options) as ema:
        saved = train_experts(model, ema, [one.detach().clone() for one in model.parameters()])
        model.save_checkpoint(directory)
        torch.save(ema.state_dict(), f"{directory}/ema-{rank}.pt")
        train_experts(model, ema, saved)
    model = experts(10)
    model.load_checkpoint(directory)
    with emad.torch.ModelEMA(model, **options) as ema:
        ema.load_state_dict(torch.load(f"{directory}/ema-{rank}.pt"))
        train_experts(model, ema, saved)
        assert ema.updates == 6


def check_pipeline() -> None:
    """The engine is refused on all ranks, and what the error names works."""
    net = PipelineModule([nn.Linear(4, 4), nn.Linear(4, 2)], 2, loss_fn=nn.MSELoss(), partition_method="uniform")
    optimizer, config = torch.optim.AdamW(net.parameters(), lr=0.1), {"train_micro_batch_size_per_gpu": 4}
    engine = deepspeed.initialize(model=net, optimizer=optimizer, config=config)[0]
    for model in (engine, engine.module):
        with pytest.raises(ValueError, match=r"\[engine\.module\]"):
            emad.torch.ModelEMA(model, name="pipeline")
    before = {name: own.detach().clone() for name, own in net.named_parameters()}
    with emad.torch.ModelEMA([engine.module], name="pipeline", schedule="constant:decay=0.5") as ema:
        engine.train_batch(iter([(torch.randn(4, 4), torch.randn(4, 2))]))
        ema.update([engine.module])
        with emad.Client() as client, client.view("pipeline", min_step=1) as view:
            assert len(view) == 4
            for name, own in net.named_parameters():
                torch.testing.assert_close(view.tensor(name), (before[name] + own) / 2)


def check_frozen_partitions() -> None:
    torch.manual_seed(0)
    net = nn.Sequential()
    net.base, net.head = nn.Embedding(40_000, 64).requires_grad_(False), nn.Linear(64, 3)
    config = {"train_batch_size": 16, "zero_allow_untested_optimizer": True, "zero_optimization": {"stage": 3}}
    model = deepspeed.initialize(model=net, optimizer=torch.optim.AdamW(net.head.parameters()), config=config)[0]

    def step() -> None:
        model.backward(model(torch.arange(8)).square().mean())
        model.step()

    gathered = functools.partial(deepspeed.zero.GatheredParameters, [*net.parameters()], modifier_rank=0)
    check_frozen_base(model, net, model.optimizer, step, gathered)


for stage in (1, 2, 3):
    for seed in (0, 1):  # the second is a rerun under the same name
        check(stage, seed)
        dist.barrier()
    if dist.get_rank() == 0:
        print(f"ZeRO-{stage}", flush=True)
check_frozen_partitions()
check_experts(sys.argv[1])
check_pipeline()
dist.destroy_process_group()
