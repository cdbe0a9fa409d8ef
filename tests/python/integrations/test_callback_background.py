"""Neither callback waits for the daemon's disk, and a resume restores the validation that a kill has lost."""

import contextlib

import emad
import pytest
import torch

pytest.importorskip("lightning")
pytest.importorskip("transformers")

import emad.lightning
import emad.transformers
import transformers
from lightning_package import ModelCheckpoint, pl
from test_background_scores import slow  # noqa: F401

LOSSES = {2: 2.0, 4: 1.0, 6: 3.0}


class Killed(BaseException):
    pass


class Net(pl.LightningModule):
    def __init__(self, on_validation):
        super().__init__()
        self.layer, self.on_validation = torch.nn.Linear(1024, 1024), on_validation

    def forward(self, x, labels=None):
        return {"loss": self.layer(x).square().mean(), "logits": x}

    def training_step(self, batch):
        return self(**batch)["loss"]

    def validation_step(self, batch):
        self.log("val_loss", self.on_validation(self.global_step, self), batch_size=1)

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), 0.1)


DATA = [{"x": torch.ones(1024), "labels": torch.zeros(1)}] * 2


def with_lightning(model, callbacks, folder, url, steps, after_save, resumes):
    class Checkpoint(ModelCheckpoint):
        def on_train_epoch_end(self, trainer, module):
            super().on_train_epoch_end(trainer, module)
            after_save(trainer.global_step)

    callbacks.append(emad.lightning.EMACallback("net", decay=0.5, tau=1, url=url))
    trainer = pl.Trainer(
        accelerator="cpu", max_epochs=steps // 2, logger=False, enable_progress_bar=False, enable_model_summary=False,
        num_sanity_val_steps=0, callbacks=[callbacks[-1], Checkpoint(folder, save_last=True)],
    )  # fmt: skip
    loaders = (torch.utils.data.DataLoader(DATA) for _ in range(2))
    trainer.fit(model, *loaders, ckpt_path=folder / "last.ckpt" if resumes else None)


def with_transformers(model, callbacks, folder, url, steps, after_save, resumes):
    class AfterSave(transformers.TrainerCallback):
        def on_save(self, args, state, control, **_):
            after_save(state.global_step)

    arguments = transformers.TrainingArguments(
        folder, max_steps=steps, eval_strategy="steps", eval_steps=2, save_steps=2, per_device_train_batch_size=1,
        report_to=[], disable_tqdm=True, use_cpu=True,
    )  # fmt: skip
    trainer = transformers.Trainer(
        model, arguments, train_dataset=DATA, eval_dataset=DATA,
        compute_metrics=lambda _: {"val_loss": model.on_validation(trainer.state.global_step, model)},
    )  # fmt: skip
    callbacks.append(emad.transformers.EMACallback(trainer, "net", decay=0.5, tau=1, url=url, metrics=["val_loss"]))
    trainer.add_callback(callbacks[-1])
    trainer.add_callback(AfterSave())
    trainer.train(resume_from_checkpoint=resumes)


@pytest.mark.filterwarnings("error::emad.MetricWarning")
@pytest.mark.parametrize("steps", [4, 6], ids=["nothing is left to train", "training goes on"])
@pytest.mark.parametrize("fit", [with_lightning, with_transformers])
def test_a_resume_restores_the_validation_that_was_being_written(slow, tmp_path, fit, steps):  # noqa: F811
    client, seen, callbacks = emad.Client(slow.url), {}, []

    def on_validation(step, model):
        seen.setdefault(step, model.layer.weight.detach().clone())
        return LOSSES[step]

    def assert_best():
        ((name, metric),) = client.scores("net").items()
        with client.view("net", best=name) as view:
            assert view.step == 4 and torch.equal(view.state_dict()["layer.weight"], seen[4])
        return {row["step"]: row["value"] for row in metric["scores"]}

    def after_save(step):
        if step == 2:
            client.checkpoint("net")
            slow.set_disk(is_stalled=True)
        else:
            assert_best()
            slow.kill()
            raise Killed

    with pytest.raises(Killed):
        fit(Net(on_validation), callbacks, tmp_path / "job", slow.url, steps, after_save, resumes=False)
    with contextlib.suppress(emad.Error):
        callbacks[0].ema._engine.abandon()
    slow.kill_and_restart()
    fit(Net(on_validation), callbacks, tmp_path / "job", slow.url, steps, lambda _: None, resumes=True)
    slow.kill_and_restart()
    assert assert_best() == {step: loss for step, loss in LOSSES.items() if step <= steps}
