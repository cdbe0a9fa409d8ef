"""States of modules that changed their format: a module turns an earlier state into its own, and leaves one of today as it is."""

from __future__ import annotations

import io
import pickle
from collections.abc import Callable
from typing import Any

import pytest
import torch
from emad.torch import AveragedModel, ModelEMA, ModelEmaV3
from torch.optim import swa_utils


class Transposed(torch.nn.Linear):
    """A module whose weights are stored transposed since its version 2. Detection and quantization libraries have such modules."""

    _version = 2

    def _load_from_state_dict(self, state: Any, prefix: str, metadata: Any, *arguments: Any) -> None:
        if metadata.get("version") != self._version:
            state[f"{prefix}weight"] = state[f"{prefix}weight"].t()
        super()._load_from_state_dict(state, prefix, metadata, *arguments)


@pytest.fixture
def model() -> torch.nn.Module:
    torch.manual_seed(0)
    return torch.nn.Sequential(Transposed(3, 3))


def saved(state: Any) -> Any:
    file = io.BytesIO()
    torch.save(state, file)
    file.seek(0)
    return torch.load(file)


def of_model_ema(model: torch.nn.Module, **options: Any) -> torch.Tensor:
    with ModelEMA(model, **options) as ema:
        state = saved(ema.state_dict())
    with ModelEMA(torch.nn.Sequential(Transposed(3, 3)), **options) as ema:
        ema.load_state_dict(state)
        found: torch.Tensor = ema.ema[0].weight
        return found.clone()


def of_averaged_model(model: torch.nn.Module, **options: Any) -> torch.Tensor:
    """Loads a state of torch's class, of a model in a wrapper."""
    state = saved(swa_utils.AveragedModel(torch.nn.DataParallel(model)).state_dict())
    with AveragedModel(torch.nn.Sequential(Transposed(3, 3)), **options) as averaged:
        averaged.load_state_dict(state)
        found: torch.Tensor = averaged.module[0].weight
        return found.clone()


def of_model_ema_v3(model: torch.nn.Module, **options: Any) -> torch.Tensor:
    with ModelEmaV3(torch.nn.Sequential(Transposed(3, 3)), **options) as averaged:
        averaged.set(model)
        found: torch.Tensor = averaged.module[0].weight
        return found.clone()


def of_copy_to(model: torch.nn.Module, **options: Any) -> torch.Tensor:
    other = torch.nn.Sequential(Transposed(3, 3))
    with ModelEMA(model, **options) as ema:
        ema.copy_to(other)
    found: torch.Tensor = other[0].weight
    return found.detach()


@pytest.mark.parametrize("way", [of_model_ema, of_averaged_model, of_model_ema_v3, of_copy_to])
def test_a_state_of_today_is_not_taken_for_an_old_one(
    client: Any, name: str, model: Any, way: Callable[..., torch.Tensor]
) -> None:
    assert torch.equal(way(model, name=name, client=client, resume="never"), model[0].weight)


def test_an_old_state_is_turned_into_one_of_today(client: Any, name: str, model: Any) -> None:
    old = {key: value.clone() for key, value in model.state_dict().items()}
    with ModelEMA(model, name=name, client=client) as ema:
        ema.load_state_dict({"ema": old, "updates": 1})
        assert torch.equal(ema.ema[0].weight, model[0].weight.t())


def test_pickles_that_name_the_former_modules_of_the_adapters_load():
    assert pickle.loads(b"cemad._ema.model_ema\n_Decay\n.")(0.5, 1, None) == 0.5
    assert pickle.loads(b"cemad._ema.diffusers\n_Local\n.")([], 3).updates == 3
    assert pickle.loads(b"cemad._ema.averaging_functions\nema_avg_fn\n.")(0.5)(2, 4, 0) == 3
