"""emad.transformers.EMACallback with Hugging Face's Trainer."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from pathlib import Path
from typing import Any

os.environ["HF_HUB_OFFLINE"] = "1"

import pytest
import torch

transformers = pytest.importorskip("transformers")

import emad
from emad.transformers import EMACallback
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments

STEPS, EVERY = 6, 2
CONFIG = {"vocab_size": 20, "hidden_size": 8, "intermediate_size": 8, "num_hidden_layers": 1, "num_attention_heads": 2}

needs_ranks_on_cpus = pytest.mark.skipif(
    transformers.__version__ < "5", reason="this Trainer cannot resume several ranks on CPUs"
)


def texts(seed: int) -> list[dict[str, torch.Tensor]]:
    ids = torch.randint(0, 20, (16, 6), generator=torch.Generator().manual_seed(seed))
    return [{"input_ids": row, "labels": row} for row in ids]


def trainer_of(folder: Path, name: str, url: str | None = None, decay: float = 0.75, **options: Any) -> Trainer:
    """A Trainer with an average, that saves and evaluates at every second step."""
    transformers.utils.logging.set_verbosity_error()
    torch.manual_seed(0)
    model = LlamaForCausalLM(LlamaConfig(**CONFIG, tie_word_embeddings=True))
    arguments = TrainingArguments(
        str(folder), max_steps=STEPS, per_device_train_batch_size=4, gradient_accumulation_steps=2, learning_rate=0.1,
        eval_strategy="steps", eval_steps=EVERY, save_steps=EVERY, logging_steps=1, report_to=[], use_cpu=True,
        disable_tqdm=True, **options,
    )  # fmt: skip
    trainer = Trainer(model, arguments, train_dataset=texts(0), eval_dataset={"a": texts(1), "b": texts(2)})
    trainer.add_callback(EMACallback(trainer, name, schedule=f"constant:decay={decay}", url=url))
    return trainer


def losses(trainer: Trainer, dataset: str = "b") -> dict[int, float]:
    """The losses of evaluations, by step."""
    key = f"eval_{dataset}_loss"
    return {line["step"]: line[key] for line in trainer.state.log_history if key in line}


def loss_of(folder: Path) -> float:
    model = LlamaForCausalLM.from_pretrained(folder).eval()
    rows = torch.stack([text["input_ids"] for text in texts(2)])
    with torch.no_grad():
        return model(input_ids=rows, labels=rows).loss.item()


def assert_continued(resumed: Trainer, whole: Trainer, checkpoint: Path) -> None:
    """Trains on from the checkpoint, and comes to the average of the whole training."""
    resumed.train(resume_from_checkpoint=str(checkpoint))
    assert losses(resumed) == losses(whole)
    for key, tensor in whole.model.state_dict().items():
        assert torch.equal(resumed.model.state_dict()[key], tensor), key


def test_the_average_is_evaluated_saved_and_continued(daemon: Any, name: str, tmp_path: Path) -> None:
    whole = trainer_of(tmp_path / "whole", name, daemon.url)
    whole.train()
    found = losses(whole)
    assert list(found) == [2, 4, 6]
    for step, loss in found.items():
        folder = tmp_path / "whole" / f"checkpoint-{step}"
        assert loss_of(folder / "ema") == pytest.approx(loss, rel=1e-4)
        assert loss_of(folder) != pytest.approx(loss, rel=1e-3)
    whole.save_model(str(tmp_path / "last"))
    assert loss_of(tmp_path / "last") == pytest.approx(found[STEPS], rel=1e-4)
    assert whole.evaluate()["eval_b_loss"] == pytest.approx(found[STEPS], rel=1e-4)

    # Another Trainer goes on from an early checkpoint, while the daemon's average is of the last step.
    resumed = trainer_of(tmp_path / "resumed", name, daemon.url)
    assert_continued(resumed, whole, tmp_path / "whole" / "checkpoint-2")


def test_the_best_model_is_the_average_that_was_best(daemon: Any, name: str, tmp_path: Path) -> None:
    options = {"load_best_model_at_end": True, "metric_for_best_model": "eval_b_loss", "greater_is_better": True}
    trainer = trainer_of(tmp_path, name, daemon.url, **options)
    trainer.train()
    found = losses(trainer)
    assert trainer.state.best_model_checkpoint.endswith(f"-{max(found, key=found.get)}")
    trainer.save_model(str(tmp_path / "best"))
    assert loss_of(tmp_path / "best") == pytest.approx(max(found.values()), rel=1e-4)
    # The daemon has heard of each evaluation, and goes by greater_is_better where that applies, else by the name.
    with emad.Client(daemon.url) as client:
        scores = client.scores(name)
    assert scores.keys() == {"eval_a_loss", "eval_b_loss"}
    assert [row["value"] for row in scores["eval_b_loss"]["scores"]] == list(found.values())
    assert scores["eval_b_loss"]["best"]["step"] == max(found, key=found.get) and scores["eval_a_loss"]["lower"]


def test_each_checkpoint_has_its_average_wherever_and_whenever_the_process_ends(
    daemon: Any, name: str, tmp_path: Path
) -> None:
    """The Trainer chooses the folder: a search for hyperparameters has one for each trial."""
    for moment in ("save", "_save_optimizer_and_scheduler"):
        folder = tmp_path / moment / "run-1"
        trainer = trainer_of(tmp_path / moment, name, daemon.url)
        trainer._get_output_dir = lambda trial, folder=folder: str(folder)
        callback = trainer.callback_handler.callbacks[-1]
        owner = callback if moment == "save" else trainer
        save = getattr(owner, moment)

        def until_killed(path: Any, trainer: Trainer = trainer, save: Any = save) -> None:
            if trainer.state.global_step == 4:
                raise KeyboardInterrupt
            save(path)

        setattr(owner, moment, until_killed)
        with pytest.raises(KeyboardInterrupt):
            trainer.train()
        callback.ema.close()
        found = sorted(str(path.relative_to(folder)) for path in folder.rglob("ema/model.safetensors"))
        assert found == [f"{path.name}/ema/model.safetensors" for path in sorted(folder.glob("checkpoint-*"))]
        assert len(found) == (1 if moment == "save" else 2)


def test_a_second_callback_is_refused_before_the_first_step(daemon: Any, name: str, tmp_path: Path) -> None:
    trainer = trainer_of(tmp_path, name, daemon.url)
    trainer.add_callback(EMACallback(trainer, url=daemon.url))
    with pytest.raises(ValueError, match="profiles="):
        trainer.train()
    assert trainer.state.global_step == 0


def test_after_ctrl_c_the_saved_model_is_the_evaluated_one(daemon: Any, name: str, tmp_path: Path) -> None:
    class CtrlC(transformers.TrainerCallback):
        def on_step_end(self, args: Any, state: Any, control: Any, **_: Any) -> None:
            if state.global_step == 3:
                raise KeyboardInterrupt

    trainer = trainer_of(tmp_path, name, daemon.url)
    trainer.add_callback(CtrlC())
    with pytest.raises(KeyboardInterrupt):
        trainer.train()
    raw = {key: tensor.clone() for key, tensor in trainer.model.state_dict().items()}
    trainer.save_model(str(tmp_path / "saved"))
    assert loss_of(tmp_path / "saved") == pytest.approx(trainer.evaluate()["eval_b_loss"], rel=1e-4)
    assert all(torch.equal(tensor, raw[key]) for key, tensor in trainer.model.state_dict().items())


@pytest.mark.parametrize(
    ("member", "other"),
    [
        ("transformers.Trainer.save_model", lambda self, output_dir=None: None),
        ("emad.transformers.rewrite_logs", lambda logs: {f"train/{key}": value for key, value in logs.items()}),
    ],
)
def test_a_release_that_works_otherwise_inside_gives_a_warning(
    monkeypatch: Any, tmp_path: Path, member: str, other: Any
) -> None:
    monkeypatch.setattr(member, other)
    with pytest.warns(emad.UsageWarning, match=transformers.__version__):
        trainer_of(tmp_path, "unused")


def test_what_was_exported_or_applied_loads(daemon: Any, emactl: Path, name: str, tmp_path: Path) -> None:
    like, to, local, exported = (tmp_path / folder for folder in ("like", "to", "local", "exported"))
    torch.manual_seed(0)
    model = LlamaForCausalLM(LlamaConfig(**CONFIG, tie_word_embeddings=True))
    weights = {key: tensor.clone() for key, tensor in model.state_dict().items()}
    model.to(torch.bfloat16).save_pretrained(like)
    publish = [
        emactl,
        "--socket",
        daemon.url,
        "publish",
        name,
        "--like",
        like,
        "--to",
        to,
        "--until-step",
        "3",
        "--json",
    ]
    with (
        emad.Client(daemon.url) as client,
        client.trainer(name, weights, profiles={"ema": "constant:decay=0.5"}) as trainer,
    ):
        trainer.push(1, weights, wait=True)
        with subprocess.Popen(publish, stdout=subprocess.PIPE, text=True) as publisher:
            for step in range(1, 4):
                assert json.loads(publisher.stdout.readline())["is_complete"] == (step == 1)
                weights = {key: tensor + 0.01 * step for key, tensor in weights.items()}
                trainer.push(step + 1, weights, wait=True)
        assert publisher.returncode == 0
        with client.view(name, step=3) as view, client.view(name) as last:
            published, newest = (
                {key: tensor.to(torch.bfloat16) for key, tensor in one.state_dict().items()} for one in (view, last)
            )
    subprocess.run([emactl, "apply", to, "--to", local, "--quiet"], check=True)
    subprocess.run(
        [emactl, "--socket", daemon.url, "export", name, "--like", like, "-o", exported, "--quiet"], check=True
    )
    for folder, average in ((local, published), (exported, newest)):
        loaded = LlamaForCausalLM.from_pretrained(folder).bfloat16().state_dict()
        assert loaded.keys() == average.keys()
        for key, tensor in average.items():
            assert torch.equal(loaded[key], tensor), key


@needs_ranks_on_cpus
def test_ranks_evaluate_one_average_and_continue_it(daemon: Any, tmp_path: Path) -> None:
    from ranks import run_ranks

    said = run_ranks(daemon, [__file__, str(tmp_path)])
    found = [[line for line in lines.splitlines() if line.startswith("losses")] for lines in said]
    assert found[0] == found[1] != []


if __name__ == "__main__":  # a rank that run_ranks() has started
    os.environ["LOCAL_RANK"] = os.environ["RANK"]
    folder = Path(sys.argv[1])
    whole = trainer_of(folder / "whole", "ranks/whole", ddp_backend="gloo")
    whole.train()
    resumed = trainer_of(folder / "resumed", "ranks/resumed", ddp_backend="gloo")
    assert_continued(resumed, whole, folder / "whole" / "checkpoint-2")
    print("losses", losses(whole))
