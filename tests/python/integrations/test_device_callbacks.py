"""Both callbacks resume exactly on the device: each pair of values of test_callback_resume.py, with every way to spread a model.

The frameworks allow some of these ways on CUDA only. As a program this file is one rank.
"""

from __future__ import annotations

import contextlib
import functools
import importlib.util
import itertools
import os
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

if __name__ == "__main__":
    sys.path[:0] = sys.argv.pop(1).split(":")

import pytest
import torch

pytest.importorskip("lightning")
pytest.importorskip("transformers")

import devices
import emad.lightning
import emad.transformers
from conftest import IMPORT_PATH, WAIT_SECONDS
from devices import DEVICE, KIND
from emad._ema.write_check import CHECKED_STEPS
from gathers import NoWholeTensors
from lightning import pytorch as pl
from lightning.pytorch import strategies
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins.environments import LightningEnvironment
from ranks import run_ranks
from resume_cases import Case, pairwise
from simulated_lightning import Simulated, SimulatedDDP
from test_callback_resume import (
    AXES,
    SAVED,
    STEPS,
    CallbackBench,
    Scored,
    ScoredShards,
    fit,
    lightning_trainer,
)
from test_transformers import CONFIG, texts
from torch.distributed.tensor import Replicate, parallel
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

device = devices.device

TOPOLOGIES = {"lightning": ["single", "ddp", "fsdp2", "tensor"], "trainer": ["single"]}
if DEVICE == "cuda":
    ZERO = ["zero3"] if importlib.util.find_spec("deepspeed") else []
    TOPOLOGIES = {
        "lightning": [*TOPOLOGIES["lightning"], "fsdp", *ZERO],
        "trainer": ["single", "ddp", "fsdp2", "fsdp", *ZERO],
    }
ALL = [
    case
    for case in itertools.starmap(
        Case, itertools.product(*AXES._replace(topology=("single", "ddp", "fsdp2", "tensor", "fsdp", "zero3")))
    )
    if case.topology in TOPOLOGIES[case.kind]
    and (case.way == "state" or (case.kind == "lightning" and case.topology in ("fsdp2", "tensor", "fsdp")))
    and (case.dtype == "float32" or DEVICE == "cuda")  # the simulated device has no normalization for 16 bits
]
PAIRWISE = pairwise(ALL)


class TensorParallel(Scored):
    def configure_model(self) -> None:
        plan = {layer: parallel.ColwiseParallel(output_layouts=Replicate()) for layer in ("0", "3")}
        parallel.parallelize_module(self.layers, self.device_mesh["tensor_parallel"], plan)

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), lr=0.1, foreach=False)  # only some of the parameters are DTensors


class Words(torch.nn.Module):
    """For the simulated device, which lacks some of Llama's operators."""

    def __init__(self) -> None:
        super().__init__()
        self.layers = torch.nn.Sequential(torch.nn.Embedding(CONFIG["vocab_size"], 4), torch.nn.Linear(4, 1))

    def forward(self, input_ids: torch.Tensor, labels: torch.Tensor) -> dict[str, torch.Tensor]:
        return {"loss": (self.layers(input_ids).squeeze(-1) - labels).square().mean()}


def zero3() -> dict[str, Any]:
    return {
        "train_micro_batch_size_per_gpu": 4, "zero_allow_untested_optimizer": True,
        "zero_optimization": {
            "stage": 3, "stage3_param_persistence_threshold": 0, "reduce_bucket_size": 4096, "stage3_gather_16bit_weights_on_model_save": True,
        },
    }  # fmt: skip


def with_lightning(case: Case, folder: Path, dtype: torch.dtype, resumed: Path | None, **options: Any) -> Path:
    is_split = case.way == "dcp"
    net = {"fsdp2": ScoredShards, "tensor": TensorParallel}.get(case.topology, Scored)(with_buffers=not case.is_sharded)
    strategy = {
        "single": lambda: strategies.SingleDeviceStrategy(torch.device(DEVICE, 0)),
        "ddp": strategies.DDPStrategy if DEVICE == "cuda" else SimulatedDDP,
        "fsdp2": lambda: strategies.ModelParallelStrategy(2, 1, save_distributed_checkpoint=is_split),
        "tensor": lambda: strategies.ModelParallelStrategy(1, 2, save_distributed_checkpoint=is_split),
        "fsdp": lambda: strategies.FSDPStrategy(state_dict_type="sharded" if is_split else "full"),
        "zero3": lambda: strategies.DeepSpeedStrategy(config=zero3()),
    }[case.topology]()
    settings = {
        "accelerator": "cuda" if DEVICE == "cuda" else Simulated(),
        "devices": 1 if case.topology == "single" else 2,
    }
    if case.topology == "single":
        # Otherwise Lightning starts MPI if mpi4py is installed, and MPI ends the process if that fails.
        settings["plugins"] = [LightningEnvironment()]
    if dtype is torch.bfloat16 and case.topology == "zero3":
        settings["precision"] = "bf16-true"
    saver = ModelCheckpoint(folder, "{step}", save_top_k=-1, save_on_train_epoch_end=False)
    trainer = lightning_trainer(
        emad.lightning.EMACallback(**options),
        saver,
        epochs=STEPS // SAVED,
        strategy=strategy,
        use_distributed_sampler=False,
        **settings,
    )
    if KIND == "simulated" and case.is_sharded:
        net.to(DEVICE)  # fully_shard would assign to .data, which PyTorch allows only between its own devices
    fit(trainer, net.to(dtype), resumed)
    assert trainer.strategy.root_device.type == DEVICE
    return folder / f"step={SAVED}.ckpt"


