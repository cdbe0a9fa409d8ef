"""Both callbacks resume exactly: every profile, the counts, the scores and the best version are those of the uninterrupted run."""

from __future__ import annotations

import warnings
from pathlib import Path
from typing import Any

import emad
import pytest
import torch

pytest.importorskip("lightning")
pytest.importorskip("transformers")

import emad.lightning
import emad.transformers
from lightning import pytorch as pl
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning_runs import Net
from test_transformers import CONFIG, texts
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

STEPS, SAVED = 12, 6  # with every=4 the checkpoint is between two copies
SLOW = {"slow": "constant:decay=0.99"}
# Each pair of values occurs: dtype, further profiles, every, and whether the daemon still has the run.
PAIRWISE = [
    (torch.float32, {}, 1, True),
    (torch.float32, SLOW, 4, False),
    (torch.bfloat16, {}, 4, False),
    (torch.bfloat16, SLOW, 1, False),
    (torch.bfloat16, SLOW, 4, True),
]


class Scored(Net):
    """Its first validation is the best."""

    def validation_step(self, *_: Any) -> None:
        self.log("val_loss", float(self.global_step), batch_size=1)


def lightning_trainer(*callbacks: Any, epochs: int) -> pl.Trainer:
    saves = any(isinstance(callback, ModelCheckpoint) for callback in callbacks)
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False, "num_sanity_val_steps": 0}
    return pl.Trainer(max_epochs=epochs, callbacks=list(callbacks), enable_checkpointing=saves, **quiet)


def fit(trainer: pl.Trainer, net: Net, checkpoint: Path | None = None) -> Net:
    """An epoch has SAVED steps."""
    images = torch.randn(4 * SAVED, 4, generator=torch.Generator().manual_seed(0)).to(net.layers[0].weight.dtype)
    loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(images, torch.arange(4 * SAVED) % 2), 4)
    trainer.fit(net, loader, loader, ckpt_path=checkpoint)
    return net


