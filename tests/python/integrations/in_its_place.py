"""A plugin for pytest: a library's own tests run on emad's class, which is put in the place of the library's before they import it.

pytest -p in_its_place --library timm tests/test_utils.py
"""

from __future__ import annotations

from typing import Any

import emad.torch
import pytest
import torch

PYTREES = "EMA takes modules only"
ROUNDING = "averages of bfloat16 weights are kept in float32, so that none is rounded by chance, and none stands still"

# Tests that fail because of a difference that stays. migrating.md or help(emad.torch) names each.
DIFFERENCES = {
    "test_ema_tensor_pytree": PYTREES,
    "test_model_ema_v3_device_move": "a model on the meta device is refused",
    "test_model_ema_v3_bf16_ema_stochastic_rounding": ROUNDING,
    "test_model_ema_v3_stochastic_rounding_rank_rng": ROUNDING,
    "test_model_ema_v3_stochastic_rounding_advances": ROUNDING,
}


def pytorch() -> None:
    torch.optim.swa_utils.AveragedModel = emad.torch.AveragedModel


def define_torchvision_operators() -> None:
    """Without CUDA, torchvision as PyPI has it cannot load its operators, and is imported without them."""
    if torch.version.cuda is None:
        for operator in ("nms", "qnms"):
            torch.library.define(f"torchvision::{operator}", "(Tensor boxes, Tensor scores, float threshold) -> Tensor")


def timm() -> None:
    define_torchvision_operators()
    import timm.task.task
    import timm.utils.model_ema

    timm.task.task.ModelEmaV3 = timm.utils.model_ema.ModelEmaV3 = emad.torch.ModelEmaV3


def ignite() -> None:
    """Ignite's handler keeps the average itself. A user who wants emad's average writes a handler like this."""
    import ignite.handlers

    class EMAHandler(ignite.handlers.EMAHandler):
        def __init__(self, model: Any, *arguments: Any, **options: Any) -> None:
            super().__init__(model, *arguments, **options)
            frozen = [name for name, _ in self.model.named_buffers()] if self.handle_buffers == "ema_train" else []
            schedule = ";freeze=".join([f"constant:decay={1 - self.momentum!r}", *frozen])
            self._average = emad.torch.AveragedModel(
                self.model, avg_fn=schedule, use_buffers=self.handle_buffers == "update"
            )
            self.ema_model = self._average.module.train(self.ema_model.training)

        def _update_ema_model(self, _engine: Any, _name: str) -> None:
            self._average.update_parameters(self.model)

    ignite.handlers.EMAHandler = EMAHandler


def ema_pytorch() -> None:
    import ema_pytorch

    ema_pytorch.EMA = emad.torch.EMA


LIBRARIES = {"pytorch": pytorch, "ema_pytorch": ema_pytorch, "timm": timm, "ignite": ignite}


def pytest_addoption(parser: Any) -> None:
    parser.addoption("--library", choices=LIBRARIES, required=True)


def pytest_configure(config: Any) -> None:
    LIBRARIES[config.getoption("library")]()


def pytest_collection_modifyitems(items: list[Any]) -> None:
    for item in items:
        if item.originalname in DIFFERENCES:
            item.add_marker(pytest.mark.xfail(reason=DIFFERENCES[item.originalname], strict=True))


@pytest.fixture(scope="session")
def worker_id() -> str:
    """Ignite's tests ask for this fixture of pytest-xdist."""
    return "master"