def with_trainer(
    case: Case, folder: Path, dtype: torch.dtype, resumed: Path | None, adapt: Any = None, **options: Any
) -> Path:
    from accelerate.state import AcceleratorState

    AcceleratorState._reset_state(
        reset_partial_state=True
    )  # it would keep the device and the plugins of the training before
    spread: dict[str, Any] = {
        "fsdp2": {"fsdp": True, "fsdp_config": {"version": 2}},
        "fsdp": {"fsdp": True, "fsdp_config": {"version": 1}},
        "zero3": {"deepspeed": {**zero3(), "bf16": {"enabled": "auto"}}, "bf16": dtype is torch.bfloat16},
    }.get(case.topology, {})
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(os, "environ", dict(os.environ))  # the arguments leave their choices there
        if KIND == "simulated":
            os.environ["ACCELERATE_TORCH_DEVICE"] = DEVICE
        arguments = TrainingArguments(
            str(folder), max_steps=STEPS, per_device_train_batch_size=4, learning_rate=0.1, eval_strategy="steps", eval_steps=SAVED,
            save_steps=SAVED, report_to=[], disable_tqdm=True, optim="adamw_torch", dataloader_pin_memory=False, **spread,
        )  # fmt: skip
        assert arguments.device.type == DEVICE
        arguments._n_gpu = 1  # with two GPUs one process would use DataParallel
        model = (
            Words()
            if KIND == "simulated"
            else LlamaForCausalLM(LlamaConfig(**CONFIG, tie_word_embeddings=True, attn_implementation="eager"))
        )
        trainer = Trainer(
            (adapt(model) if adapt else model).to(dtype), arguments, train_dataset=texts(0), eval_dataset=texts(1)[:2]
        )
        trainer.add_callback(emad.transformers.EMACallback(trainer, **options))
        trainer.train(resumed and str(resumed))
    AcceleratorState._reset_state(reset_partial_state=True)
    return folder / f"checkpoint-{SAVED}"


class DeviceBench(CallbackBench):
    def training(self, case: Case) -> Any:
        return functools.partial(with_lightning if case.kind == "lightning" else with_trainer, case)


@pytest.mark.parametrize("kind", TOPOLOGIES)
def test_one_process_resumes(device: Any, kind: str) -> None:
    with tempfile.TemporaryDirectory(prefix="emad-") as directory:
        bench = DeviceBench(directory)
        try:
            bench.check(Case(kind, "float32", 2, 4, "state", "restarted", "single"))
        finally:
            bench.close()


class Overlapping(pl.LightningModule):
    """From the first background copy on, it holds each copy to the host back until the next backward pass has ended."""

    def __init__(self, held: Any) -> None:
        super().__init__()
        self.layer, self._held, self._holding = torch.nn.Linear(64, 64), held, contextlib.ExitStack()
        self.overlapped = 0

    def training_step(self, batch: torch.Tensor) -> torch.Tensor:
        return self.layer(batch).square().mean()

    def on_after_backward(self) -> None:
        if self.global_step > CHECKED_STEPS:
            training = torch.accelerator.current_stream().record_event()
            due = time.monotonic() + WAIT_SECONDS
            while not training.query() and time.monotonic() < due:
                time.sleep(0.001)
            self.overlapped += training.query()
        self._holding.close()

    def optimizer_step(self, *arguments: Any) -> None:
        super().optimizer_step(*arguments)
        if CHECKED_STEPS < self.global_step + 1 < self.trainer.max_steps:  # Lightning counts this step afterwards
            torch.accelerator.current_stream().synchronize()  # or the previous copy might be held back, too
            self._holding.enter_context(self._held())

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.1)


