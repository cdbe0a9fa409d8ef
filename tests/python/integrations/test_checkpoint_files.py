"""The callback changes nothing that the Trainer trains, saves or loads. The oracle is the same job without emad, file by file."""

import copy
import os
import shutil

os.environ["HF_HUB_OFFLINE"] = "1"

import emad.migrate
import pytest
import torch
from peers import library
from safetensors.torch import load_file

transformers = pytest.importorskip("transformers")

from emad.transformers import EMACallback

pytestmark = pytest.mark.long

SMALL = {
    "vocab_size": 20,
    "hidden_size": 8,
    "intermediate_size": 8,
    "num_hidden_layers": 1,
    "num_attention_heads": 2,
    "num_key_value_heads": 2,
}
BEST = {
    "load_best_model_at_end": True,
    "metric_for_best_model": "eval_loss",
    "greater_is_better": True,
    "save_total_limit": 2,
}
SCHEDULE = "constant:decay=0.75"


def llama():
    return transformers.LlamaForCausalLM(transformers.LlamaConfig(**SMALL, attention_dropout=0.1, attention_bias=True))


def experts():
    return transformers.MixtralForCausalLM(transformers.MixtralConfig(**SMALL, num_local_experts=3))


def lora(*names, **options):
    """A model with these adapters, of which the first is trained."""
    peft = library("peft")
    first, *others = names or ["default"]
    model = peft.get_peft_model(
        llama(), peft.LoraConfig(task_type="CAUSAL_LM", r=2, lora_dropout=0.1, **options), first
    )
    for other in others:
        model.add_adapter(other, peft.LoraConfig(task_type="CAUSAL_LM", r=2))
    model.set_adapter(first)
    return model


# The model, and further arguments of the Trainer.
JOBS = {
    "full": (llama, {}),
    "full-best": (llama, BEST),
    "experts": (experts, {}),
    "experts-best": (experts, BEST),
    "lora": (lora, {}),
    "lora-limit": (lora, {"save_total_limit": 1}),
    "lora-best": (lora, BEST),
    "lora-head": (lambda: lora(modules_to_save=["lm_head"]), {}),
    "lora-bias": (lambda: lora(bias="all"), {}),
    "lora-pissa": (lambda: lora(init_lora_weights="pissa"), {}),
    "lora-named": (lambda: lora("style"), {}),
    "lora-two": (lambda: lora("default", "other"), {}),
    "lora-two-named": (lambda: lora("style", "default"), {}),
    "sft": (llama, {}),
    "sft-lora": (lora, {}),
}


class Preemption(transformers.TrainerCallback):
    """Ends the run after a step. It copies each checkpoint to DIRECTORY-all, because the Trainer may delete it later."""

    def __init__(self, step):
        self.step = step

    def on_save(self, args, state, control, **_):
        checkpoint = f"checkpoint-{state.global_step}"
        shutil.copytree(f"{args.output_dir}/{checkpoint}", f"{args.output_dir}-all/{checkpoint}", symlinks=True)
        control.should_training_stop = state.global_step == self.step


