"""The directory "ema" of a checkpoint: with Trainers that save in their own way, on SIGTERM, and on mounted buckets."""

import copy
import errno
import os
import random
import signal
import sys
from pathlib import Path

os.environ["HF_HUB_OFFLINE"] = "1"
sys.path += [str(Path(__file__).parents[1] / folder) for folder in ("", "support")]  # ranks run this file

import emad
import pytest
import torch
from peers import library

transformers = library("transformers")

from emad.transformers import EMACallback
from test_checkpoint_files import experts, llama, lora
from test_merging_layers import X, adapted

SCHEDULE = "constant:decay=0.5"
ROWS = [
    {"input_ids": row, "labels": row}
    for row in torch.randint(1, 20, (8, 6), generator=torch.Generator().manual_seed(0)).tolist()
]
OPTIONS = {
    "max_steps": 4,
    "save_steps": 2,
    "learning_rate": 0.03,
    "use_cpu": True,
    "report_to": [],
    "disable_tqdm": True,
}


class Reference(transformers.TrainerCallback):
    """The raw weights and their EMA after each step."""

    def __init__(self, trainer):
        self.model, self.raw, self.ema = trainer.model, {}, {0: copy.deepcopy(trainer.model.state_dict())}
        trainer.add_callback(self)

    def on_step_end(self, args, state, control, **_):
        step = state.global_step
        self.raw[step] = raw = copy.deepcopy(self.model.state_dict())
        self.ema[step] = {key: value.lerp(raw[key], 0.5) for key, value in self.ema[step - 1].items()}


class OwnFiles(transformers.Trainer):
    def _save(self, output_dir=None, state_dict=None):
        if self.args.should_save:
            Path(output_dir).mkdir(parents=True, exist_ok=True)
            torch.save(
                {"net": self.model.state_dict(), "id": (random.random(), torch.rand(1))}, Path(output_dir, "net.pt")
            )

    def _load_from_checkpoint(self, checkpoint, model=None):
        self.model.load_state_dict(torch.load(Path(checkpoint, "net.pt"))["net"])


class OwnSaveModel(transformers.Trainer):
    def save_model(self, output_dir=None, _internal_call=False):
        OwnFiles._save(self, output_dir)

    _load_from_checkpoint = OwnFiles._load_from_checkpoint


def trainer_of(folder, make=llama, kind=transformers.Trainer, **options):
    torch.manual_seed(0)
    return kind(
        make(),
        transformers.TrainingArguments(str(folder), **{**OPTIONS, **options}),
        train_dataset=ROWS,
        eval_dataset=ROWS,
    )


def averaged(trainer, ema):
    trainer.add_callback(EMACallback(trainer, schedule=SCHEDULE, **ema))
    return trainer


@pytest.fixture
def ema(daemon, name):
    return {"name": name, "url": daemon.url}


def check_own_files(folder, ema, kind, **options):
    alone = Reference(plain := trainer_of(folder / "plain", kind=kind, **options))
    plain.train()
    reference = Reference(whole := trainer_of(folder / "whole", kind=kind, **options))
    averaged(whole, ema).train()
    torch.testing.assert_close(reference.raw, alone.raw, rtol=0, atol=0)
    whole.accelerator.wait_for_everyone()
    torch.testing.assert_close(torch.load(folder / "whole/checkpoint-2/ema/net.pt")["net"], reference.ema[2])
    resumed = averaged(trainer_of(folder / "resumed", kind=kind, **options), ema)
    resumed.train(str(folder / "whole/checkpoint-2"))
    torch.testing.assert_close(resumed.model.state_dict(), whole.model.state_dict(), rtol=0, atol=0)


@pytest.mark.parametrize("kind", [OwnFiles, OwnSaveModel])
def test_a_subclass_writes_the_ema_as_it_writes_its_model(tmp_path, ema, kind):
    check_own_files(tmp_path, ema, kind)


@pytest.mark.skipif(transformers.__version__ < "5", reason="this Trainer cannot resume several ranks on CPUs")
def test_so_it_does_on_several_ranks(daemon, tmp_path):
    from ranks import run_ranks

    run_ranks(daemon, [__file__, str(tmp_path)])