@devices.not_real
def test_under_lightning_the_stream_waits_after_the_backward_pass(device: Any, daemon: Any, name: str) -> None:
    net, steps = Overlapping(device.downloads_held), CHECKED_STEPS + 4
    callback = emad.lightning.EMACallback(name, schedule="swa", url=daemon.url, device_buffer=1024, non_blocking=True)
    trainer = pl.Trainer(
        accelerator="cuda" if DEVICE == "cuda" else Simulated(), devices=1, max_steps=steps, callbacks=[callback],
        strategy=strategies.SingleDeviceStrategy(torch.device(DEVICE, 0)), logger=False, enable_checkpointing=False,
        enable_progress_bar=False, enable_model_summary=False,
    )  # fmt: skip
    trainer.fit(net, torch.utils.data.DataLoader(list(torch.randn(steps, 2, 64).to(DEVICE)), batch_size=None))
    assert net.overlapped == steps - CHECKED_STEPS - 1
    with emad.Client(daemon.url) as client, client.view(name) as view:
        assert view.step == steps and client.show(name)["lost"] == 0


@pytest.mark.long
def test_each_pair_of_values_resumes_in_one_process(device: Any) -> None:
    with tempfile.TemporaryDirectory(prefix="emad-") as directory:
        bench = DeviceBench(directory)
        try:
            for case in PAIRWISE:
                if case.topology == "single":
                    bench.check(case)
        finally:
            bench.close()


@pytest.mark.long
@pytest.mark.parametrize("kind", [kind for kind, topologies in TOPOLOGIES.items() if topologies[1:]])
def test_several_ranks_resume(device: Any, daemon: Any, kind: str) -> None:
    if torch.accelerator.device_count() < 2:
        pytest.skip("the frameworks want a GPU for each rank")
    cases = [str(case) for case in PAIRWISE if case.kind == kind and case.topology != "single"]
    with tempfile.TemporaryDirectory(prefix="emad-") as directory:
        run_ranks(daemon, [__file__, IMPORT_PATH, directory, *cases], seconds=900)


@pytest.mark.long
def test_a_sharded_adapter_is_saved_without_the_trainer_s_gather(device: Any, daemon: Any, tmp_path: Path) -> None:
    pytest.importorskip("peft")
    if DEVICE != "cuda" or torch.accelerator.device_count() < 2:
        pytest.skip("the Trainer shards only on CUDA, with a GPU for each rank")
    run_ranks(daemon, [__file__, IMPORT_PATH, tmp_path], seconds=900)


def check_adapters(directory: str) -> None:
    import peft
    from safetensors.torch import load_file

    def adapt(model: Any) -> Any:
        whole = None if topology == "fsdp" else ["model.norm"]  # PEFT would start a gather of FSDP on rank 0 alone
        return peft.get_peft_model(model, peft.LoraConfig(target_modules=["q_proj", "v_proj"], modules_to_save=whole))

    def save_twice(callback: Any, folder: Path) -> None:
        with NoWholeTensors():
            save(callback, folder)
        with callback.ema.average_parameters(callback._trainer.model_wrapped):
            callback._save_model(str(folder / "gathered"))
        if torch.distributed.get_rank() == 0:
            assert states[-1]
            torch.testing.assert_close(states[-2], states[-1], rtol=0, atol=0)

    def note_state(model: Any, folder: str, state_dict: Any, **options: Any) -> None:
        states.append({key: value.cpu().clone() for key, value in state_dict.items() if "lora_" in key})
        save_pretrained(model, folder, state_dict=state_dict, **options)

    devices.join_ranks(DEVICE)
    states, save_pretrained, peft.PeftModel.save_pretrained = [], peft.PeftModel.save_pretrained, note_state
    save, emad.transformers.EMACallback._save_adapter = emad.transformers.EMACallback._save_adapter, save_twice
    for topology in TOPOLOGIES["trainer"][2:]:
        case = Case("trainer", "float32", 1, 1, "state", "kept", topology)
        folder = (
            with_trainer(case, Path(directory, topology), torch.float32, None, adapt, schedule="constant:decay=0.5")
            / "ema"
        )
        if torch.distributed.get_rank() == 0:
            found, expected = (load_file(one / "adapter_model.safetensors") for one in (folder, folder / "gathered"))
            torch.testing.assert_close(found, expected, rtol=0, atol=0)
            assert (
                found or topology == "fsdp"
            )  # PEFT 0.21 finds no layers inside FSDP's wrappers, nor does it for the raw adapter


def main(directory: str, *names: str) -> None:
    devices.join_ranks(DEVICE)
    made = DeviceBench(directory)
    try:
        for case in map({str(case): case for case in ALL}.get, names):
            print(case, flush=True)
            made.check(case)
    finally:
        if made.is_first:
            made.daemon.kill()


if __name__ == "__main__":
    (main if sys.argv[2:] else check_adapters)(*sys.argv[1:])
