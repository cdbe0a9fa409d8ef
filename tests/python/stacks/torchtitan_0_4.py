"""torchtitan 0.4 on the CPU, for torchtitan_job.py."""

import dataclasses
import types

import torch
from stack_jobs import from_guide
from torchtitan_cpu import SEQUENCE, Batches, attention_of, use_the_cpu

use_the_cpu()
from torchtitan.components.checkpointer import CheckpointManager
from torchtitan.components.data.loader import BaseDataLoader
from torchtitan.components.data.types import TokenizedTrainingMicrobatch
from torchtitan.components.optim import EMA
from torchtitan.models.common.attention.attention import FlexInnerAttention
from torchtitan_recipes.tests.models.deepseek_v3 import deepseek_v3_debugmodel
from torchtitan_recipes.tests.models.llama3 import llama3_debugmodel


def attend(self, q_THK, k_THK, v_THV, *, scale=None, **_):  # torchtitan reads these names
    return attention_of((q_THK, k_THK, v_THV), scale)


def all_to_all(outputs, inputs, group=None, async_op=False):
    """Gloo exchanges tensors of different sizes only as parts of a single one."""
    sizes = [len(one) for one in outputs]
    received = torch.cat(outputs)
    torch.distributed.all_to_all_single(received, torch.cat(inputs), sizes, [len(one) for one in inputs], group)
    for output, part in zip(outputs, received.split(sizes)):
        output.copy_(part)


torch.distributed.all_to_all = all_to_all
FlexInnerAttention.forward = attend
FlexInnerAttention.Config.build_attention_metadata = lambda *_, **__: 0


class Tokens(Batches, BaseDataLoader):
    @dataclasses.dataclass(kw_only=True, slots=True)
    class Config(BaseDataLoader.Config):
        pass

    def __init__(self, config, *, dp_rank, **_):
        self.rank = dp_rank

    def __iter__(self):
        while True:
            tokens = self.tokens()
            yield TokenizedTrainingMicrobatch(
                input=tokens[:-1].clone(), labels=tokens[1:].clone(), positions=torch.arange(SEQUENCE),
                padding_mask=torch.zeros(SEQUENCE, dtype=torch.bool), loss_token_counts=torch.tensor(SEQUENCE),
                routing_token_counts=torch.tensor([SEQUENCE]),
            )  # fmt: skip


def example():
    return from_guide("## torchtitan")


def config_of(case, folder, steps, **saving):
    """torchtitan keeps its own EMA too, which emad's must not disturb."""
    parallelism = dataclasses.replace(llama3_debugmodel().parallelism, num_pp_microbatches=2, **case)
    recipe = deepseek_v3_debugmodel if "expert_parallel_degree" in case else llama3_debugmodel
    config = recipe(seq_len=SEQUENCE, attn_backend="flex", parallelism=parallelism)
    config.dump_folder = config.hf_assets_path = str(folder)
    config.dataloader, config.tokenizer = Tokens.Config(), types.SimpleNamespace(build=lambda **_: None)
    del config.model.layers[2:]
    training = config.training
    training.steps, training.num_tokens_per_microbatch_per_dp_rank = steps, SEQUENCE
    training.disable_cuda_graphs, training.mixed_precision_param = True, "float32"
    config.debug.seed, config.optim.lr_scheduler.decay_ratio, config.comm.train_timeout_seconds = 1, 0.5, 600
    config.optim.ema = EMA.Config(decays=[0.5])
    config.checkpointer = CheckpointManager.Config(async_mode="async", **saving)
    return config


def engine_of(trainer):
    """What has the model and the checkpointer."""
    return trainer.engine


def step_of(trainer):
    return trainer.engine.num_completed_steps


def prepare(trainer):
    """This release trains as it is."""
