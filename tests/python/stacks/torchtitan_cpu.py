"""Lets torchtitan train on the CPU. torchtitan_0_3.py and torchtitan_0_4.py have what differs between releases."""

import os
import types

import torch
import torch._dynamo
import torch._inductor.config
from torch.distributed.fsdp import FSDPModule

SEQUENCE = 8


def use_the_cpu():
    """Replaces what needs a GPU: its statistics, compiled kernels, and NCCL's average."""
    os.environ["TORCHDYNAMO_DISABLE"] = "1"
    torch._utils._get_available_device_type = lambda: "cpu"
    torch.cpu.get_device_name = lambda *_: "cpu"
    torch.cpu.get_device_properties = lambda *_: types.SimpleNamespace(total_memory=1 << 30)
    torch.cpu.reset_peak_memory_stats = torch.cpu.empty_cache = lambda *_: None
    torch.cpu.memory_stats = lambda *_: {}
    from torchtitan.tools import utils

    utils.get_local_device, utils.get_peak_flops = lambda: torch.device("cpu"), lambda *_: 1e12
    from torchtitan.distributed import utils as distributed

    distributed.set_pg_timeouts = lambda **_: None
    divide = FSDPModule.set_gradient_divide_factor

    def divide_after_sum(module, factor):
        divide(module, factor)
        module.set_force_sum_reduction_for_comms(True)

    FSDPModule.set_gradient_divide_factor = divide_after_sum


def attention_of(tensors, scale):
    """In place of FlexAttention, for queries, keys and values."""
    heads = (one.transpose(-3, -2) for one in tensors)
    options = {"scale": scale, "is_causal": True, "enable_gqa": True}
    return torch.nn.functional.scaled_dot_product_attention(*heads, **options).transpose(-3, -2)


class Batches:
    """The part of a data loader that both releases have: tokens that depend on the step and the rank alone."""

    step = rank = 0

    def tokens(self, *rows):
        self.step += 1
        chance = torch.Generator().manual_seed(10 * self.step + self.rank)
        return torch.randint(200, (*rows, SEQUENCE + 1), generator=chance)

    def state_dict(self):
        return {"step": self.step}

    def load_state_dict(self, state):
        self.step = state["step"]
