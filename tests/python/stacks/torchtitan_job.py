"""One rank of torchtitan's Trainer with its own checkpointer, and the subclass of the guide: FOLDER CASE..."""

import dataclasses
import logging
import os
import sys
import types
import warnings
from pathlib import Path
from unittest import mock

import torch
import torch._dynamo
import torch._inductor.config
from stack_jobs import (
    KILLED,
    LAST,
    SAVED,
    InProcess,
    assert_same,
    check_reader,
    check_scores,
    die,
    from_guide,
    score,
    start,
)
from torch.distributed.fsdp import FSDPModule

CASES = {
    "fsdp": {},
    "tensor": {"tensor_parallel_degree": 2},
    "pipeline": {"pipeline_parallel_degree": 2, "pipeline_parallel_schedule": "1F1B"},
    "interleaved": {"pipeline_parallel_degree": 2, "pipeline_parallel_schedule": "Interleaved1F1B"},
    "experts": {"expert_parallel_degree": 2},
}
SEQUENCE = 8


def use_the_cpu():
    """Replaces what needs a GPU: its statistics, Triton's kernels, FlexAttention, and NCCL's average."""
    sys.modules["torchtitan.distributed.minimal_async_ep.kernels"] = mock.MagicMock()
    torch._utils._get_available_device_type = lambda: "cpu"
    torch.cpu.get_device_name = lambda *_: "cpu"
    torch.cpu.get_device_properties = lambda *_: types.SimpleNamespace(total_memory=1 << 30)
    torch.cpu.reset_peak_memory_stats = torch.cpu.empty_cache = lambda *_: None
    torch.cpu.memory_stats = lambda *_: {}
    from torchtitan.tools import utils

    utils.get_local_device, utils.get_peak_flops = lambda: torch.device("cpu"), lambda *_: 1e12
    from torchtitan.distributed import utils as distributed
    from torchtitan.models.common import attention, decoder

    def attend(self, q_BLNH, k_BLNH, v_BLNH, *, scale=None, enable_gqa=False, **_):  # torchtitan reads these names
        heads = (one.transpose(-3, -2) for one in (q_BLNH, k_BLNH, v_BLNH))
        options = {"scale": scale, "is_causal": True, "enable_gqa": enable_gqa}
        return torch.nn.functional.scaled_dot_product_attention(*heads, **options).transpose(-3, -2)

    attention.FlexAttention.forward = attend
    decoder.Decoder.get_attention_masks = lambda *_, **__: None
    distributed.set_pg_timeouts = lambda **_: None
    divide = FSDPModule.set_gradient_divide_factor

    def divide_after_sum(module, factor):
        divide(module, factor)
        module.set_force_sum_reduction_for_comms(True)

    FSDPModule.set_gradient_divide_factor = divide_after_sum


use_the_cpu()
from torchtitan.components.dataloader import BaseDataLoader
from torchtitan.models.deepseek_v3.config_registry import deepseek_v3_debugmodel
from torchtitan.models.llama3.config_registry import llama3_debugmodel
from torchtitan.trainer import Trainer


class Tokens(BaseDataLoader):
    @dataclasses.dataclass(kw_only=True, slots=True)
    class Config(BaseDataLoader.Config):
        pass

    def __init__(self, config, *, dp_rank, local_batch_size, **_):
        self.step, self.rank, self.rows = 0, dp_rank, local_batch_size

    def __iter__(self):
        while True:
            self.step += 1
            chance = torch.Generator().manual_seed(10 * self.step + self.rank)
            tokens = torch.randint(200, (self.rows, SEQUENCE + 1), generator=chance)
            positions = torch.arange(SEQUENCE).repeat(self.rows, 1)
            yield {"input": tokens[:, :-1].clone(), "positions": positions}, tokens[:, 1:].clone()

    def state_dict(self):
        return {"step": self.step}

    def load_state_dict(self, state):
        self.step = state["step"]


def config_of(case, folder):
    config = deepseek_v3_debugmodel() if "expert_parallel_degree" in case else llama3_debugmodel()
    config.dump_folder = config.hf_assets_path = str(folder)
    config.dataloader, config.tokenizer = Tokens.Config(), types.SimpleNamespace(build=lambda **_: None)
    del config.model_spec.model.layers[2:]
    training, checkpoint = config.training, config.checkpoint
    training.steps, training.seq_len, training.local_batch_size = LAST, SEQUENCE, 2
    training.disable_cuda_graphs, training.mixed_precision_param = True, "float32"
    config.debug.seed, config.optimizer.implementation, config.lr_scheduler.decay_ratio = 1, "for-loop", 0.5
    config.parallelism = dataclasses.replace(config.parallelism, spmd_backend="partial_dtensor", **case)
    config.comm.train_timeout_seconds = 600
    checkpoint.enable, checkpoint.interval, checkpoint.async_mode = True, SAVED, "async"
    return config


