"""The programs that wrote a checkpoint load the copy of it that has the EMA."""

import os
import subprocess
import sys

import emad.torch
import pytest
import torch
from peers import library
from test_own_tests import TESTED

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def in_own_directory(emactl, daemon, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{emactl.parent}:{os.environ['PATH']}")
    monkeypatch.setenv("EMAD_PYTHON", sys.executable)
    monkeypatch.setenv("EMAD_SOCKET", daemon.url)


def network():
    return torch.nn.Sequential(torch.nn.Conv2d(2, 3, 3), torch.nn.BatchNorm2d(3))


def export(model, name, like, output):
    """Gives the model an EMA that differs from all that was saved, exports it, and returns it."""
    with emad.torch.ModelEMA(model, schedule="constant:decay=0.5", name=name) as ema:
        with torch.no_grad():
            for weight in model.parameters():
                weight.normal_()
        ema.update(model)
        wanted = {key: value.clone() for key, value in ema.ema.state_dict().items()}
    subprocess.run(["emactl", "export", name, "--like", like, "-o", output], check=True)
    return wanted


def assert_has(model, wanted):
    torch.testing.assert_close(dict(model.state_dict()), wanted, rtol=0, atol=0)


@pytest.mark.parametrize("has_own_ema", [False, True])
def test_lightning(name, has_own_ema):
    lightning = library("lightning")

    class Module(lightning.LightningModule):
        def __init__(self, rate=0.05):
            super().__init__()
            self.save_hyperparameters()
            self.net = network()

        def training_step(self, batch, _):
            return self.net(batch).pow(3).mean()

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), self.hparams.rate)

    callbacks = [lightning.pytorch.callbacks.WeightAveraging()] if has_own_ema else []
    trainer = lightning.Trainer(max_epochs=1, callbacks=callbacks, accelerator="cpu", logger=False)
    trainer.fit(module := Module(0.1), torch.utils.data.DataLoader(torch.randn(4, 2, 4, 4), 2))
    trainer.save_checkpoint("last.ckpt")
    wanted = export(module, name, "last.ckpt", "best.ckpt")
    assert_has(loaded := Module.load_from_checkpoint("best.ckpt"), wanted)
    assert loaded.hparams.rate == 0.1


TIMM = """
import sys, torch, in_its_place
in_its_place.define_torchvision_operators()
from timm import models, utils
from test_like_checkpoints import assert_has, export, network

model = network().to(memory_format=torch.channels_last)
optimizer = torch.optim.Adam(model.parameters())
utils.CheckpointSaver(model, optimizer, model_ema=utils.ModelEmaV3(model), checkpoint_dir=".").save_checkpoint(0)
wanted = export(model, sys.argv[1], "last.pth.tar", "best.pth.tar")
for use_ema in (False, True):
    models.load_checkpoint(loaded := network(), "best.pth.tar", use_ema=use_ema)
    assert_has(loaded, wanted)
"""


def test_timm(name):
    source = next(TESTED.glob("timm-*"), None)
    if source is None:
        pytest.skip("timm is not there: tests/setup.sh gets it")
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join([str(source), str(TESTED), *sys.path])}
    subprocess.run([sys.executable, "-c", TIMM, name], env=environment, check=True)


MMENGINE = """
import setuptools  # has the distutils that mmengine imports
import sys, torch
from mmengine import model, runner
from test_like_checkpoints import assert_has, export, network

class Model(model.BaseModel):
    def __init__(self):
        super().__init__()
        self.net = network()

    def forward(self, inputs, mode):
        return {"loss": self.net(inputs).pow(3).mean()}

trainer = runner.Runner(
    Model(), ".", torch.utils.data.DataLoader([{"inputs": torch.randn(2, 4, 4)}] * 4, 2),
    train_cfg={"by_epoch": True, "max_epochs": 1}, optim_wrapper={"optimizer": {"type": "SGD", "lr": 0.1}},
    custom_hooks=[{"type": "EMAHook"}],
)
trainer.train()
wanted = export(trainer.model, sys.argv[1], "epoch_1.pth", "best.pth")
runner.load_checkpoint(loaded := Model(), "best.pth", strict=True)
assert_has(loaded, wanted)
"""


def test_mmengine(name):
    if not (TESTED / "cv2").exists():
        pytest.skip("mmengine's Runner needs OpenCV: tests/setup.sh gets it")
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join([str(TESTED), *sys.path])}
    # mmengine's checkpoints hold its own objects, and it does not say so to torch.load().
    environment["TORCH_FORCE_NO_WEIGHTS_ONLY_LOAD"] = "1"
    subprocess.run([sys.executable, "-c", MMENGINE, name], env=environment, check=True)
