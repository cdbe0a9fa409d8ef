"""A callback's job resumes from an earlier checkpoint than the run's newest step, and validates before it trains."""

import sys
import warnings
from pathlib import Path
from typing import Any

if __name__ == "__main__":
    sys.path[:0] = sys.argv.pop(1).split(":")

import emad
import pytest
import torch
from conftest import IMPORT_PATH
from ranks import run_ranks
from test_callback_resume import (
    CONFIG,
    LlamaConfig,
    LlamaForCausalLM,
    ModelCheckpoint,
    ModelParallelStrategy,
    Scored,
    ScoredShards,
    Trainer,
    TrainingArguments,
    lightning_trainer,
    needs_ranks_on_cpus,
    pl,
    texts,
)

SAVED, STEPS = 3, 6


class ValidateFirst(pl.Callback):
    def on_train_start(self, trainer: Any, _: Any) -> None:
        trainer.fit_loop.epoch_loop.val_loop.run()
        trainer.lightning_module.train()


def with_lightning(folder: Path, name: str, topology: str, resumes: bool) -> None:
    options: dict[str, Any] = {} if resumes else {"limit_val_batches": 0}
    if topology != "single":
        strategy = "ddp" if topology == "ddp" else ModelParallelStrategy(save_distributed_checkpoint=False)
        options.update(strategy=strategy, accelerator="cpu", devices=2, use_distributed_sampler=False)
    other = ValidateFirst() if resumes else ModelCheckpoint(folder, "{step}", save_top_k=-1)
    trainer = lightning_trainer(emad.lightning.EMACallback(name=name), other, epochs=STEPS // SAVED, **options)
    net = (ScoredShards if topology == "fsdp2" else Scored)(with_buffers=False)
    data = torch.utils.data.TensorDataset(torch.randn(4 * SAVED, 4), torch.arange(4 * SAVED) % 2)
    loader, checkpoint = torch.utils.data.DataLoader(data, 4), folder / f"step={SAVED}.ckpt" if resumes else None
    if resumes:
        trainer.validate(net, loader, ckpt_path=checkpoint, verbose=False)
    trainer.fit(net, loader, loader, ckpt_path=checkpoint)


def with_trainer(folder: Path, name: str, topology: str, resumes: bool) -> None:
    arguments = TrainingArguments(
        str(folder), max_steps=STEPS, per_device_train_batch_size=4, eval_on_start=resumes, save_steps=SAVED,
        report_to=[], use_cpu=True, disable_tqdm=True, ddp_backend="gloo" if topology == "ddp" else None,
    )  # fmt: skip
    model = LlamaForCausalLM(LlamaConfig(**CONFIG))
    trainer = Trainer(model, arguments, train_dataset=texts(0), eval_dataset=texts(1)[:2])
    trainer.add_callback(emad.transformers.EMACallback(trainer, name=name))
    if resumes and topology == "single":  # Accelerate does not wrap a model in DDP once it has been evaluated.
        trainer.evaluate()
    trainer.train(resumes and str(folder / f"checkpoint-{SAVED}"))


def check(train: Any, folder: Path, name: str, topology: str) -> None:
    with warnings.catch_warnings(record=True, action="always") as caught:
        for resumes in (False, True):
            train(folder, name, topology, resumes)
            if topology != "single":
                torch.distributed.barrier()
    assert not (said := [str(one.message) for one in caught if issubclass(one.category, emad.EmadWarning)]), said
    with emad.Client() as client:
        best = client.scores(name)["val_loss" if train is with_lightning else "eval_loss"]["best"]
    assert best["step"] == SAVED and best["model"], best


@pytest.mark.parametrize("train", [with_lightning, with_trainer])
def test_one_process_gives_no_warning(client: emad.Client, tmp_path: Path, name: str, train: Any) -> None:
    check(train, tmp_path, name, "single")


@pytest.mark.long
@needs_ranks_on_cpus
def test_several_ranks_give_no_warning(daemon: Any, tmp_path: Path, name: str) -> None:
    run_ranks(daemon, [__file__, IMPORT_PATH, tmp_path, name], seconds=900)


def main(directory: str, name: str) -> None:
    torch.distributed.init_process_group("gloo")
    for train, topology in ((with_lightning, "ddp"), (with_lightning, "fsdp2"), (with_trainer, "ddp")):
        case = f"{train.__name__}-{topology}"
        check(train, Path(directory, case), f"{name}/{case}", topology)


if __name__ == "__main__":
    main(*sys.argv[1:])