def weights_of(trainer):
    """Whole tensors of this rank's stages, by their names in memory."""
    found = {}
    for part in trainer.model_parts:
        for path, layer in part.named_modules():
            buffers = {key: one for key, one in layer._buffers.items() if key not in layer._non_persistent_buffers_set}
            for key, one in {**layer._parameters, **buffers}.items():
                if one is not None:
                    name = f"{path}.{key}".replace("_checkpoint_wrapped_module.", "").lstrip(".")
                    found[name] = (one.full_tensor() if hasattr(one, "full_tensor") else one).detach().clone()
    return found


def train(trainer, after_step):
    step = trainer.train_step
    trainer.train_step = lambda batches: (step(batches), after_step())
    if trainer.parallel_dims.pp_enabled:  # torchtitan splits the batch, which PyTorch 2.13's schedules do themselves
        schedule = trainer.pp_schedule.step

        def unsplit(arg_mbs, kwarg_mbs, target_mbs, **options):
            inputs = [torch.cat([one[0] for one in arg_mbs])] if arg_mbs else []
            positions = torch.cat([one["positions"] for one in kwarg_mbs])
            target = torch.cat(target_mbs) if target_mbs else None
            return schedule(*inputs, target=target, positions=positions, **options)

        trainer.pp_schedule.step = unsplit
    trainer.train()
    trainer.close()


def run(folder, case):
    rank, names = int(os.environ["RANK"]), {"NAME": folder.name}
    exec(from_guide("## torchtitan"), names)  # noqa: S102

    def check(trainer):
        """The raw weights are those without emad. The swapped ones and a reader's are the in-process EMA."""
        everybody = [torch.load(path) for path in sorted(folder.glob(f"expected-{trainer.step}-*.pt"))]
        raw, averages = everybody[rank]
        with trainer.ema.average_parameters(trainer.model_parts):
            assert_same(weights_of(trainer), averages)
        assert_same(weights_of(trainer), raw)
        check_reader(trainer.ema, folder, lambda: {key: value for _, one in everybody for key, value in one.items()})

    def without_emad():
        trainer = Trainer(config_of(case, folder / "without"))
        ema = InProcess(weights_of(trainer))

        def after_step():
            ema.update(weights_of(trainer))
            if trainer.step in (SAVED - 1, LAST):
                torch.save([weights_of(trainer), ema.values], folder / f"expected-{trainer.step}-{rank}.pt")

        train(trainer, after_step)

    def killed():
        trainer = names["TrainerWithEMA"](config_of(case, folder))

        def after_step():
            score(trainer.ema)
            if trainer.step == SAVED - 1:
                check(trainer)
            if trainer.step == KILLED:
                trainer.checkpointer.maybe_wait_for_saving()
                trainer.ema.flush()
                die()

        train(trainer, after_step)

    def resumed():
        reasons, handler = [], logging.Handler()
        handler.emit = lambda record: reasons.append(getattr(record, "reason", ""))
        logging.getLogger("emad").addHandler(handler)
        trainer, steps = names["TrainerWithEMA"](config_of(case, folder)), []
        train(trainer, lambda: steps.append(trainer.step))
        assert steps == [*range(SAVED + 1, LAST + 1)] and "other_state" not in reasons, (steps, reasons)
        check(trainer)
        check_scores(folder.name)

    def overlapping():
        from overlap import STEPS, copies_overlap

        config, names["NAME"] = config_of(case, folder / "overlap"), f"{folder.name}/overlap"
        config.training.steps, config.checkpoint.interval = STEPS, STEPS
        with copies_overlap():
            train(names["TrainerWithEMA"](config), lambda: None)

    for job in (without_emad, killed, resumed, overlapping):
        start(job, folder, is_killed=job is killed)


if __name__ == "__main__":
    warnings.filterwarnings("ignore", module="torch")
    for name in sys.argv[2:]:
        Path(sys.argv[1], name).mkdir(exist_ok=True)
        run(Path(sys.argv[1], name), CASES[name])
