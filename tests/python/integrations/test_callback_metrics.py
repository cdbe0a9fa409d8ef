"""What both callbacks do with metrics: which they store, in which direction, and how an evaluator's reach TensorBoard."""

from __future__ import annotations

import math
import warnings
from pathlib import Path
from typing import Any

import emad
import pytest
import torch

pytest.importorskip("lightning")
pytest.importorskip("transformers")
pytest.importorskip("tensorboard")

import emad.lightning
import emad.transformers
from lightning_package import EarlyStopping, ModelCheckpoint, pl
from lightning_runs import Net
from tensorboard.backend.event_processing.event_accumulator import EventAccumulator
from test_transformers import CONFIG, texts
from transformers import (
    LlamaConfig,
    LlamaForCausalLM,
    Trainer,
    TrainerCallback,
    TrainingArguments,
)

EVALUATOR = """
import sys, emad
with emad.Client().view(sys.argv[1], min_step=int(sys.argv[2])) as view:
    view.score({"acc,none": view.step / 100}, lower=False)
"""
QUIET = {"enable_progress_bar": False, "enable_model_summary": False, "num_sanity_val_steps": 0}


def scalars(directory: Path) -> dict[str, list[tuple[int, float]]]:
    """What the event files in a directory have: for each tag the steps and values."""
    (found,) = {file.parent for file in directory.rglob("events.out.tfevents.*")}
    events = EventAccumulator(str(found)).Reload()
    return {
        tag: [(event.step, round(event.value, 6)) for event in events.Scalars(tag)] for tag in events.Tags()["scalars"]
    }


def directions(client: emad.Client, name: str) -> dict[str, bool]:
    return {key: row["lower"] for key, row in client.scores(name).items()}


class Logging(Net):
    """Logs the same values under each name in its validations: the second is the lowest, the first the highest."""

    def __init__(self, *names: str) -> None:
        super().__init__()
        self.names = names

    def validation_step(self, *_: Any) -> None:
        self.log_dict(dict.fromkeys(self.names, (0.9, 0.1, 0.5)[self.current_epoch]), batch_size=1)


def fit(
    module: Net, *callbacks: Any, epochs: int = 3, logger: Any = False, checkpoint: Path | None = None
) -> pl.Trainer:
    """Two steps in each epoch."""
    loader = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(torch.randn(8, 4), torch.arange(8) % 2), 4)
    saves = any(isinstance(callback, ModelCheckpoint) for callback in callbacks)
    trainer = pl.Trainer(
        max_epochs=epochs,
        callbacks=list(callbacks),
        logger=logger,
        log_every_n_steps=2,
        enable_checkpointing=saves,
        **QUIET,
    )
    trainer.fit(module, loader, loader, ckpt_path=checkpoint)
    return trainer


def trainer_of(folder: Path, metrics: dict[str, Any], **options: Any) -> Trainer:
    model = LlamaForCausalLM(LlamaConfig(**{**CONFIG, "vocab_size": 2000}, tie_word_embeddings=True))
    given = {
        "max_steps": 4,
        "eval_strategy": "steps",
        "eval_steps": 2,
        "save_steps": 2,
        "logging_steps": 1,
        "report_to": [],
        **options,
    }
    arguments = TrainingArguments(str(folder), per_device_train_batch_size=2, use_cpu=True, disable_tqdm=True, **given)
    return Trainer(
        model, arguments, train_dataset=texts(0), eval_dataset=texts(1)[:2], compute_metrics=lambda _: dict(metrics)
    )


def test_lightning_takes_directions_from_its_callbacks_and_from_the_option(
    client: emad.Client, name: str, tmp_path: Path
) -> None:
    average = emad.lightning.EMACallback(name, client=client, lower={"rank": True, "val_error": False})
    monitors = [ModelCheckpoint(tmp_path, monitor="skill", mode="min"), EarlyStopping("val_loss", mode="max")]
    with warnings.catch_warnings():
        warnings.simplefilter("error", emad.MetricWarning)
        fit(
            Logging("skill", "val_loss", "rank", "val_error", "val acc", "val_num_samples", "val/time", "lr"),
            average,
            *monitors,
        )
    best = {key: row["best"]["step"] for key, row in client.scores(name).items()}
    assert best == {"skill": 4, "rank": 4, "val_loss": 2, "val_error": 2, "val acc": 2}


class Crowded(Net):
    """Logs a metric for each of many classes, and from some epoch on their mean."""

    def __init__(self, first_epoch: int) -> None:
        super().__init__()
        self.first_epoch = first_epoch

    def validation_step(self, *_: Any) -> None:
        self.log_dict({f"accuracy/{index}": 0.5 for index in range(40)}, batch_size=1)
        if self.current_epoch >= self.first_epoch:
            self.log("mean_accuracy", float(self.current_epoch), batch_size=1)


@pytest.mark.parametrize("first_epoch", [0, pytest.param(1, marks=pytest.mark.long)])
def test_lightning_stores_the_monitored_metric_however_many_come_before_it(
    client: emad.Client, name: str, first_epoch: int
) -> None:
    stopper = EarlyStopping("mean_accuracy", mode="max", strict=False)
    with pytest.warns(emad.EmadWarning, match="32"):
        fit(Crowded(first_epoch), emad.lightning.EMACallback(name, client=client), stopper, epochs=2)
    scores = client.scores(name)
    assert (len(scores), scores["mean_accuracy"]["best"]["step"]) == (32, 4)


