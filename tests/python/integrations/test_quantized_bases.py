"""LoRA on a frozen base that bitsandbytes or torchao has quantized: train, validate, checkpoint and resume."""

import sys
from pathlib import Path

import emad.torch
import pytest
import torch
from ema_classes import KINDS
from peers import library
from test_released import check_distributed_checkpoints, released  # noqa: F401
from torch import nn
from whole_models import Job, check_every_way

HALF = "constant:decay=0.5"
pytestmark = [pytest.mark.long, pytest.mark.filterwarnings("ignore:emad. ignoring", "ignore:torch.distributed is disa")]


@pytest.fixture(autouse=True)
def quantizers(monkeypatch):
    monkeypatch.syspath_prepend(Path(sys.prefix) / "tested")  # tests/setup.sh gets them


def eight_bits():
    return library("bitsandbytes").nn.Linear8bitLt(256, 64, has_fp16_weights=False).to("cpu")


def four_bits(repacks=False, **options):
    """On a CPU with AVX512-BF16, bitsandbytes repacks the weight at its first evaluation, and rounds the scales.

    That changes the layer's shape and its later results, also without emad. A validated job then cannot be compared
    with one that was not validated, so the layer does not repack by default, as on a GPU.
    """
    layer = library("bitsandbytes").nn.Linear4bit(256, 64, compute_dtype=torch.float32, **options).to("cpu")
    layer.support_avx512bf16_for_cpu &= repacks
    return layer


def by_torchao(config):
    quantization, layer = library("torchao.quantization"), nn.Linear(256, 64)
    quantization.quantize_(layer, getattr(quantization, config)())
    return layer


class NF4Linear(nn.Linear):
    def __init__(self):
        super().__init__(256, 64, bias=False)
        self.weight = nn.Parameter(library("torchao.quantization").to_nf4(self.weight.detach()), requires_grad=False)

    def forward(self, x):
        return sys.modules[type(self.weight).__module__].linear_nf4(x, self.weight)


BASES = {
    "bitsandbytes-8": eight_bits,
    "bitsandbytes-4": lambda: four_bits(quant_type="nf4"),
    "bitsandbytes-4-in-bfloat16": lambda: four_bits(quant_storage=torch.bfloat16),
    "torchao-int8": lambda: by_torchao("Int8WeightOnlyConfig"),
    "torchao-float8": lambda: by_torchao("Float8WeightOnlyConfig"),
    "torchao-nf4": NF4Linear,
}


class LoRA(nn.Module):
    def __init__(self, base):
        super().__init__()
        self.base, self.down, self.up = base.requires_grad_(False), nn.Linear(256, 2), nn.Linear(2, 64)

    def forward(self, x):
        x = x.repeat(1, 32) / 4
        return self.base(x) + self.up(self.down(x))


@pytest.mark.quick(*map("-".join, zip(BASES, KINDS)))
@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("base", BASES)
def test_every_way_out_gives_a_whole_model(client, run, name, tmp_path, base, kind):
    # torch.distributed.checkpoint cannot load all of torchao's tensors, also without emad.
    options = {"client": client, "run": run, "name": name, "folder": tmp_path, "is_distributed": "torchao" not in base}
    check_every_way(kind, lambda: LoRA(BASES[base]()), HALF, (), ("base.weight",), **options)


# The EMAModel of diffusers raises when a parameter changes its shape, and so does emad's.
@pytest.mark.parametrize("kind", [kind for kind in KINDS if kind != "EMAModel"])
def test_validation_may_repack_the_base(client, name, kind):
    if not library("bitsandbytes.functional").has_avx512bf16():
        pytest.skip("bitsandbytes repacks weights only on a CPU with AVX512-BF16")
    job = Job(kind, lambda: LoRA(four_bits(repacks=True, quant_type="nf4")), HALF, (), client=client, name=name)
    with job.ema:
        shape = job.model.base.weight.shape
        for step in range(1, 5):
            job.train(step, step).check(job.module())
            with job.swapped():
                job.check(job.model)
        assert job.model.base.weight.shape != shape


@pytest.mark.parametrize("kind", ["AveragedModel", "ModelEmaV3"])
def test_a_state_has_all_scales_of_four_bits(client, name, kind):
    job = Job(kind, lambda: LoRA(four_bits()), HALF, (), client=client, name=name)
    with job.ema:
        assert job.ema.state_dict().keys() - {"n_averaged"} == job.model.state_dict(prefix="module.").keys()


@pytest.mark.parametrize("base", BASES)
def test_the_module_gets_a_base_that_is_exchanged_later(client, name, base):
    job = Job("ModelEMA", lambda: LoRA(BASES[base]()), HALF, (), client=client, name=name)
    with job.ema:
        kept, other = job.module(), BASES[base]()
        job.model.base.weight = other.weight
        job.train(1, 2).check(kept)


@pytest.mark.quick
def test_a_run_in_which_an_earlier_release_stored_the_base_resumes(client, name):
    model = LoRA(eight_bits())
    state = {key: value.detach() for key, value in model.named_parameters()}
    with client.trainer(name, state, profiles={"ema": HALF}) as trainer:
        trainer.push(1, state, wait=True)
    with emad.torch.ModelEMA(model, schedule=HALF, name=name, client=client, resume="must") as ema:
        expected = model.eval()(Job.batch(0))
        ema.update(model)
        assert ema.updates == 2
        ema.load_state_dict(ema.state_dict())
        torch.testing.assert_close(ema.ema(Job.batch(0)), expected)


EIGHT_BITS = """
import bitsandbytes

def make():
    base = bitsandbytes.nn.Linear8bitLt(64, 8, has_fp16_weights=False).to("cpu").requires_grad_(False)
    return torch.nn.Sequential(base, torch.nn.Linear(8, 2))

options = [{}, {"schedule": "tf"}, {"schedule": "constant:decay=0.5;drop=0.*"}]
options += [{"profiles": {"further": schedule}} for schedule in ("swa", "tf")]
cases = [(kind, make, one) for kind in ("ModelEMA", "AveragedModel", "ModelEmaV3", "EMA") for one in options]
"""


def test_distributed_checkpoints_of_the_last_release_load(released, daemon, name, tmp_path):  # noqa: F811
    library("bitsandbytes")
    check_distributed_checkpoints(released, daemon.url, name, tmp_path, EIGHT_BITS)