def test_a_subclass_that_bypasses_save_model_gets_a_warning(tmp_path, ema):
    class Bypassing(transformers.Trainer):
        def _save_checkpoint(self, *_, **__):
            OwnFiles._save(self, f"{self.args.output_dir}/checkpoint-{self.state.global_step}")

    with pytest.warns(emad.UsageWarning, match="without save_model"):
        averaged(trainer_of(tmp_path, kind=Bypassing), ema).train()
    assert (tmp_path / "checkpoint-4/ema/model.safetensors").exists()


@pytest.mark.long
@pytest.mark.skipif(transformers.__version__ < "5", reason="sentence-transformers needs transformers 5")
def test_sentence_transformers_loads_resumes_and_keeps_the_best(tmp_path, ema):
    st, tokenizers, datasets = library("sentence_transformers"), library("tokenizers"), library("datasets")
    losses = library("sentence_transformers.sentence_transformer.losses")
    words = [str(number) for number in range(20)]
    tokenizer = tokenizers.Tokenizer(tokenizers.models.WordLevel({word: int(word) for word in words}, "0"))
    transformers.PreTrainedTokenizerFast(tokenizer_object=tokenizer, pad_token="0", model_max_length=8).save_pretrained(
        tmp_path / "base"
    )
    config = transformers.BertConfig(
        vocab_size=20, hidden_size=8, num_hidden_layers=1, num_attention_heads=2, intermediate_size=8
    )
    transformers.BertModel(config).save_pretrained(tmp_path / "base")
    pairs = datasets.Dataset.from_dict({"anchor": words[:16], "positive": words[4:]})

    def make(folder):
        model = st.SentenceTransformer(str(tmp_path / "base"), device="cpu")
        best = {"eval_strategy": "steps", "eval_steps": 2, "load_best_model_at_end": True}
        arguments = st.SentenceTransformerTrainingArguments(str(tmp_path / folder), **OPTIONS, **best)
        loss = losses.MultipleNegativesRankingLoss(model)
        return st.SentenceTransformerTrainer(model, arguments, train_dataset=pairs, eval_dataset=pairs, loss=loss)

    def loaded(path):
        return st.SentenceTransformer(str(tmp_path / path / "ema"), device="cpu").state_dict()

    whole = make("whole")
    reference = Reference(whole)
    averaged(whole, ema).train()
    for step in (2, 4):
        torch.testing.assert_close(loaded(f"whole/checkpoint-{step}"), reference.ema[step])
    torch.testing.assert_close(whole.model.state_dict(), loaded(whole.state.best_model_checkpoint), rtol=0, atol=0)
    averaged(make("resumed"), ema).train(str(tmp_path / "whole/checkpoint-2"))
    torch.testing.assert_close(loaded("resumed/checkpoint-4"), loaded("whole/checkpoint-4"), rtol=0, atol=0)


@pytest.mark.parametrize("event", ["on_step_begin", "on_pre_optimizer_step", "on_optimizer_step"])
def test_the_checkpoint_on_sigterm_has_the_ema_of_its_step(tmp_path, ema, event):
    jit = library("transformers.trainer_jit_checkpoint")
    handler = signal.getsignal(signal.SIGTERM)
    trainer = trainer_of(tmp_path, enable_jit_checkpoint=True, save_steps=100)
    (manager,) = (
        one.jit_manager for one in trainer.callback_handler.callbacks if isinstance(one, jit.JITCheckpointCallback)
    )

    def request(_self, args, state, control, **_):
        manager.is_checkpoint_requested = state.global_step == 2  # as the timer does, which the signal starts

    trainer.add_callback(type("Request", (transformers.TrainerCallback,), {event: request}))
    reference = Reference(trainer)
    averaged(trainer, ema).train()
    signal.signal(signal.SIGTERM, handler)
    step = 2 if event == "on_step_begin" else 3
    found = type(trainer.model).from_pretrained(tmp_path / f"checkpoint-{step}/ema")
    torch.testing.assert_close(found.state_dict(), reference.ema[step])
    assert torch.load(tmp_path / f"checkpoint-{step}/ema/emad_state.pt")["updates"] == step


