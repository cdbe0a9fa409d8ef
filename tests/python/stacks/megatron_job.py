"""One rank of megatron-core's GPT, with its wrappers, distributed optimizer and schedules: FOLDER CASE..."""

import contextlib
import copy
import functools
import itertools
import math
import os
import sys
import types
import warnings
from pathlib import Path
from unittest import mock

os.environ["TORCHDYNAMO_DISABLE"] = "1"
warnings.filterwarnings("ignore", module="megatron|torch")

import emad.torch
import pytest
import torch
import torch.distributed as dist
from megatron.core import parallel_state
from megatron.core.dist_checkpointing.dict_utils import nested_values
from megatron.core.dist_checkpointing.mapping import (
    ShardedTensor,
    apply_factories,
    is_main_replica,
)
from megatron.core.distributed import (
    DistributedDataParallel,
    DistributedDataParallelConfig,
    finalize_model_grads,
)
from megatron.core.models.gpt import GPTModel
from megatron.core.models.gpt.gpt_layer_specs import get_gpt_layer_local_spec
from megatron.core.optimizer import OptimizerConfig, get_megatron_optimizer
from megatron.core.pipeline_parallel.schedules import get_forward_backward_func
from megatron.core.tensor_parallel.random import CudaRNGStatesTracker
from megatron.core.transformer.module import Float16Module
from megatron.core.transformer.moe import moe_utils
from megatron.core.transformer.transformer_config import TransformerConfig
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

CASES = {
    "replicas": {},
    "tensor": {"tp": 2, "bf16": True, "gated": True, "tied": True},
    "tensor-pipeline": {"tp": 2, "pp": 2, "tied": True},
    "virtual-stages": {"pp": 2, "vp": 2, "bf16": True, "tied": True},
    "experts": {"ep": 2, "gated": True},
    "grouped-experts": {"ep": 2, "gated": True, "grouped": True, "bf16": True},
    "overlap": {"tp": 2, "overlap": True},
    "bias-experts": {"ep": 2, "gated": True, "bf16": True, "bias": True},
    "bias-pipeline": {"pp": 2, "gated": True, "bf16": True, "bias": True},
    "bias-replicas": {"gated": True, "bf16": True, "bias": True},
}
BIAS = {
    "moe_router_enable_expert_bias": True, "moe_router_score_function": "sigmoid",
    "moe_router_load_balancing_type": "none",
}  # fmt: skip
SEQUENCE, VOCABULARY = 8, 64


def use_the_cpu():
    """Megatron asks for CUDA by name, and multiplies grouped experts with a CUDA library."""
    torch.cuda.current_device = lambda: "cpu"
    torch.cuda.is_current_stream_capturing = lambda: False
    for name in ("synchronize", "set_device", "empty_cache", "current_stream", "default_stream", "stream", "Stream"):
        setattr(torch.cuda, name, mock.MagicMock())
    torch.cuda.Event = mock.MagicMock()
    torch.Tensor.cuda = torch.nn.Module.cuda = lambda self, *_, **__: self
    CudaRNGStatesTracker.fork = lambda *_, **__: contextlib.nullcontext()

    def on_cpu(make, *arguments, **options):
        return make(*arguments, **{**options, "device": "cpu"} if "cuda" in str(options.get("device")) else options)

    for name in ("tensor", "zeros", "ones", "empty", "full", "arange"):
        setattr(torch, name, functools.partial(on_cpu, getattr(torch, name)))
    kind = torch.Tensor.type
    torch.Tensor.type = lambda self, *to: kind(self, *to) if to else kind(self).replace("torch.", "torch.cuda.")

    def gmm(tokens, weights, counts, trans_b):
        return torch.cat([part @ weight for part, weight in zip(tokens.split(counts.tolist()), weights)])

    with contextlib.suppress(ImportError):  # newer releases group experts only with Transformer Engine
        from megatron.core.transformer.moe import grouped_gemm_util

        grouped_gemm_util.grouped_gemm = grouped_gemm_util.ops = types.SimpleNamespace(gmm=gmm)
    exchange = dist.all_to_all_single

    def with_listed_sizes(output, given, output_split_sizes=None, input_split_sizes=None, **options):
        sizes = (one if one is None else list(map(int, one)) for one in (output_split_sizes, input_split_sizes))
        return exchange(output, given, *sizes, **options)

    dist.all_to_all_single = with_listed_sizes  # it moves them from the GPU to NumPy, but leaves tensors of the CPU
    moe_utils.te_general_gemm = None  # it is undefined without Transformer Engine


