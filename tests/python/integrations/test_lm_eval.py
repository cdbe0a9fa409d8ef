"""EleutherAI's evaluation harness scores each new average by the user guide's line."""

from __future__ import annotations

import json
import math
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

os.environ["HF_HUB_OFFLINE"] = "1"

import pytest
import torch

pytest.importorskip("lm_eval")

import emad
from pages import examples
from test_transformers import CONFIG
from tokenizers import Tokenizer, models, pre_tokenizers
from transformers import LlamaConfig, LlamaForCausalLM, PreTrainedTokenizerFast

TEXTS = ["the average is read", "all weights of a training", "a training is kept beside the average"]
WORDS = sorted({word for text in TEXTS for word in text.split()})
TASK = """
task: texts
dataset_path: json
dataset_kwargs: {data_files: {test: FOLDER/texts.jsonl}, cache_dir: FOLDER/cache}
test_split: test
output_type: loglikelihood_rolling
doc_to_text: ""
doc_to_target: "{{text}}"
metric_list: [{metric: word_perplexity}]
"""


def perplexity_of(model: LlamaForCausalLM, ids: dict[str, int]) -> float:
    """By hand: each text begins after the token that ends one."""
    total = 0.0
    for text in TEXTS:
        row = torch.tensor([[ids["</s>"], *(ids[word] for word in text.split())]])
        with torch.no_grad():
            logs = model(input_ids=row).logits[0, :-1].log_softmax(-1)
        total += logs.gather(1, row[0, 1:, None]).sum().item()
    return math.exp(-total / sum(len(text.split()) for text in TEXTS))


def test_the_harness_scores_each_average(daemon: Any, emactl: Path, name: str, tmp_path: Path) -> None:
    like = tmp_path / "like"
    torch.manual_seed(0)
    model = LlamaForCausalLM(LlamaConfig(**CONFIG, tie_word_embeddings=True, bos_token_id=None, eos_token_id=0)).eval()
    model.save_pretrained(like)
    ids = {word: number for number, word in enumerate(["</s>", *WORDS])}
    tokenizer = Tokenizer(models.WordLevel(ids, unk_token="</s>"))
    tokenizer.pre_tokenizer = pre_tokenizers.Whitespace()
    PreTrainedTokenizerFast(tokenizer_object=tokenizer, eos_token="</s>", model_max_length=16).save_pretrained(like)
    ema = emad.torch.ModelEMA(model, schedule="constant:decay=0.5", name=name, url=daemon.url)
    with torch.no_grad():
        for parameter in model.parameters():
            parameter += torch.randn_like(parameter)
    ema.update(model)
    ema.close()

    (tmp_path / "tasks").mkdir()
    (tmp_path / "texts.jsonl").write_text("".join(json.dumps({"text": text}) + "\n" for text in TEXTS))
    (tmp_path / "tasks" / "texts.yaml").write_text(TASK.replace("FOLDER", str(tmp_path)))
    ((_, line),) = examples("client/docs/evaluation.md", "## Hugging Face models")
    places = {
        "run42/net": name,
        "~/models/Qwen3-0.6B": str(like),
        "hellaswag": f"texts --include_path {tmp_path}/tasks",
    }
    for theirs, here in places.items():
        assert theirs in line
        line = line.replace(theirs, here)
    environment = {
        **os.environ,
        "EMAD_SOCKET": daemon.url,
        "PATH": f"{emactl.parent}:{os.path.dirname(sys.executable)}:{os.environ['PATH']}",
    }
    command = ["sh", "-c", line]
    said = subprocess.run(command, env=environment, cwd=tmp_path, check=True, stdout=subprocess.PIPE, text=True).stdout
    found = re.search(r"\|word_perplexity\|[^|]*\| *([\d.]+)\|", said)
    assert found, said
    with ema.average_parameters(model):
        average = perplexity_of(model, ids)
    assert float(found[1]) == pytest.approx(average, abs=1e-3)
    assert perplexity_of(model, ids) != pytest.approx(average, rel=1e-2)