def train(job, directory, until, ema=None):
    """Starts or resumes a job, and returns its model. ema: the arguments of the callback, if there is to be one."""
    make, options = JOBS[job]
    torch.manual_seed(0)
    model, rows = make(), [{"input_ids": row, "labels": row} for row in torch.randint(1, 20, (16, 6)).tolist()]
    last = max(directory.glob("checkpoint-*"), default=None)
    # Two things that the Trainer does not resume by itself, with or without emad: in transformers 5 the tensors that it converts on
    # loading, and before 5.23 the default adapter beside another one.
    if last and job.startswith("experts"):
        model = type(model).from_pretrained(last)
    if last and job == "lora-two":
        model.load_adapter(last, "default", is_trainable=True)
    options = {
        "max_steps": 6, "save_steps": 2, "eval_steps": 2, "eval_strategy": "steps", "per_device_train_batch_size": 2, "learning_rate": 0.03,
        "use_cpu": True, "bf16": False, "report_to": [], "disable_tqdm": True, **options,
    }  # fmt: skip
    if job.startswith("sft"):
        trl, tokenizers, data = library("trl"), library("tokenizers"), library("datasets").Dataset.from_list(rows)
        words = tokenizers.Tokenizer(tokenizers.models.WordLevel({str(number): number for number in range(20)}, "0"))
        tokenizer = transformers.PreTrainedTokenizerFast(tokenizer_object=words, pad_token="0", eos_token="2")
        trainer = trl.SFTTrainer(
            model,
            trl.SFTConfig(str(directory), **options),
            train_dataset=data,
            eval_dataset=data,
            processing_class=tokenizer,
        )
    else:
        trainer = transformers.Trainer(
            model, transformers.TrainingArguments(str(directory), **options), train_dataset=rows, eval_dataset=rows
        )
    if ema:
        trainer.add_callback(EMACallback(trainer, schedule=SCHEDULE, **ema))
    trainer.add_callback(Preemption(until))
    trainer.train(resume_from_checkpoint=last is not None)
    return trainer.model


def raw_files(directory):
    """The weights and the optimizer's state in all checkpoints that a job has written."""
    root = directory.with_name(f"{directory.name}-all")
    weights = [
        path for path in root.rglob("*.safetensors") if path.relative_to(root).parts[1] not in ("ema", "default")
    ]
    states = {str(path.relative_to(root)): torch.load(path)["state"] for path in root.glob("*/optimizer.pt")}
    assert len(weights) >= len(states) == 3
    return {**states, **{str(path.relative_to(root)): load_file(path) for path in weights}}


def ema_files(directory):
    root = directory.with_name(f"{directory.name}-all")
    files = {str(path.relative_to(root)): load_file(path) for path in root.glob("*/ema/**/*.safetensors")}
    assert len(files) >= 3
    return files


def assert_equal(found, expected):
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


@pytest.fixture
def ema(daemon, name):
    return {"name": name, "url": daemon.url}


@pytest.mark.parametrize("job", JOBS)
def test_two_resumes_write_the_files_of_a_job_without_emad(job, ema, tmp_path):
    whole = train(job, tmp_path / "whole", 6, ema)
    for until in (2, 4, 6):
        plain, resumed = train(job, tmp_path / "plain", until), train(job, tmp_path / "resumed", until, ema)
    assert resumed.state_dict().keys() == plain.state_dict().keys()
    assert_equal(raw_files(tmp_path / "resumed"), raw_files(tmp_path / "plain"))
    assert_equal(raw_files(tmp_path / "whole"), raw_files(tmp_path / "plain"))
    assert_equal(ema_files(tmp_path / "resumed"), ema_files(tmp_path / "whole"))
    assert_equal(resumed.state_dict(), whole.state_dict())
    assert len(os.listdir(tmp_path / "resumed")) == len(os.listdir(tmp_path / "plain"))


@pytest.mark.quick("lora-named")
@pytest.mark.parametrize("job", ["full", "experts", "lora", "lora-head", "lora-named", "lora-two", "sft-lora"])
def test_a_script_without_the_callback_resumes_the_raw_weights(job, ema, tmp_path):
    for until in (2, 4, 6):
        train(job, tmp_path / "plain", until)
    train(job, tmp_path / "mixed", 2, ema)
    train(job, tmp_path / "mixed", 4)
    with pytest.warns(emad.EmadWarning, match="has no EMA"):
        train(job, tmp_path / "mixed", 6, ema)
    assert_equal(raw_files(tmp_path / "mixed"), raw_files(tmp_path / "plain"))


