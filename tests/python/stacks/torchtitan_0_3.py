"""torchtitan 0.3 on the CPU, for torchtitan_job.py."""

import dataclasses
import sys
import types
from unittest import mock

import torch
from stack_jobs import from_guide
from torchtitan_cpu import SEQUENCE, Batches, attention_of, use_the_cpu

sys.modules["torchtitan.distributed.minimal_async_ep.kernels"] = mock.MagicMock()  # Triton's
use_the_cpu()
from torchtitan.components.dataloader import BaseDataLoader
from torchtitan.models.common import attention, decoder
from torchtitan.models.deepseek_v3.config_registry import deepseek_v3_debugmodel
from torchtitan.models.llama3.config_registry import llama3_debugmodel


def attend(self, q_BLNH, k_BLNH, v_BLNH, *, scale=None, **_):  # torchtitan reads these names
    return attention_of((q_BLNH, k_BLNH, v_BLNH), scale)


attention.FlexAttention.forward = attend
decoder.Decoder.get_attention_masks = lambda *_, **__: None


class Tokens(Batches, BaseDataLoader):
    @dataclasses.dataclass(kw_only=True, slots=True)
    class Config(BaseDataLoader.Config):
        pass

    def __init__(self, config, *, dp_rank, local_batch_size, **_):
        self.rank, self.rows = dp_rank, local_batch_size

    def __iter__(self):
        while True:
            tokens, positions = self.tokens(self.rows), torch.arange(SEQUENCE).repeat(self.rows, 1)
            yield {"input": tokens[:, :-1].clone(), "positions": positions}, tokens[:, 1:].clone()


def example():
    """The guide's, with the names that it gives for this release."""
    return from_guide("## torchtitan").replace("self.engine.optim.", "self.").replace("self.engine", "self")


def earlier_example():
    """What jobs have that followed the guide for this release: the key "ema", and no start from loaded weights."""
    return example().replace('["emad"]', '["ema"]').replace("self.ema.updates == 0", "False")


def config_of(case, folder, steps, **saving):
    config = deepseek_v3_debugmodel() if "expert_parallel_degree" in case else llama3_debugmodel()
    config.dump_folder = config.hf_assets_path = str(folder)
    config.dataloader, config.tokenizer = Tokens.Config(), types.SimpleNamespace(build=lambda **_: None)
    del config.model_spec.model.layers[2:]
    training = config.training
    training.steps, training.seq_len, training.local_batch_size = steps, SEQUENCE, 2
    training.disable_cuda_graphs, training.mixed_precision_param = True, "float32"
    config.debug.seed, config.optimizer.implementation, config.lr_scheduler.decay_ratio = 1, "for-loop", 0.5
    config.parallelism = dataclasses.replace(config.parallelism, spmd_backend="partial_dtensor", **case)
    config.comm.train_timeout_seconds = 600
    config.checkpoint = dataclasses.replace(config.checkpoint, enable=True, async_mode="async", **saving)
    return config


def engine_of(trainer):
    """What has the model and the checkpointer."""
    return trainer


def step_of(trainer):
    return trainer.step


def prepare(trainer):
    if trainer.parallel_dims.pp_enabled:  # torchtitan splits the batch, which PyTorch 2.13's schedules do themselves
        schedule = trainer.pp_schedule.step

        def unsplit(arg_mbs, kwarg_mbs, target_mbs, **options):
            inputs = [torch.cat([one[0] for one in arg_mbs])] if arg_mbs else []
            positions = torch.cat([one["positions"] for one in kwarg_mbs])
            target = torch.cat(target_mbs) if target_mbs else None
            return schedule(*inputs, target=target, positions=positions, **options)

        trainer.pp_schedule.step = unsplit