def with_lightning(folder: Path, dtype: torch.dtype, resumed: Path | None, **options: Any) -> Path:
    saver = ModelCheckpoint(folder, "{step}", save_top_k=-1, save_on_train_epoch_end=False)
    fit(lightning_trainer(emad.lightning.EMACallback(**options), saver, epochs=STEPS // SAVED), Scored().to(dtype), resumed)
    return folder / f"step={SAVED}.ckpt"


def with_trainer(folder: Path, dtype: torch.dtype, resumed: Path | None, **options: Any) -> Path:
    model = LlamaForCausalLM(LlamaConfig(**CONFIG, tie_word_embeddings=True)).to(dtype)
    arguments = TrainingArguments(
        str(folder), max_steps=STEPS, per_device_train_batch_size=4, learning_rate=0.1, eval_strategy="steps", eval_steps=SAVED,
        save_steps=SAVED, report_to=[], use_cpu=True, disable_tqdm=True,
    )  # fmt: skip
    trainer = Trainer(model, arguments, train_dataset=texts(0), eval_dataset=texts(1)[:2])
    trainer.add_callback(emad.transformers.EMACallback(trainer, **options))
    trainer.train(resumed and str(resumed))
    return folder / f"checkpoint-{SAVED}"


def outcome(client: emad.Client, name: str) -> dict[str, Any]:
    """The counts and the bits of each profile."""
    found = {}
    for profile in client.show(name)["profiles"]:
        with client.view(name, profile["name"]) as view:
            values = {key: tensor.tolist() for key, tensor in view.state_dict().items()}
            found[profile["name"]] = (view.step, profile["updates"], profile["calls"], values)
    return found


@pytest.mark.parametrize("train", [with_lightning, with_trainer])
@pytest.mark.parametrize(("dtype", "profiles", "every", "is_kept"), PAIRWISE)
def test_a_resume_is_exact(client: emad.Client, name: str, tmp_path: Path, train: Any, dtype: Any, profiles: Any, every: int, is_kept: bool) -> None:
    options = {"name": name, "client": client, "schedule": "yolo:decay=0.9,tau=5", "profiles": profiles, "every": every}
    checkpoint = train(tmp_path / "whole", dtype, None, **options)
    expected, ((metric, scores),) = outcome(client, name), client.scores(name).items()
    if not is_kept:
        client.remove(name)
    with warnings.catch_warnings():
        warnings.simplefilter("error", emad.ResumeWarning)
        train(tmp_path / "resumed", dtype, checkpoint, **options)
    assert outcome(client, name) == expected
    assert client.scores(name)[metric]["scores"] == scores["scores"][0 if is_kept else 1 :]
    if is_kept:
        with client.view(name, best=metric) as view:
            assert view.step == scores["best"]["step"]


@pytest.mark.parametrize("train", [with_lightning, with_trainer])
def test_a_checkpoint_of_an_earlier_release_resumes(client: emad.Client, name: str, tmp_path: Path, train: Any) -> None:
    options = {"name": name, "client": client, "decay": 0.9, "every": 1}
    checkpoint = train(tmp_path / "whole", torch.float32, None, **options)
    expected = outcome(client, name), client.scores(name)
    if checkpoint.is_dir():
        (checkpoint / "ema" / "emad_state.pt").unlink()
    else:
        torch.save({key: value for key, value in torch.load(checkpoint).items() if not key.startswith("emad")}, checkpoint)
    train(tmp_path / "resumed", torch.float32, checkpoint, **options)
    assert (outcome(client, name), client.scores(name)) == expected


@pytest.mark.parametrize(("dtype", "every"), [(torch.float32, 1), (torch.bfloat16, 1), (torch.float32, 4)])
def test_another_fit_of_the_same_trainer_continues_the_run(client: emad.Client, name: str, dtype: Any, every: int) -> None:
    callback = emad.lightning.EMACallback(name, 0.9, client=client, profiles=SLOW, every=every)
    trainer, net = lightning_trainer(callback, epochs=1), Scored().to(dtype)
    fit(trainer, net)
    run = client.history(name)["run"]
    fit(trainer, net)  # nothing is left to do
    trainer.fit_loop.max_epochs = 2
    with warnings.catch_warnings():
        warnings.simplefilter("error", emad.ResumeWarning)
        fit(trainer, net)
    history = client.history(name)
    assert (history["run"], history["archived"], history["step"]) == (run, [], STEPS)
    assert [row["value"] for row in client.scores(name)["val_loss"]["scores"]] == [SAVED, STEPS]


def test_a_fit_with_nothing_left_to_do_leaves_the_ema_in_the_module(client: emad.Client, name: str, tmp_path: Path) -> None:
    def fitted(checkpoint: Path | None) -> dict[str, torch.Tensor]:
        trainer = lightning_trainer(emad.lightning.EMACallback(name, client=client), ModelCheckpoint(tmp_path, save_last=True), epochs=1)
        return fit(trainer, Scored(), checkpoint).state_dict()

    first = fitted(None)
    torch.testing.assert_close(fitted(tmp_path / "last.ckpt"), first, rtol=0, atol=0)
    assert client.scores(name)["val_loss"]["best"]["step"] == SAVED


def test_a_checkpoint_between_the_optimizers_step_and_the_batchs_end_has_that_step(client: emad.Client, name: str, tmp_path: Path) -> None:
    class Saver(pl.Callback):
        def __init__(self, file: str) -> None:
            self.file = file

        def on_train_batch_end(self, trainer: Any, *_: Any) -> None:
            if trainer.global_step == 3:
                trainer.save_checkpoint(tmp_path / self.file)

    fit(lightning_trainer(Saver("early"), emad.lightning.EMACallback(name, client=client), Saver("late"), epochs=1), Scored())
    early, late = (torch.load(tmp_path / file, weights_only=True) for file in ("early", "late"))
    assert early["averaging_state"]["n_averaged"] == 3 and client.show(name)["updates"] == SAVED
    torch.testing.assert_close(early["state_dict"], late["state_dict"], rtol=0, atol=0)