@pytest.mark.long
def test_the_trainer_stores_the_monitored_metric_and_no_speed(client: emad.Client, name: str, tmp_path: Path) -> None:
    """ms-swift logs its speed with a unit."""
    metrics = {"train_speed(s/it)": 2.0, **{f"accuracy_{index}": 0.5 for index in range(40)}, "f1": 0.5}
    trainer = trainer_of(tmp_path, metrics, metric_for_best_model="f1")
    trainer.add_callback(emad.transformers.EMACallback(trainer, name, client=client))
    with pytest.warns(emad.EmadWarning, match="32"):
        trainer.train()
    assert "eval_f1" in client.scores(name) and "speed" not in str(list(client.scores(name)))


def test_lightning_stores_only_the_named_metrics(client: emad.Client, name: str) -> None:
    average = emad.lightning.EMACallback(name, client=client, metrics=["latency", "val_los"])
    with pytest.warns(emad.MetricWarning, match="val_los"):
        fit(Logging("val_loss", "latency"), average, epochs=2)
    assert directions(client, name) == {"latency": True}


def test_an_evaluators_scores_reach_lightnings_tensorboard(
    client: emad.Client, name: str, run_python: Any, tmp_path: Path
) -> None:
    class Evaluate(pl.Callback):
        def on_train_batch_end(self, trainer: Any, *_: Any) -> None:
            if trainer.global_step in (1, 2, 5, 6):
                average.ema.flush()
                assert run_python(EVALUATOR, name, str(trainer.global_step)).returncode == 0

    logs = []
    for epochs, checkpoint in ((2, None), (3, tmp_path / "last.ckpt")):
        average = emad.lightning.EMACallback(name, client=client)
        logger = pl.loggers.TensorBoardLogger(tmp_path / f"logs{epochs}", default_hp_metric=False)
        fit(
            Logging("val_loss"),
            average,
            Evaluate(),
            ModelCheckpoint(tmp_path, save_last=True),
            epochs=epochs,
            logger=logger,
            checkpoint=checkpoint,
        )
        logs.append({tag: rows for tag, rows in scalars(tmp_path / f"logs{epochs}").items() if tag.startswith("ema/")})
    assert logs == [{"ema/acc,none": [(step, step / 100) for step in steps], "ema/step": [(step, step) for step in steps]}
                    for steps in ((1, 2), (5, 6))]  # fmt: skip


def test_the_trainer_keeps_no_versions_for_counters_and_saves_tied_weights_once(
    client: emad.Client, name: str, tmp_path: Path
) -> None:
    metrics = {"skill": 1, "num_tokens": 7, "mean_token_accuracy": 0.5, "rank": 1, "label": "text"}
    trainer = trainer_of(tmp_path, metrics, metric_for_best_model="skill", greater_is_better=False)
    trainer.add_callback(emad.transformers.EMACallback(trainer, name, client=client, lower={"rank": True}))
    trainer.train()
    assert directions(client, name) == {
        "eval_loss": True,
        "eval_skill": True,
        "eval_mean_token_accuracy": False,
        "eval_rank": True,
    }
    saved = tmp_path / "checkpoint-4" / "ema"
    assert (saved / "model.safetensors").stat().st_size < 5 * trainer.model.num_parameters()
    for key, tensor in LlamaForCausalLM.from_pretrained(saved).state_dict().items():
        assert torch.equal(tensor, trainer.model.state_dict()[key]), key


def test_the_trainer_stores_only_the_named_metrics(client: emad.Client, name: str, tmp_path: Path) -> None:
    trainer = trainer_of(tmp_path, {"accuracy": 1, "f1": 1}, save_strategy="no", max_steps=2)
    trainer.add_callback(emad.transformers.EMACallback(trainer, name, client=client, metrics="f1"))
    trainer.train()
    assert directions(client, name) == {"eval_f1": False}


def test_an_evaluators_scores_reach_the_trainers_tensorboard(
    client: emad.Client, name: str, run_python: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    class Evaluate(TrainerCallback):
        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            if state.global_step in (1, 2, 6):
                average.ema.flush()
                assert run_python(EVALUATOR, name, str(state.global_step)).returncode == 0

    logs = []
    for steps, resume in ((4, None), (6, True)):
        monkeypatch.setenv("TENSORBOARD_LOGGING_DIR", str(tmp_path / f"logs{steps}"))
        trainer = trainer_of(tmp_path / "out", {}, max_steps=steps, report_to=["tensorboard"])
        average = emad.transformers.EMACallback(trainer, name, client=client)
        trainer.add_callback(average)
        trainer.add_callback(Evaluate())
        trainer.train(resume)
        logs.append(scalars(tmp_path / f"logs{steps}"))
    found = [{tag: [value for _, value in rows] for tag, rows in log.items() if "ema/" in tag} for log in logs]
    assert found == [{"ema/acc,none": [step / 100 for step in steps], "ema/step": steps} for steps in ([1, 2], [6])]
    assert [step for step, loss in logs[0]["train/loss"] if math.isfinite(loss)] == [1, 2, 3, 4]
