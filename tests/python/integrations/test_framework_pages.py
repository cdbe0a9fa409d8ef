"""The user guide's examples for training frameworks run as they are typed."""

from __future__ import annotations

import os
from pathlib import Path
from typing import Any

os.environ["HF_HUB_OFFLINE"] = "1"

import emad
import pytest
import torch
from pages import ROOT, YOURS, examples, program

LLAMA = """
import torch
from test_transformers import CONFIG, texts
from transformers import LlamaConfig, LlamaForCausalLM, Trainer, TrainingArguments
model = LlamaForCausalLM(LlamaConfig(**CONFIG))
"""
TRAINER = """
train, test = texts(0), texts(1)
arguments = TrainingArguments("checkpoints", max_steps=2, report_to=[], use_cpu=True, disable_tqdm=True)
"""
ACCELERATE = """
import accelerate, emad.torch
accelerator = accelerate.Accelerator(cpu=True)
optimizer, data = opt, torch.utils.data.DataLoader(loader)
"""
FABRIC = """
import lightning, emad.torch
fabric, optimizer = lightning.Fabric(accelerator="cpu", devices=1), opt
"""
RUN = {
    "lightning": ("client/docs/integrations.md", "## Fabric", YOURS + FABRIC, 1),
    "transformers": ("client/docs/integrations.md", "## Hugging Face Trainer", LLAMA + TRAINER, 2),
    "accelerate": ("client/docs/integrations.md", "## Accelerate", YOURS + ACCELERATE, 1),
}


@pytest.fixture
def typed(own_daemon: Any, emactl: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Runs the examples under a heading, and returns their variables."""
    monkeypatch.setenv("EMAD_SOCKET", own_daemon.url)
    monkeypatch.setenv("PATH", f"{emactl.parent}:{os.environ['PATH']}")
    monkeypatch.chdir(tmp_path)

    def run(page: str, heading: str, before: str) -> dict[str, Any]:
        variables: dict[str, Any] = {}
        scripts.append(variables)
        exec(program(before, examples(page, heading)), variables)  # noqa: S102
        return variables

    scripts: list[dict[str, Any]] = []
    yield run
    for variables in scripts:
        if "ema" in variables:
            variables["ema"].close()  # as the script's exit would


@pytest.mark.parametrize("library", RUN)
def test_the_examples_run_as_typed(typed: Any, library: str) -> None:
    pytest.importorskip(library)
    page, heading, before, step = RUN[library]
    with emad.Client() as client:
        others = {row["model"] for row in client.list()["models"]}
        typed(page, heading, before)
        (row,) = (row for row in client.list()["models"] if row["model"] not in others)
        client.view(row["model"], min_step=step).close()  # waits for the last step


@pytest.mark.long
def test_lightning_validates_the_raw_weights_too(typed: Any) -> None:
    pytest.importorskip("lightning")
    page = "client/docs/integrations.md"
    before = (ROOT / "client/examples/lightning_callback.py").read_text().partition("torch.manual_seed")[0]
    made = typed(page, "### Raw weights with Lightning", before)
    inputs, targets = made["trainer"].val_dataloaders.dataset.tensors
    average = made["Regression"].load_from_checkpoint(made["best"].best_model_path)
    raw_loss, loss = (made["mse_loss"](module.layer(inputs), targets).item() for module in (made["raw"], average))
    assert made["best"].best_model_score.item() == pytest.approx(raw_loss, rel=1e-3)
    assert loss != pytest.approx(raw_loss, rel=1e-2)
    with emad.Client() as client:
        assert client.scores("run42/net").keys() == {"val_loss"}


BY_RAW_LOSS = """
from emad.transformers import EMACallback
from transformers import TrainerCallback
train, test = texts(0), texts(1)
arguments = TrainingArguments(
    "out", max_steps=40, learning_rate=0.03, eval_strategy="steps", eval_steps=20, save_steps=20, report_to=[],
    use_cpu=True, disable_tqdm=True, load_best_model_at_end=True, metric_for_best_model="eval_raw_loss",
)
"""


@pytest.mark.long
def test_the_trainer_evaluates_the_raw_weights_too(typed: Any) -> None:
    pytest.importorskip("transformers")
    from test_transformers import texts

    made = typed("client/docs/integrations.md", "### Raw weights with Hugging Face", LLAMA + BY_RAW_LOSS)
    state, rows = made["trainer"].state, torch.stack([text["input_ids"] for text in texts(1)])
    step = int(state.best_model_checkpoint.rpartition("-")[2])
    logged = {key: value for line in state.log_history if line["step"] == step for key, value in line.items()}
    raw_loss, loss = (made[key].eval()(input_ids=rows, labels=rows).loss.item() for key in ("raw", "model"))
    assert state.best_metric == logged["eval_raw_loss"] == pytest.approx(raw_loss, rel=1e-5)
    assert logged["eval_loss"] == pytest.approx(loss, rel=1e-5) != raw_loss
    with emad.Client() as client:
        assert client.scores("run42/net").keys() == {"eval_loss"}


@pytest.mark.long
@pytest.mark.parametrize("has_adapter", [False, True])
def test_the_trainer_s_checkpoints_are_merged(typed: Any, has_adapter: bool) -> None:
    transformers, peft = pytest.importorskip("transformers"), pytest.importorskip("peft")
    from test_transformers import CONFIG

    adapter = "import peft\nmodel = peft.get_peft_model(model, peft.LoraConfig(r=2, task_type='CAUSAL_LM'))\n"
    training = (
        BY_RAW_LOSS.replace("eval_raw_loss", "eval_loss")
        + """
trainer = Trainer(model, arguments, train_dataset=train, eval_dataset=test)
trainer.add_callback(EMACallback(trainer))
trainer.train()
"""
    )
    typed("client/docs/merging.md", "## Merge Hugging Face directories", LLAMA + adapter * has_adapter + training)

    def load(folder: str) -> dict[str, torch.Tensor]:
        if not has_adapter:
            return transformers.LlamaForCausalLM.from_pretrained(folder).state_dict()
        torch.manual_seed(0)
        base = transformers.LlamaForCausalLM(transformers.LlamaConfig(**CONFIG))
        return peft.PeftModel.from_pretrained(base, folder).state_dict()

    first, second, merged = map(load, ("out/checkpoint-20", "out/checkpoint-40", "merged"))
    torch.testing.assert_close(merged, {key: (first[key] + second[key]) / 2 for key in first})