class Job:
    def __init__(
        self, tp=1, pp=1, vp=None, ep=1, bf16=False, gated=False, tied=False, grouped=False, overlap=False, seed=1,
        bias=False, vocabulary=VOCABULARY,
    ):  # fmt: skip
        if not parallel_state.model_parallel_is_initialized():
            parallel_state.initialize_model_parallel(tp, pp, vp, expert_model_parallel_size=ep)
        torch.manual_seed(seed + 10 * parallel_state.get_pipeline_model_parallel_rank())
        dtype, experts = torch.bfloat16 if bf16 else torch.float32, 4 if ep > 1 or bias else None
        self.config = config = TransformerConfig(
            num_layers=4, hidden_size=16, num_attention_heads=4, use_cpu_initialization=True, hidden_dropout=0,
            attention_dropout=0, params_dtype=dtype, pipeline_dtype=dtype, bf16=bf16, batch_p2p_comm=False,
            tensor_model_parallel_size=tp, pipeline_model_parallel_size=pp, virtual_pipeline_model_parallel_size=vp,
            expert_model_parallel_size=ep, num_moe_experts=experts, moe_grouped_gemm=grouped,
            add_bias_linear=not experts, gated_linear_unit=gated, activation_func=torch.nn.functional.silu,
            finalize_model_grads_func=finalize_model_grads, **(BIAS if bias else {}),
        )  # fmt: skip
        layer = get_gpt_layer_local_spec(num_experts=experts, moe_grouped_gemm=grouped)
        self.gpts = [
            GPTModel(
                config, layer, vocabulary, SEQUENCE, share_embeddings_and_output_weights=tied, vp_stage=stage,
                pre_process=parallel_state.is_pipeline_first_stage(stage is None, stage),
                post_process=parallel_state.is_pipeline_last_stage(stage is None, stage),
            )
            for stage in (range(vp) if vp else [None])
        ]  # fmt: skip
        wrapping = DistributedDataParallelConfig(
            use_distributed_optimizer=True, overlap_grad_reduce=overlap, overlap_param_gather=overlap,
            grad_reduce_in_fp32=True,
        )  # fmt: skip
        converted = [Float16Module(config, gpt) if bf16 else gpt for gpt in self.gpts]
        self.model = [DistributedDataParallel(config, wrapping, one) for one in converted]
        optimizing = OptimizerConfig(
            lr=0.01, use_distributed_optimizer=True, bf16=bf16, params_dtype=dtype, clip_grad=0.0,
            overlap_param_gather=overlap,
        )  # fmt: skip
        self.optimizer, self.overlaps = get_megatron_optimizer(optimizing, self.model), overlap

    def tensors(self):
        chunks = torch.nn.ModuleList(self.gpts)
        biases = {key: value for key, value in chunks.named_buffers() if key.endswith("expert_bias")}
        return {**dict(chunks.named_parameters()), **biases}

    def weights(self):
        return {key: value.detach() for key, value in self.tensors().items()}

    def forward(self, step, forward_only=False):
        def loss_of(losses):
            return losses.float().mean(), {}

        def forward_step(batches, chunk):
            tokens, mask = next(batches), torch.ones(1, 1, SEQUENCE, SEQUENCE, dtype=torch.bool).triu(1)
            return chunk(tokens[:, :-1], torch.arange(SEQUENCE).expand(2, -1), mask, labels=tokens[:, 1:]), loss_of

        chance = torch.Generator().manual_seed(10 * step + parallel_state.get_data_parallel_rank())
        batches = torch.randint(VOCABULARY, (2, 2, SEQUENCE + 1), generator=chance)
        get_forward_backward_func()(
            forward_step_func=forward_step, data_iterator=[iter(batches) for _ in self.model], model=self.model,
            num_microbatches=2, seq_length=SEQUENCE, micro_batch_size=2, forward_only=forward_only,
        )  # fmt: skip

    def step(self, step, gathers=True):
        for chunk in self.model:
            chunk.zero_grad_buffer()
        self.optimizer.zero_grad()
        self.forward(step)
        self.optimizer.step()
        if gathers:
            self.gather()

    def gather(self):
        for chunk in self.model if self.overlaps else ():
            chunk.start_param_sync(force_sync=True)

    def optimizer_tensors(self):
        """The float32 shards of the parameters, and Adam's state."""
        inner = [one.optimizer for one in self.optimizer.chained_optimizers]
        return inner, [tensor for one in inner for group in one.param_groups for tensor in group["params"]]

    def save(self, path):
        inner, shards = self.optimizer_tensors()
        torch.save([self.weights(), [one.state_dict() for one in inner], [one.detach() for one in shards]], path)

    def load(self, path):
        (weights, states, values), (inner, shards) = torch.load(path), self.optimizer_tensors()
        for key, weight in self.weights().items():
            weight.copy_(weights[key])
        for one, state in zip(inner, states):
            one.load_state_dict(state)
        for shard, value in zip(shards, values):
            shard.data.copy_(value)

    def whole(self, values):
        """The tensors of Megatron's checkpoint of a model with these weights, put together by Megatron's own slices."""
        for key, tensor in self.tensors().items():
            tensor.data = values[key]
        state = {number: gpt.sharded_state_dict() for number, gpt in enumerate(self.gpts)}
        apply_factories(state)
        shards = [one for one in nested_values(state) if isinstance(one, ShardedTensor)]
        shards = [one for one in shards if is_main_replica(one.replica_id)]
        everybody = [None] * dist.get_world_size()
        # As lists, because Megatron 0.21 replaces the unpickling of tensors by a call that PyTorch 2.16 refuses.
        own = [(one.key, one.global_shape, slices_of(one), one.data.tolist()) for one in shards]
        dist.all_gather_object(everybody, own)
        found = {}
        for key, shape, where, data in itertools.chain(*everybody):
            found.setdefault(key, torch.full(shape, math.nan))[where] = torch.tensor(data)
        return found


