"""The recipe of client/docs/migrating.md for an EMA that a LightningModule holds, with each class beside its original.

As a program this file is one rank.
"""

import multiprocessing
import pickle
import re
import sys
import warnings
from pathlib import Path

if __name__ == "__main__":
    sys.path[:0] = sys.argv.pop(1).split(":")

import pytest
import torch

pl = pytest.importorskip("lightning.pytorch")

import devices
import emad.torch
from conftest import IMPORT_PATH, ROOT
from emad._ema.resume import names
from pages import examples
from ranks import need_gloo, run_ranks
from simulated_lightning import Simulated, SimulatedDDP
from test_random_scripts import CLASSES

device = devices.device
RECIPE = {}
exec(examples("client/docs/migrating.md", "## In a LightningModule")[0][1], RECIPE)  # noqa: S102
PAGE = (ROOT / "client/docs/migrating.md").read_text()
FROZEN = re.search(r"freeze `(\w+)` and `(\w+)`\W+with `.requires_grad_\(False\)`", PAGE).groups()


class Twins(RECIPE["Module"]):
    """The original averages a float32 copy of the network on the CPU, as the daemon does."""

    def __init__(self, kind, ema_name, seed):
        super().__init__(ema_name)
        self.save_hyperparameters()
        torch.manual_seed(seed)
        self.net, copy = (torch.nn.Sequential(torch.nn.Linear(2, 3), torch.nn.BatchNorm1d(3)) for _ in range(2))
        copy.load_state_dict(self.net.state_dict())
        self.use, self.comparisons = CLASSES[kind], 0
        self.original = self.use.make(self.use.original(), copy), copy

    def configure_model(self):
        if self.ema is None:
            kind = getattr(emad.torch, self.hparams.kind)
            self.ema = self.use.make(kind, self.net, name=self.ema_name, non_blocking=True)
            if self.hparams.kind in FROZEN:
                self.ema.requires_grad_(False)

    def on_train_batch_end(self, *_):
        self.use.update(self.ema, self.net)
        self.original[1].load_state_dict({key: one.cpu() for key, one in self.net.state_dict().items()})
        self.use.update(*self.original)

    def validation_step(self, _=None):
        for found, wanted in zip(self.use.parameters(self.ema), self.use.parameters(self.original[0]), strict=True):
            assert torch.equal(found.cpu().to(self.dtype), wanted.to(self.dtype)), (self.hparams, self.global_step)
        self.comparisons += 1

    def on_save_checkpoint(self, checkpoint):
        checkpoint["original"] = self.use.save(self.original[0])
        if not isinstance(self.ema, torch.nn.Module):
            checkpoint["ema"] = self.ema.state_dict()

    def on_load_checkpoint(self, checkpoint):
        self.use.load(self.original[0], checkpoint["original"])
        if "ema" in checkpoint:
            self.ema.load_state_dict(checkpoint["ema"])


def fit(module, epochs, resumed=None, **settings):
    trainer = pl.Trainer(
        max_epochs=epochs, logger=False, enable_checkpointing=False, enable_progress_bar=False, limit_val_batches=1,
        enable_model_summary=False, **{"accelerator": "cpu", **settings},
    )  # fmt: skip
    loader = torch.utils.data.DataLoader(torch.randn(24, 2, generator=torch.Generator().manual_seed(0)), 4)
    trainer.fit(module, loader, loader, ckpt_path=resumed)
    return trainer


def play(kind, name, folder, world=1, place="cpu", precision="32-true"):
    def settings():
        strategy = "ddp" if place == "cpu" else SimulatedDDP(process_group_backend="gloo")
        if world == 1:
            strategy = pl.strategies.SingleDeviceStrategy(torch.device(place, None if place == "cpu" else 0))
        accelerator = "cpu" if place == "cpu" else Simulated()
        return {"accelerator": accelerator, "devices": world, "strategy": strategy, "precision": precision}

    path = Path(folder, f"{kind}.ckpt")
    # A first run, a rerun with another seed, and a resume.
    for seed, epochs, resumed in (1, 1, None), (2, 2, None), (3, 3, path):
        module = Twins(kind, name, seed)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            trainer = fit(module, epochs, resumed, **settings())
            trainer.save_checkpoint(path)
            assert module.ema._engine.pusher.is_asynchronous and module.comparisons >= 1 + (resumed is None)
            trainer.strategy.barrier()
            module.ema.close()
        # DDP holds the averaged module, and one of 16 bits is then read from the daemon at each update.
        is_refilled = kind in ("AveragedModel", "ModelEmaV3") and world > 1 and precision == "bf16-true"
        warned = [str(one.message) for one in caught if issubclass(one.category, emad.EmadWarning)]
        assert all(is_refilled and "each update takes" in text for text in warned), warned
        trainer.strategy.barrier()
        names._uses.clear()  # The next start is that of another process.
    for ema_name in name, None:
        module = Twins.load_from_checkpoint(path, map_location="cpu", ema_name=ema_name)
        module.validation_step()
        trainer.strategy.barrier()
        module.ema.close()


