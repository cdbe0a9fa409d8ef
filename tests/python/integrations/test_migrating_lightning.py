"""Under Lightning, what client/docs/migrating.md puts in the place of a class loads what that class has saved.

As a program this file is one rank.
"""

import sys
import warnings

if __name__ == "__main__":
    sys.path[:0] = sys.argv.pop(1).split(":")

import pytest
import torch

pl = pytest.importorskip("lightning.pytorch")

import emad.lightning
import emad.torch
import test_migrating as page
from conftest import IMPORT_PATH
from pages import examples, quoted
from ranks import need_gloo, run_ranks
from test_held_ema import FROZEN, fit
from test_random_scripts import CLASSES

default_daemon = page.default_daemon
((_, RECIPE),) = examples(page.PAGE, "## In a LightningModule")
(CREATION,) = (line.strip() for line in RECIPE.splitlines() if "self.ema = " in line)


def pair_of(kind, checkpoint=None):
    """The module as it was, with the original class in its constructor, and the page's with emad's class.

    With a checkpoint, the page's module loads that as the page says for several ranks.
    """
    use = CLASSES[kind]

    def make(made, net, **options):
        ema = use.make(made, net, **options)
        return ema.requires_grad_(False) if kind in FROZEN else ema

    lines = [f"self.ema = make(emad.torch.{kind}, self.net, name=self.ema_name)"]
    if checkpoint is not None:
        lines += [quoted(page.PAGE, call) for call in ("self.on_load_checkpoint", "self.load_state_dict")]
    names = {"emad": emad, "make": make, "checkpoint": checkpoint}
    exec(RECIPE.replace(CREATION, "; ".join(lines)), names)  # noqa: S102
    recipe = names["Module"]

    class Hooks(pl.LightningModule):
        def on_train_batch_end(self, *_):
            use.update(self.ema, self.net)

        def on_save_checkpoint(self, checkpoint):
            if not isinstance(self.ema, torch.nn.Module):
                checkpoint["ema"] = use.save(self.ema)

        def on_load_checkpoint(self, checkpoint):
            if "ema" in checkpoint:
                use.load(self.ema, checkpoint["ema"])

    class Before(Hooks):
        training_step = recipe.training_step

        def __init__(self):
            super().__init__()
            self.net = torch.nn.Linear(2, 1)
            self.ema = make(use.original(), self.net)

        def configure_optimizers(self):
            return torch.optim.SGD(self.net.parameters(), lr=0.01, momentum=0.9)

    return Before, type("After", (Hooks, recipe), {})


def train(module, epochs, resumed=None, **settings):
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*val_dataloader")
        return fit(module, epochs, resumed, **settings)


def plainly(module, path, strict):
    state = torch.load(path, weights_only=False)["state_dict"]
    module.load_state_dict(state if strict else {key: state[key] for key in state if key != "net.bias"}, strict=strict)
    return module


@pytest.mark.parametrize("way", ["ckpt_path", "whole", "weights only", "plain", "not strict"])
@pytest.mark.parametrize("kind", CLASSES)
def test_the_module_loads_what_it_did_with_the_original(name, tmp_path, kind, way):
    use, path, (before, after) = CLASSES[kind], tmp_path / "last.ckpt", pair_of(kind)
    train(before(), 1).save_checkpoint(path, weights_only=way == "weights only")
    seen = []
    for made, arguments in (before, {}), (after, {"ema_name": name}):
        torch.manual_seed(1)
        if way in ("whole", "weights only"):
            module = made.load_from_checkpoint(path, **arguments)
        else:
            module = made(**arguments) if way == "ckpt_path" else plainly(made(**arguments), path, way == "plain")
        loaded = [] if way == "ckpt_path" else [one.clone() for one in use.tensors(module.ema)]
        train(module, 2, path if way == "ckpt_path" else None)
        seen.append([*loaded, *(one.clone() for one in use.tensors(module.ema))])
    module.ema.close()
    torch.testing.assert_close(*seen, rtol=0, atol=1e-6)


def fine_tune(kind, path):
    """For the first class, the process group does not exist until fit()."""
    before, after = pair_of(kind, torch.load(path, weights_only=False))
    ours, theirs = after(kind), before.load_from_checkpoint(path)
    seen = []
    for module in ours, theirs:
        assert train(module, 2, devices=2, strategy="ddp").world_size == 2
        seen.append([one.clone() for one in CLASSES[kind].tensors(module.ema)])
    torch.testing.assert_close(*seen, rtol=0, atol=1e-6)
    torch.distributed.barrier()
    ours.ema.close()


@need_gloo
@pytest.mark.long
def test_two_ranks_fine_tune_from_a_checkpoint_of_the_original(own_daemon, tmp_path):
    for kind in CLASSES:
        train(pair_of(kind)[0](), 2).save_checkpoint(tmp_path / f"{kind}.ckpt", weights_only=True)
    run_ranks(own_daemon, [__file__, IMPORT_PATH, str(tmp_path)])


class Plain(pl.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Sequential(torch.nn.Linear(2, 17), torch.nn.BatchNorm1d(17))
        self.original = page.original_of("NeMo", self)

    def training_step(self, batch):
        return (self.net(batch) - batch[:, :1]).square().mean()

    def on_train_batch_end(self, *_):
        self.original.update(self)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


@pytest.mark.parametrize("imports", [False, pytest.param(True, marks=pytest.mark.long)])
def test_the_callback_has_the_values_of_nemos(run, name, tmp_path, imports):
    module, options = Plain(), {}
    if imports:
        train(module, 2)
        torch.save(module.original.checkpoint(), tmp_path / "last-EMA.ckpt")
        options = page.import_file(run, name, tmp_path / "last-EMA.ckpt", "--key", "state_dict")
    train(module, 3, callbacks=[emad.lightning.EMACallback(name, schedule=page.ROWS["NeMo"][1], **options)])
    tolerance = 0 if page.is_exact("NeMo") else 1e-6
    torch.testing.assert_close(dict(module.named_parameters()), module.original.values, rtol=0, atol=tolerance)


if __name__ == "__main__":
    for one in CLASSES:
        fine_tune(one, f"{sys.argv[1]}/{one}.ckpt")
        print("played", one, flush=True)
    torch.distributed.destroy_process_group()