def slices_of(shard):
    stacked = shard.prepend_axis_num
    runs = zip(shard.global_offset[stacked:], shard.local_shape)
    return (*shard.global_offset[:stacked], *(slice(begin, begin + count) for begin, count in runs))


def without_record(state):
    """As an earlier release has saved it."""
    del state["ema"]._metadata[""]["emad"]["placement"]
    return state


def run(folder, case):
    rank = int(os.environ["RANK"])
    create, update, save, load = from_guide("## Megatron").splitlines()

    def with_ema(job):
        names = {"emad": emad, "torch": torch, "NAME": folder.name, "rank": rank, "checkpoint": folder}
        names.update(model=job.model, optimizer=job.optimizer)
        exec(create, names)  # noqa: S102
        return names["ema"], lambda line: exec(line, names)  # noqa: S102

    def check(job, ema, step):
        """The raw weights are those without emad. The swapped ones and a reader's are the in-process EMA."""
        raw, averages, whole = torch.load(folder / f"expected-{step}-{rank}.pt")
        with ema.average_parameters(job.model), torch.no_grad():
            assert_same(job.weights(), {key: value.to(raw[key].dtype) for key, value in averages.items()})
            job.forward(0, forward_only=True)
        assert_same(job.weights(), raw)
        check_reader(ema, folder, lambda: whole)

    def without_emad():
        job = Job(**case)
        ema = InProcess(job.weights())
        for step in range(1, LAST + 1):
            job.step(step)
            ema.update(job.weights())
            if step in (SAVED - 1, LAST):
                expected = job.weights(), ema.values, Job(**case).whole(ema.values)
                torch.save(expected, folder / f"expected-{step}-{rank}.pt")

    def killed():
        job = Job(**case)
        ema, do = with_ema(job)
        for step in range(1, KILLED + 1):
            job.step(step)
            do(update)
            score(ema)
            if step == SAVED - 1:
                check(job, ema, step)
            if step == SAVED:
                job.save(folder / f"job-{rank}.pt")
                do(save)
        ema.flush()
        die()

    def resumed():
        job = Job(**case, seed=2)
        ema, do = with_ema(job)
        job.load(folder / f"job-{rank}.pt")
        if case.keys() & {"tp", "pp", "ep"}:
            for other in (0, dist.get_world_size() - 1 - rank):
                with pytest.raises(emad.Error, match="another rank"):
                    ema.load_state_dict(torch.load(folder / f"ema-{other}.pt"))
            with pytest.raises(emad.Error, match="one rank's shard|that is not in the model|has no values for"):
                ema.load_state_dict(without_record(torch.load(folder / "ema-0.pt")))
        do(load)
        for step in range(SAVED + 1, LAST + 1):
            job.step(step)
            do(update)
        check(job, ema, LAST)
        check_scores(folder.name)
        if not os.environ["EMAD_NODES"]:
            evaluator = Job(**case, seed=3)
            with emad.Client() as client, client.view(folder.name) as view:
                view.load_into(evaluator.model)
            with ema.average_parameters(job.model):
                assert_same(evaluator.weights(), job.weights())

    def other_uses():
        check_overlap(case, folder.name)
        check_other_classes(case, folder.name)
        check_a_name_for_each_shard(case, folder)
        if not case:
            check_a_run_of_an_earlier_release(folder.name)
        if case.get("overlap"):
            check_late_gather(case, folder.name)

    for job in (without_emad, killed, resumed, other_uses):
        start(job, folder, is_killed=job is killed)


