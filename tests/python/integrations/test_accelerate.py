"""emad.torch.ModelEMA in a training with Accelerate."""

from __future__ import annotations

import copy
import warnings
from pathlib import Path
from typing import Any

import pytest
import torch
from torch import nn

accelerate = pytest.importorskip("accelerate")

import emad.torch

EPOCHS, BATCHES, ACCUMULATED = 3, 4, 2


def train(folder: Path, url: str, name: str, begin: int = 0, end: int = EPOCHS) -> dict[str, torch.Tensor]:
    """As the user guide has it. Each epoch leaves a folder of that number, and the first one begins from another."""
    accelerator = accelerate.Accelerator(cpu=True, gradient_accumulation_steps=ACCUMULATED)
    torch.manual_seed(0)
    model = nn.Sequential(nn.Linear(4, 8), nn.ReLU(), nn.Linear(8, 2))
    optimizer = torch.optim.AdamW(model.parameters(), lr=0.1)
    images = torch.randn(BATCHES * 4, 4, generator=torch.Generator().manual_seed(0))
    data = torch.utils.data.DataLoader(torch.utils.data.TensorDataset(images, (images.sum(1) > 0).long()), 4)
    model, optimizer, data = accelerator.prepare(model, optimizer, data)
    scheduler = accelerator.prepare(torch.optim.lr_scheduler.StepLR(optimizer, 3))
    ema = emad.torch.ModelEMA(model, optimizer=optimizer, name=name, url=url)
    accelerator.register_for_checkpointing(ema)
    if begin:
        accelerator.load_state(str(folder / str(begin)))
    for epoch in range(begin, end):
        for inputs, labels in data:
            with accelerator.accumulate(model):
                accelerator.backward(nn.functional.cross_entropy(model(inputs), labels))
                optimizer.step()
                scheduler.step()
                optimizer.zero_grad()
                if accelerator.sync_gradients:
                    ema.update(model)
        accelerator.save_state(str(folder / str(epoch + 1)))
    state = ema.state_dict()
    assert state["updates"] == end * BATCHES // ACCUMULATED
    ema.close()
    return state["ema"]


def test_a_training_is_averaged_and_continued_exactly(daemon: Any, name: str, tmp_path: Path) -> None:
    with warnings.catch_warnings(record=True) as warned:
        warnings.simplefilter("always")
        whole = train(tmp_path, daemon.url, name)
        resumed = train(tmp_path, daemon.url, name, begin=1)
    assert [str(one.message) for one in warned if "scheduler" in str(one.message) or "emad" in str(one.message)] == []
    assert all(torch.equal(resumed[key], value) for key, value in whole.items())


def test_a_copy_of_a_prepared_optimizer_steps_the_copy_alone(client: Any, name: str) -> None:
    model = torch.nn.Linear(2, 1)
    model, optimizer = accelerate.Accelerator(cpu=True).prepare(model, torch.optim.SGD(model.parameters(), 0.1))
    with emad.torch.ModelEMA(model, optimizer=optimizer, name=name, client=client):
        model(torch.ones(2)).backward()
        before = model.bias.detach().clone()
        other, other_optimizer = copy.deepcopy((model, optimizer))
        other(torch.ones(2)).backward()
        other_optimizer.step()
        assert torch.equal(model.bias, before) and not torch.equal(other.bias, before)