def test_a_lora_checkpoint_of_an_earlier_release_resumes(ema, tmp_path):
    """It lacks the link to the raw adapter, and after an earlier resume its averaged adapter is a stale one."""
    train("lora", tmp_path / "whole", 6, ema)
    train("lora", tmp_path / "old", 4, ema)
    shutil.rmtree(tmp_path / "old/checkpoint-4/default")
    shutil.copy(tmp_path / "old/checkpoint-2/ema/adapter_model.safetensors", tmp_path / "old/checkpoint-4/ema")
    train("lora", tmp_path / "old", 6, ema)
    assert_equal(raw_files(tmp_path / "old"), raw_files(tmp_path / "whole"))
    assert_equal(ema_files(tmp_path / "old"), ema_files(tmp_path / "whole"))


def test_an_ema_with_the_names_in_memory_resumes(ema, client, tmp_path):
    """Earlier releases wrote the daemon's file as it is."""
    train("experts", tmp_path / "whole", 6, ema)
    train("experts", tmp_path / "old", 4, ema)
    client.export(ema["name"], "ema", tmp_path / "old/checkpoint-4/ema/model.safetensors", tied_once=True)
    train("experts", tmp_path / "old", 6, ema)
    assert_equal(ema_files(tmp_path / "old"), ema_files(tmp_path / "whole"))


def test_trl_s_entropy_is_no_score(ema, client, tmp_path):
    train("sft-lora", tmp_path / "run", 2, ema)
    assert {"eval_loss"} <= client.scores(ema["name"]).keys() <= {"eval_loss", "eval_mean_token_accuracy"}


SEQ2SEQ = {
    "vocab_size": 20,
    "d_model": 16,
    "encoder_layers": 1,
    "decoder_layers": 1,
    "encoder_ffn_dim": 8,
    "decoder_ffn_dim": 8,
    "pad_token_id": 0,
}
ARCHITECTURES = {
    "MixtralForCausalLM": {**SMALL, "num_local_experts": 12, "num_hidden_layers": 2, "tie_word_embeddings": True},
    "Qwen2MoeForCausalLM": {
        **SMALL,
        "num_experts": 4,
        "moe_intermediate_size": 4,
        "shared_expert_intermediate_size": 4,
    },
    "GPTNeoXForCausalLM": SMALL,
    "ViTForImageClassification": {**SMALL, "image_size": 8, "patch_size": 4},
    "BertForMaskedLM": SMALL,
    "AlbertForMaskedLM": SMALL,
    "T5ForConditionalGeneration": {"vocab_size": 20, "d_model": 8, "d_kv": 2, "d_ff": 8, "num_layers": 1},
    "MarianMTModel": SEQ2SEQ,  # it does not save its position embeddings
    "LlavaForConditionalGeneration": {
        "text_config": SMALL,
        "vision_config": {**SMALL, "image_size": 8, "patch_size": 4},
    },
}


class AnyModelTrainer(transformers.Trainer):
    def compute_loss(self, model, *_, **__):
        return sum((parameter * torch.randn_like(parameter)).sum() for parameter in model.parameters())


@pytest.mark.quick("MarianMTModel")
@pytest.mark.parametrize("architecture", ARCHITECTURES)
def test_the_ema_has_the_tensors_that_the_model_saves(architecture, ema, tmp_path):
    kind = getattr(transformers, architecture)
    kind(kind.config_class(**copy.deepcopy(ARCHITECTURES[architecture]))).save_pretrained(tmp_path / "base")
    arguments = transformers.TrainingArguments(
        str(tmp_path), max_steps=2, use_cpu=True, report_to=[], disable_tqdm=True
    )
    trainer = AnyModelTrainer(kind.from_pretrained(tmp_path / "base"), arguments, train_dataset=[{"labels": 0}])
    trainer.add_callback(EMACallback(trainer, schedule=SCHEDULE, **ema))
    trainer.train()
    trainer.save_model(str(tmp_path / "averaged"))
    assert_equal(
        load_file(tmp_path / "checkpoint-2/ema/model.safetensors"), load_file(tmp_path / "averaged/model.safetensors")
    )
    assert_equal(emad.migrate.load(tmp_path / "checkpoint-2").tensors, dict(trainer.model.state_dict()))
