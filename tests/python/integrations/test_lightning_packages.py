"""EMACallback is a callback of both of Lightning's packages, whichever is imported first."""

from __future__ import annotations

import importlib
import sys
from typing import Any

import emad
import pytest
import torch

pytest.importorskip("lightning")
pytest.importorskip("pytorch_lightning")

from emad.lightning import EMACallback

QUIET = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False, "enable_model_summary": False}


def net_of(pl: Any) -> type:
    class Net(pl.LightningModule):
        def __init__(self) -> None:
            super().__init__()
            self.layer = torch.nn.Linear(4, 1)

        def training_step(self, batch: torch.Tensor, _index: int) -> torch.Tensor:
            return self.layer(batch).square().mean()

        def configure_optimizers(self) -> torch.optim.Optimizer:
            return torch.optim.SGD(self.parameters(), 0.1)

        def train_dataloader(self) -> torch.utils.data.DataLoader:
            return torch.utils.data.DataLoader(torch.randn(6, 4), 2)

    return Net


@pytest.mark.parametrize("form", ["list", "alone", pytest.param("cli", marks=pytest.mark.long)])
@pytest.mark.parametrize("package", ["lightning.pytorch", "pytorch_lightning"])
def test_each_package_trains_with_it(
    client: emad.Client, daemon: Any, name: str, monkeypatch: pytest.MonkeyPatch, package: str, form: str
) -> None:
    pl, options = importlib.import_module(package), {"max_epochs": 1, "accelerator": "cpu", **QUIET}
    if form == "cli":
        pytest.importorskip("jsonargparse")
        monkeypatch.setattr(sys, "argv", ["train.py"])
        callbacks = [{"class_path": "emad.lightning.EMACallback", "init_args": {"name": name, "url": daemon.url}}]
        arguments = {"fit": {"trainer": {**options, "callbacks": callbacks}}}
        importlib.import_module(f"{package}.cli").LightningCLI(net_of(pl), save_config_callback=None, args=arguments)
    else:
        callback = EMACallback(name, client=client)
        pl.Trainer(callbacks=[callback] if form == "list" else callback, **options).fit(net_of(pl)())
    with client.view(name, min_step=3) as view:
        assert view.step == 3


@pytest.mark.long
def test_the_script_may_import_its_package_last(run_python: Any) -> None:
    done = run_python(
        "from emad.lightning import EMACallback\n"
        "import pytorch_lightning, lightning\n"
        "assert issubclass(EMACallback, pytorch_lightning.Callback) and issubclass(EMACallback, lightning.Callback)"
    )
    assert done.returncode == 0, done.stderr


LOGGING = """
import logging.handlers
logger, handler = logging.getLogger(pl.__name__), logging.handlers.BufferingHandler(1000)
logger.addHandler(handler)
pl.Trainer(logger=False)
assert any("GPU available" in record.getMessage() for record in handler.buffer)
logger.setLevel(logging.ERROR)
pl.Trainer(logger=False)
"""


@pytest.mark.long
@pytest.mark.parametrize("imports", ["import {} as pl, emad.lightning", "import emad.lightning, {} as pl"])
@pytest.mark.parametrize("package", ["lightning.pytorch", "pytorch_lightning"])
def test_the_package_s_logger_keeps_the_trainer_s_messages(run_python: Any, package: str, imports: str) -> None:
    done = run_python(imports.format(package) + LOGGING)
    assert (done.returncode, done.stderr.count("GPU available")) == (0, 1), done.stderr
