"""With non_blocking=True, the weights are copied during the next forward and backward pass, in each framework.

DeepSpeed, torchtitan and Megatron need processes of their own: their jobs use copies_overlap() too.
"""

import warnings

import emad.torch
import pytest
import torch
from overlap import STEPS, copies_overlap
from torch.optim.optimizer import register_optimizer_step_post_hook

pl = pytest.importorskip("lightning.pytorch")
transformers = pytest.importorskip("transformers")

import accelerate
import emad.lightning
import emad.transformers
from lightning.fabric import Fabric

QUIET = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False, "enable_model_summary": False}


class Net(pl.LightningModule):
    def __init__(self, is_manual=False, has_closure=False):
        super().__init__()
        self.layer, self.automatic_optimization, self.has_closure = torch.nn.Linear(4, 1), not is_manual, has_closure

    def training_step(self, batch):
        if self.automatic_optimization:
            return self.layer(batch).square().mean()
        step(self.layer, self.optimizers(), self.manual_backward, self.has_closure)
        return None

    def configure_optimizers(self):
        return torch.optim.AdamW(self.parameters())


class Regression(torch.nn.Linear):
    def forward(self, inputs):
        return {"loss": super().forward(inputs).square().mean()}


def step(model, optimizer, backward, has_closure):
    def closure():
        optimizer.zero_grad()
        loss = model(torch.randn(2, 4)).square().mean()
        backward(loss)
        return loss

    if has_closure:
        optimizer.step(closure=closure)
    else:
        closure()
        optimizer.step()


def loop(options, has_closure, prepare=lambda *given: given, backward=torch.Tensor.backward):
    model = torch.nn.Linear(4, 1)
    model, optimizer = prepare(model, torch.optim.AdamW(model.parameters()))
    with emad.torch.ModelEMA(model, optimizer=optimizer, **options) as ema:
        for _ in range(STEPS):
            step(model, optimizer, backward, has_closure)
            ema.update(model)


def with_fabric(options, has_closure):
    fabric = Fabric(accelerator="cpu")
    loop(options, has_closure, fabric.setup, fabric.backward)


def with_accelerate(options, has_closure):
    accelerate.state.AcceleratorState._reset_state(reset_partial_state=True)
    accelerator = accelerate.Accelerator(cpu=True)
    loop(options, has_closure, accelerator.prepare, accelerator.backward)


def with_lightning(options, net, **settings):
    callbacks = [emad.lightning.EMACallback(**options)]
    trainer = pl.Trainer(accelerator="cpu", max_epochs=1, callbacks=callbacks, **QUIET, **settings)
    trainer.fit(net, torch.utils.data.DataLoader(torch.randn(STEPS, 4)))


def with_scaler(options, _):
    """On a CPU Lightning would replace precision="16-mixed" by bfloat16, which has no scaler."""
    scaler = torch.amp.GradScaler("cpu", init_scale=1.0)
    with_lightning(options, Net(), plugins=[pl.plugins.MixedPrecision("16-mixed", "cpu", scaler)])


def with_trainer(options, folder):
    accelerate.state.AcceleratorState._reset_state(reset_partial_state=True)
    arguments = transformers.TrainingArguments(
        str(folder), max_steps=STEPS, save_strategy="no", report_to=[], disable_tqdm=True, use_cpu=True
    )
    rows = [{"inputs": row} for row in torch.randn(64, 4)]
    trainer = transformers.Trainer(Regression(4, 1), arguments, train_dataset=rows)
    trainer.add_callback(emad.transformers.EMACallback(trainer, **options))
    trainer.train()


TRAININGS = {
    "loop": lambda options, _: loop(options, False),
    "loop-closure": lambda options, _: loop(options, True),
    "lightning-32-true": lambda options, _: with_lightning(options, Net(), precision="32-true"),
    "lightning-bf16-mixed": lambda options, _: with_lightning(options, Net(), precision="bf16-mixed"),
    "lightning-16-mixed": with_scaler,
    "lightning-manual": lambda options, _: with_lightning(options, Net(is_manual=True)),
    "lightning-manual-closure": lambda options, _: with_lightning(options, Net(is_manual=True, has_closure=True)),
    "fabric": lambda options, _: with_fabric(options, False),
    "fabric-closure": lambda options, _: with_fabric(options, True),
    "accelerate": lambda options, _: with_accelerate(options, False),
    "accelerate-closure": lambda options, _: with_accelerate(options, True),
    "trainer": with_trainer,
}


@pytest.mark.parametrize("kind", TRAININGS)
def test_the_copy_overlaps_the_next_pass(daemon, name, tmp_path, kind):
    with copies_overlap():
        TRAININGS[kind]({"name": name, "url": daemon.url, "non_blocking": True}, tmp_path)


@pytest.mark.parametrize("kind", ["lightning-32-true", "trainer"])
def test_by_default_a_callback_copies_at_once(daemon, name, tmp_path, kind):
    with copies_overlap(0):
        TRAININGS[kind]({"name": name, "url": daemon.url}, tmp_path)


@pytest.mark.parametrize("kind", ["lightning-32-true", "trainer"])
def test_a_callback_warns_of_refused_updates_before_training_ends(daemon, name, tmp_path, caplog, kind):
    counts = []

    def diverge(optimizer, *_):
        optimizer.param_groups[0]["params"][0].data.fill_(float("nan"))
        counts.append(sum(warning.category is emad.DaemonWarning for warning in told))

    with warnings.catch_warnings(record=True) as told, register_optimizer_step_post_hook(diverge):
        warnings.simplefilter("always")
        TRAININGS[kind]({"name": name, "url": daemon.url}, tmp_path)
    assert counts[-1] == 1
    assert [record.args[1] for record in caplog.records if record.funcName == "log_total"] == [STEPS]