def refuse(monkeypatch, mount, calls, is_refused):
    """Python's calls fail below a directory, as on a mounted bucket."""

    def refusing(call):
        def refused(path, *arguments, **options):
            if any(str(one).startswith(str(mount)) for one in (path, *arguments)) and is_refused(path):
                raise OSError(errno.ENOSYS, os.strerror(errno.ENOSYS), str(path))
            return call(path, *arguments, **options)

        return refused

    for call in calls:
        monkeypatch.setattr(os, call, refusing(getattr(os, call)))


@pytest.mark.filterwarnings("error::emad.EmadWarning")
@pytest.mark.parametrize("is_refused", [os.path.isdir, lambda _: True], ids=["directories", "files"])
@pytest.mark.parametrize("make", [llama, experts, lora])
def test_a_mount_without_renames_links_and_modes_gets_the_same_files(tmp_path, monkeypatch, ema, make, is_refused):
    averaged(trainer_of(tmp_path / "disk", make), ema).train()
    refuse(monkeypatch, tmp_path / "bucket", ["rename", "replace"], is_refused)
    refuse(monkeypatch, tmp_path / "bucket", ["symlink", "link", "utime"], lambda _: True)
    averaged(trainer_of(tmp_path / "bucket", make), ema).train()
    found, expected = (
        sorted(path.relative_to(tmp_path / one) for path in (tmp_path / one).rglob("*")) for one in ("bucket", "disk")
    )
    assert found == expected
    load = library("safetensors.torch").load_file
    for path in (path for path in expected if path.suffix == ".safetensors"):
        torch.testing.assert_close(load(tmp_path / "bucket" / path), load(tmp_path / "disk" / path), rtol=0, atol=0)


@pytest.mark.parametrize("error", [OSError(errno.ENOSPC, "No space left on device"), RuntimeError("unexpected pos")])
def test_any_other_failure_is_a_warning_and_leaves_no_half_ema(tmp_path, monkeypatch, ema, error):
    save = torch.save

    def failing(value, path, **options):
        if Path(path).name == "emad_state.pt":
            raise error
        save(value, path, **options)

    averaged(trainer_of(tmp_path), ema).train()  # its directories "ema" must not pass for those of the next training
    monkeypatch.setattr(torch, "save", failing)
    trainer = averaged(trainer_of(tmp_path), ema)
    with pytest.warns(emad.EmadWarning, match="checkpoint-. has no EMA"):
        trainer.train()
    assert trainer.state.global_step == 4
    assert not list(tmp_path.rglob("*ema"))


class Regression(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.body = adapted()

    def forward(self, input_ids, labels):
        return {"loss": (self.body(X) - X.roll(1, 1)).square().mean()}


def test_layers_that_merge_are_evaluated_with_the_ema_and_train_as_without(tmp_path, ema):
    plain, trainer = (
        trainer_of(tmp_path, Regression, eval_strategy="steps", eval_steps=1, save_strategy="no") for _ in range(2)
    )
    alone, reference = Reference(plain), Reference(trainer)
    plain.train()
    averaged(trainer, ema).train()
    torch.testing.assert_close(reference.raw, alone.raw, rtol=0, atol=0)
    for line in (line for line in trainer.state.log_history if "eval_loss" in line):
        model = Regression()
        model.load_state_dict(reference.ema[line["step"]])
        assert line["eval_loss"] == pytest.approx(model.eval()(None, None)["loss"].item(), rel=1e-5)
    torch.testing.assert_close(trainer.model.train().state_dict(), reference.ema[4])


def test_the_callback_is_configured_from_a_file(tmp_path, daemon, client, name):
    parser = library("jsonargparse").ArgumentParser(exit_on_error=False)
    parser.add_class_arguments(EMACallback, "ema", skip={"trainer"})
    text = f"ema: {{name: '{name}', url: '{daemon.url}', decay: 0.9, tau: 2, profiles: {{raw: raw}}}}"
    config = parser.parse_string(text)
    trainer = trainer_of(tmp_path)
    trainer.add_callback(EMACallback(trainer, **parser.parse_string(parser.dump(config)).ema))
    trainer.train()
    with client.view(name) as view, client.view(name, "raw"):
        assert "decay=0.9,tau=2" in view.image_metadata["emad.schedule"]


if __name__ == "__main__":  # a rank that run_ranks() has started
    check_own_files(Path(sys.argv[1]), {"name": "own"}, OwnFiles, ddp_backend="gloo")