@pytest.fixture(autouse=True)
def default_daemon(daemon, monkeypatch):
    monkeypatch.setenv("EMAD_SOCKET", daemon.url)


def test_the_recipe_runs_as_it_is_written_also_in_a_second_fit(client):
    module = RECIPE["Module"]()
    for _ in range(2):
        fit(module, 2)
    module.ema.close()
    assert int(module.ema.step) == 24 and client.show("run42/net")["step"] == 21


@pytest.mark.parametrize("precision", ["32-true", "bf16-true"])
@pytest.mark.parametrize("kind", CLASSES)
def test_one_rank_sees_what_it_would_with_the_original(tmp_path, name, kind, precision):
    play(kind, name, tmp_path, precision=precision)


@need_gloo
@pytest.mark.long
@pytest.mark.parametrize("precision", ["32-true", "bf16-true"])
def test_two_ranks_see_what_they_would_with_the_original(own_daemon, tmp_path, precision):
    run_ranks(own_daemon, [__file__, IMPORT_PATH, str(tmp_path), "cpu", precision])


@need_gloo
@devices.simulated_only
@pytest.mark.long
@pytest.mark.parametrize("world", [1, 2])
def test_ranks_on_a_device_see_what_they_would_with_the_original(device, own_daemon, tmp_path, world):
    run_ranks(own_daemon, [__file__, IMPORT_PATH, str(tmp_path), devices.DEVICE, "32-true"], world)


EARLY = """
import logging, sys, torch, emad.torch
from emad._ema.resume import names

names.PATIENCE_SECONDS = 0.5
emad.torch.ModelEMA(torch.nn.Linear(1, 1), name=sys.argv[1])
"""


@pytest.mark.long
@pytest.mark.parametrize("world", [1, 2])
def test_a_rank_without_its_process_group_is_told_the_cause(run_python, name, world):
    with emad.torch.ModelEMA(torch.nn.Linear(1, 1), name=name):
        lines = run_python(EARLY, name, WORLD_SIZE=str(world)).stderr.splitlines()
    assert "ExistsError" in lines[-1]
    assert ["configure_model()" in line for line in (lines[0], lines[-1])] == [world > 1] * 2


@pytest.mark.parametrize("kind", CLASSES)
def test_fork_and_pickle_give_the_same_way_out(name, kind):
    module = Twins(kind, name, 0)
    module.configure_model()
    optimizer = module.configure_optimizers()
    answers = multiprocessing.SimpleQueue()

    def train():
        try:
            optimizer.step()
            module.on_train_batch_end()
        finally:
            answers.put(repr(sys.exc_info()[1]))

    with module.ema:
        child = multiprocessing.get_context("fork").Process(target=train)
        child.start()
        answer = answers.get()
        child.join()
        assert answer.startswith("ForkedError") and "configure_model()" in answer and "spawn" not in answer
        # AveragedModel and ModelEmaV3 can be pickled, as torch's class, so they only warn.
        with warnings.catch_warnings(), pytest.raises((TypeError, emad.UsageWarning), match=r"configure_model\(\)"):
            warnings.simplefilter("error", emad.UsageWarning)
            multiprocessing.get_context("spawn").Process(target=pickle.dumps, args=[module.ema]).start()


if __name__ == "__main__":
    devices.join_ranks(sys.argv[2])
    for one in CLASSES:
        play(one, one, sys.argv[1], torch.distributed.get_world_size(), *sys.argv[2:])
        print("played", one, flush=True)
