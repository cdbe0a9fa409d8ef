"""The programs that wrote some checkpoints load their merge as it is."""

import copy
import glob
import os
import subprocess
import sys

import emad
import emad.migrate
import pytest
import torch
from conftest import WAIT_SECONDS
from pages import examples
from peers import library
from test_own_tests import TESTED

pytestmark = pytest.mark.long


@pytest.fixture(autouse=True)
def in_own_directory(emactl, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PATH", f"{emactl.parent}:{os.environ['PATH']}")
    monkeypatch.setenv("EMAD_PYTHON", sys.executable)


def assert_mean(found, states):
    floats = [name for name, value in states[-1].items() if value.is_floating_point()]
    mean = {name: sum(state[name] for state in states) / len(states) for name in floats}
    assert not all(torch.allclose(mean[name], states[-1][name]) for name in floats)
    torch.testing.assert_close(dict(found), {**states[-1], **mean})


@pytest.mark.parametrize("averaging", ["none", "lightning", "emad"])
def test_lightning_loads_and_resumes_what_the_guides_command_writes(daemon, client, name, averaging):
    lightning = library("lightning")
    from emad.lightning import EMACallback

    callbacks = lightning.pytorch.callbacks
    if averaging == "lightning" and not hasattr(callbacks, "WeightAveraging"):
        pytest.skip("this Lightning has no WeightAveraging")

    class Regression(lightning.LightningModule):
        def __init__(self, rate=0.05):
            super().__init__()
            self.save_hyperparameters()
            self.layer, self.began = torch.nn.Linear(4, 1), None

        def training_step(self, batch, _):
            if self.began is None:
                self.began = self.global_step, {key: value.clone() for key, value in self.state_dict().items()}
            return (self.layer(batch) - 1).square().mean()

        def configure_optimizers(self):
            return torch.optim.Adam(self.parameters(), self.hparams.rate)

    def fit(epochs, start=None):
        averagers = {
            "none": list,
            "lightning": lambda: [callbacks.WeightAveraging()],
            "emad": lambda: [EMACallback(name=name, url=daemon.url, decay=0.9, tau=1)],
        }
        saver, module = callbacks.ModelCheckpoint(".", save_top_k=3, monitor="step", mode="max"), Regression()
        trainer = lightning.Trainer(
            max_epochs=epochs, callbacks=[saver, *averagers[averaging]()], accelerator="cpu", logger=False,
            enable_progress_bar=False, enable_model_summary=False,
        )  # fmt: skip
        trainer.fit(module, torch.utils.data.DataLoader(torch.randn(4, 4), 2), ckpt_path=start)
        return module

    fit(11)  # the shell puts epoch=10 before epoch=8
    saved = sorted((torch.load(file) for file in glob.glob("epoch=*")), key=lambda one: one["global_step"])
    _, command = examples("client/docs/merging.md", "## Merge files")[0]
    subprocess.run(command, shell=True, check=True, timeout=WAIT_SECONDS)
    assert_mean(Regression.load_from_checkpoint("merged.ckpt").state_dict(), [one["state_dict"] for one in saved])
    step, weights = fit(12, "merged.ckpt").began
    assert step == 22
    assert_mean(weights, [one.get("current_model_state", one["state_dict"]) for one in saved])
    if averaging == "emad":
        with client.view(name) as view:
            assert view.updates == 24


TIMM = """
import copy, glob, torch, emad, in_its_place
in_its_place.define_torchvision_operators()
from timm import models, utils
from test_merged_checkpoints import assert_mean

def network():
    return torch.nn.Sequential(torch.nn.Conv2d(2, 3, 3), torch.nn.BatchNorm2d(3))

model = network().to(memory_format=torch.channels_last)
optimizer, ema, kept = torch.optim.Adam(model.parameters(), 0.1), utils.ModelEmaV3(model, decay=0.5), []
saver = utils.CheckpointSaver(model, optimizer, model_ema=ema, checkpoint_dir=".")
for epoch in range(3):
    model(torch.randn(2, 2, 4, 4)).pow(3).mean().backward()
    optimizer.step()
    ema.update(model)
    saver.save_checkpoint(epoch, metric=epoch)
    kept.append(copy.deepcopy([model.state_dict(), ema.module.state_dict()]))
emad.merge(glob.glob("checkpoint-*"), "merged.pth.tar")
for use_ema in (False, True):
    models.load_checkpoint(loaded := network(), "merged.pth.tar", use_ema=use_ema)
    assert_mean(loaded.state_dict(), [pair[use_ema] for pair in kept])
assert models.resume_checkpoint(model, "merged.pth.tar", optimizer) == 3
"""


def test_timm_loads_the_mean_of_either_copy():
    """It runs in a process of its own, because transformers changes where it finds torchvision."""
    source = next(TESTED.glob("timm-*"), None)
    if source is None:
        pytest.skip("timm is not there: tests/setup.sh gets it")
    environment = {**os.environ, "PYTHONPATH": os.pathsep.join([str(source), str(TESTED), *sys.path])}
    subprocess.run([sys.executable, "-c", TIMM], env=environment, check=True, timeout=WAIT_SECONDS)


def test_transformers_loads_a_merged_file_with_tied_weights():
    transformers = library("transformers")
    config = transformers.GPT2Config(vocab_size=9, n_positions=4, n_embd=4, n_layer=1, n_head=1)
    states = [transformers.GPT2LMHeadModel(config).state_dict() for _ in range(2)]
    for step, state in enumerate(states):
        torch.save(state, f"{step}.bin")
    config.save_pretrained("merged")
    emad.merge(["0.bin", "1.bin"], "merged/pytorch_model.bin")
    assert_mean(transformers.GPT2LMHeadModel.from_pretrained("merged").state_dict(), states)


def test_accelerate_loads_the_mean_of_each_model_and_of_a_registered_ema(run):
    accelerator = library("accelerate").Accelerator(cpu=True)
    models, states = [torch.nn.Linear(3, 2) for _ in range(4)], []
    accelerator.prepare(*models[:3])
    accelerator.register_for_checkpointing(models[3])
    for step in range(2):
        for model in models:
            model.reset_parameters()
        states.append(copy.deepcopy([model.state_dict() for model in models]))
        accelerator.save_state(f"step-{step}")
    done = run("merge", "step-0", "step-1", "-o", "merged")
    assert done.returncode == 0 and "warning:" not in done.stderr, done.stderr
    accelerator.load_state("merged")
    for model, saved in zip(models, zip(*states)):
        assert_mean(model.state_dict(), saved)


@pytest.mark.filterwarnings("ignore::UserWarning")
@pytest.mark.parametrize("is_zip", [True, False])
def test_a_file_of_dill_is_not_called_damaged(is_zip):
    class Local(torch.nn.Linear):
        pass

    model = Local(2, 2)
    torch.save(
        {"model": model, "args": type("Args", (), {})()},
        "dill.pt",
        pickle_module=library("dill"),
        _use_new_zipfile_serialization=is_zip,
    )
    for read in (emad.migrate.load, lambda path: emad.merge([path], None)):
        with pytest.raises(emad.Error, match="state_dict") as raised:
            read("dill.pt")
        assert "damaged" not in str(raised.value)