def check_overlap(case, name):
    from overlap import STEPS, copies_overlap

    job = Job(**case)
    with emad.torch.ModelEMA(job.model, optimizer=job.optimizer, non_blocking=True, name=f"{name}/overlap") as ema:
        # A rank that has only replicas of others' weights copies nothing.
        with copies_overlap() if dist.get_rank() == 0 else contextlib.nullcontext():
            for step in range(STEPS):
                job.step(step)
                ema.update(job.model)
        ema.flush()
        dist.barrier()


def check_other_classes(case, name):
    for kind, update in (("AveragedModel", "update_parameters"), ("ModelEmaV3", "update")):
        job = Job(**case)
        latest = {"schedule": "constant:decay=0,form=mul-add", "optimizer": job.optimizer}
        latest["group"] = dist.group.WORLD if kind == "AveragedModel" else None
        with getattr(emad.torch, kind)(job.model, name=f"{name}/{kind}", **latest) as ema:
            job.step(1)
            getattr(ema, update)(job.model)
            state = copy.deepcopy(ema.state_dict())
            expected = {key: value.clone() for key, value in job.weights().items()}
            job.step(2)
            getattr(ema, update)(job.model)
            ema.load_state_dict(state)
            with ema.average_parameters(job.model):
                assert_same(job.weights(), expected)
            dist.barrier()


def check_a_name_for_each_shard(case, folder):
    job, rank = Job(**case), dist.get_rank()
    chunk = job.model[0].module
    options = {"decay": 0.9, "tau": 3, "optimizer": job.optimizer, "name": f"{folder.name}/rank-{rank}"}
    with emad.torch.ModelEMA(chunk, **options) as ema:

        def own():
            return {key[2:]: value for key, value in job.tensors().items() if key.startswith("0.")}

        expected = InProcess(own())
        for step in (1, 2):
            job.step(step)
            ema.update(chunk)
            expected.update(own())
            ema.load_state_dict(ema.state_dict())
        with emad.Client() as client, client.view(ema.name) as view:
            assert_same({key: view.tensor(key) for key in expected.values}, expected.values)


def check_a_run_of_an_earlier_release(name):
    """That has registered a model without model parallelism by the names in the module."""
    job, options = Job(), {"name": f"{name}/earlier", "schedule": "constant:decay=0.5"}
    (gpt,) = job.gpts
    with mock.patch("emad._ema.setup.is_placeable", lambda _: False), emad.torch.ModelEMA(gpt, **options) as ema:
        job.step(1)
        ema.update(gpt)
        expected = ema.state_dict()["ema"]
        dist.barrier()
    dist.barrier()
    with emad.torch.ModelEMA(gpt, optimizer=job.optimizer, resume="must", **options) as ema:
        assert ema.updates == 1 and not ema.is_sharded
        assert_same(ema.state_dict()["ema"], expected)
        dist.barrier()


def check_late_gather(case, name):
    job = Job(**case)
    (gpt,) = job.gpts
    with emad.torch.ModelEMA(gpt, optimizer=job.optimizer, name=f"{name}/late", schedule="constant:decay=0.5") as ema:
        job.step(1, gathers=False)
        with pytest.warns(emad.ModelWarning, match="one step old.*start_param_sync"):
            ema.update(gpt)
        of_list = emad.torch.ExponentialMovingAverage(gpt.parameters(), 0.5)
        swaps = ema.average_parameters(gpt).__enter__, of_list.average_parameters().__enter__, of_list.store, ema.ema
        for swap in swaps:
            with pytest.raises(emad.ArgumentError, match="would corrupt the weights.*start_param_sync"):
                swap()
        job.step(2, gathers=False)
        ema.update(gpt)  # the warning comes once


if __name__ == "__main__":
    use_the_cpu()
    for name in sys.argv[2:]:
        Path(sys.argv[1], name).mkdir(exist_ok=True)
        run(Path(sys.argv[1], name), CASES[name])
