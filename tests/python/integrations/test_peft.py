"""Averages of adapters, loaded by PEFT."""

from __future__ import annotations

import copy
import os
import subprocess
from pathlib import Path
from typing import Any

os.environ["HF_HUB_OFFLINE"] = "1"

import pytest
import torch

pytest.importorskip("transformers")
peft = pytest.importorskip("peft")

import emad
from emad.torch import ExponentialMovingAverage
from pages import upgrade_step
from test_transformers import CONFIG, texts, trainer_of
from transformers import LlamaConfig, LlamaForCausalLM


def test_it_loads_the_average_of_an_adapter(daemon: Any, emactl: Path, name: str, tmp_path: Path) -> None:
    torch.manual_seed(0)
    base = LlamaForCausalLM(LlamaConfig(**CONFIG))
    config = peft.LoraConfig(target_modules=["q_proj", "v_proj"], modules_to_save=["lm_head"], use_dora=True)
    model = peft.get_peft_model(copy.deepcopy(base), config)
    trained = [parameter for parameter in model.parameters() if parameter.requires_grad]
    optimizer = torch.optim.SGD(trained, 1.0)
    rows = torch.stack([text["input_ids"] for text in texts(0)])
    with ExponentialMovingAverage(trained, 0.5, module=model, optimizer=optimizer, name=name, url=daemon.url) as ema:
        for _ in range(3):
            model(input_ids=rows, labels=rows).loss.backward()
            optimizer.step()
            optimizer.zero_grad()
            ema.update()
        model.save_pretrained(tmp_path / "adapter")
        with ema.average_parameters():
            expected = {key: tensor.clone() for key, tensor in peft.get_peft_model_state_dict(model).items()}
    command = ["export", name, "--like", tmp_path / "adapter", "-o", tmp_path / "averaged", "--quiet"]
    subprocess.run([emactl, "--socket", daemon.url, *command], check=True)
    loaded = peft.get_peft_model_state_dict(peft.PeftModel.from_pretrained(base, tmp_path / "averaged"))
    assert loaded.keys() == expected.keys() and len(expected) == 7
    for key, tensor in expected.items():
        assert torch.equal(loaded[key], tensor), key
    assert not torch.equal(expected["base_model.model.lm_head.weight"], model.lm_head.weight)


def test_a_trainer_averages_what_is_trained_and_peft_loads_it(daemon: Any, name: str, tmp_path: Path) -> None:
    trainers = []
    for folder, resumed in (("whole", None), ("resumed", str(tmp_path / "whole" / "checkpoint-2"))):
        trainer = trainer_of(tmp_path / folder, name, daemon.url)
        base = copy.deepcopy(trainer.model)
        trainer.model = trainer.model_wrapped = peft.get_peft_model(
            trainer.model, peft.LoraConfig(target_modules=["q_proj", "v_proj"])
        )
        trainer.train(resume_from_checkpoint=resumed)
        assert list(trainer.model.peft_config) == ["default"]
        trainers.append(trainer)
    whole, resumed = (peft.get_peft_model_state_dict(trainer.model) for trainer in trainers)
    loaded = peft.get_peft_model_state_dict(
        peft.PeftModel.from_pretrained(base, tmp_path / "whole" / "checkpoint-6" / "ema")
    )
    assert whole.keys() == loaded.keys()
    for key, tensor in whole.items():
        assert torch.equal(loaded[key], tensor) and torch.equal(resumed[key], tensor), key
    with emad.Client(daemon.url) as client:
        assert client.show(name)["parameters"] == sum(tensor.numel() for tensor in whole.values())


def test_the_best_adapter_is_the_average_that_was_best(daemon: Any, name: str, tmp_path: Path) -> None:
    options = {"load_best_model_at_end": True, "metric_for_best_model": "eval_b_loss", "greater_is_better": True}
    trainer = trainer_of(tmp_path, name, daemon.url, **options)
    base = copy.deepcopy(trainer.model)
    trainer.model = trainer.model_wrapped = peft.get_peft_model(
        trainer.model, peft.LoraConfig(target_modules=["q_proj", "v_proj"])
    )
    trainer.train()
    best = peft.PeftModel.from_pretrained(base, Path(trainer.state.best_model_checkpoint) / "ema")
    expected = peft.get_peft_model_state_dict(best)
    for key, tensor in peft.get_peft_model_state_dict(trainer.model).items():
        assert torch.equal(tensor, expected[key]), key


def test_peft_averages_adapters_of_different_seeds_and_scales() -> None:
    add = upgrade_step("refuses LoRA adapters of different seeds")[0].removesuffix("()")
    configs = [peft.LoraConfig(target_modules=["0"], lora_alpha=alpha, init_lora_weights=False) for alpha in (8, 16)]
    model = peft.get_peft_model(torch.nn.Sequential(torch.nn.Linear(4, 4)), configs[0], "x")
    model.add_adapter("y", configs[1])
    getattr(model, add)(["x", "y"], [0.5, 0.5], "mean", combination_type="cat")
    x, y, mean = map(model.base_model.model[0].get_delta_weight, ("x", "y", "mean"))
    torch.testing.assert_close(mean, (x + y) / 2)
