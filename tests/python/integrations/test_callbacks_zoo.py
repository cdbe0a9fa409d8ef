"""A callback changes nothing but what is validated and saved: each one against the run without it, over the zoo."""

import copy
import io

import emad
import pytest
import torch
import zoo
from peers import library
from torch.nn.utils import prune

pl, transformers = library("lightning_package").pl, library("transformers")

ROWS = torch.randn(16, 8, generator=torch.Generator().manual_seed(0))
SCHEDULE = "constant:decay=0.5,form=fused"
STEPS = 8


def sgd(parameters):
    return torch.optim.SGD(parameters, 0.1)


def schedule_free(parameters):
    return library("schedulefree").AdamWScheduleFree(parameters, 0.1)


class Record:
    """The raw weights after each step, their EMA, and whether each validation has seen that."""

    def __init__(self, net):
        self.net, self.raw, self.validated_ema = net, [], []
        self.ema = [parameter.detach().clone() for parameter in net.parameters()]

    def step(self):
        self.raw.append(copy.deepcopy(self.net.state_dict()))
        for average, parameter in zip(self.ema, self.net.parameters()):
            if parameter.requires_grad:
                average.lerp_(parameter.detach(), 0.5)

    def has_ema(self, net):
        return all(map(torch.equal, net.parameters(), self.ema))


class Net(torch.nn.Module):
    """A model of the zoo, with buffers that each validation writes."""

    def __init__(self, kind):
        super().__init__()
        self.body = zoo.build(kind)
        self.register_buffer("validations", torch.tensor(0))
        self.register_buffer("rows_validated", torch.tensor(0.0))
        self.record = Record(self)

    def forward(self, x, labels=None):
        if not self.training:
            self.record.validated_ema.append(self.record.has_ema(self))
            self.validations += 1
            self.rows_validated += len(x)
        return {"loss": (self.body(x) - 1).square().mean()}


class Module(pl.LightningModule):
    def __init__(self, net, optimizer):
        super().__init__()
        self.net, self.make_optimizer = net, optimizer

    def configure_optimizers(self):
        return self.make_optimizer(self.parameters())

    def switch(self, mode):
        getattr(self.trainer.optimizers[0], mode, lambda: None)()

    def on_train_batch_start(self, *_):
        self.switch("train")

    def training_step(self, batch, _):
        return self.net(batch)["loss"]

    def on_train_batch_end(self, *_):
        self.net.record.step()

    def on_validation_start(self):
        self.switch("eval")

    def validation_step(self, batch, _):
        self.net(batch)


def fit(net, optimizer, folder, name, *callbacks):
    """Returns the saved EMA, if there is a name."""
    callbacks = [*callbacks, pl.callbacks.ModelCheckpoint(folder, "last")]
    callbacks += [library("emad.lightning").EMACallback(name, schedule=SCHEDULE)] if name else []
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False, "num_sanity_val_steps": 0}
    loaders = (torch.utils.data.DataLoader(ROWS, size) for size in (4, 16))
    pl.Trainer(max_steps=STEPS, accelerator="cpu", callbacks=callbacks, **quiet).fit(Module(net, optimizer), *loaders)
    return {
        key[len("net.") :]: value
        for key, value in torch.load(folder / "last.ckpt", weights_only=False)["state_dict"].items()
    }


def train(net, optimizer, folder, name):
    class Recording(transformers.TrainerCallback):
        def on_step_end(self, *_, **__):
            net.record.step()

    arguments = transformers.TrainingArguments(
        str(folder), max_steps=STEPS, per_device_train_batch_size=4, per_device_eval_batch_size=16, eval_strategy="steps", eval_steps=4,
        save_steps=STEPS, use_cpu=True, report_to=[], disable_tqdm=True, logging_strategy="no", lr_scheduler_type="constant",
    )  # fmt: skip
    rows = [{"x": row, "labels": row} for row in ROWS]
    trainer = transformers.Trainer(
        net,
        arguments,
        train_dataset=rows,
        eval_dataset=rows,
        optimizers=(optimizer(net.parameters()), None),
        callbacks=[Recording()],
    )
    if name:
        trainer.add_callback(library("emad.transformers").EMACallback(trainer, name, schedule=SCHEDULE))
    trainer.train()
    return name and library("safetensors.torch").load_file(folder / f"checkpoint-{STEPS}/ema/model.safetensors")


# The Trainer itself cannot save tied or strided tensors or extra state of a plain module as safetensors.
RUNS = [
    (run, kind, sgd)
    for run in (fit, train)
    for kind in zoo.ZOO
    if run is fit or kind not in ("tied", "shared-layer", "orthogonal", "extra-state")
]
RUNS += [(run, "batch-norm", schedule_free) for run in (fit, train)]


@pytest.fixture(autouse=True)
def socket(daemon, monkeypatch):
    monkeypatch.setenv("EMAD_SOCKET", daemon.url)


@pytest.mark.parametrize(("run", "kind", "optimizer"), RUNS)
def test_training_is_that_without_the_callback(tmp_path, name, run, kind, optimizer):
    alone, averaged = Net(kind), Net(kind)
    if kind == "quantization-aware":  # observers would learn from the EMA's activations in a validation
        for net in (alone, averaged):
            net.apply(torch.ao.quantization.disable_observer)
    run(alone, optimizer, tmp_path / "alone", None)
    saved = run(averaged, optimizer, tmp_path / "averaged", name)
    assert len(averaged.record.raw) == STEPS
    for ours, theirs in zip(averaged.record.raw, alone.record.raw):
        assert [
            key
            for key, value in theirs.items()
            if isinstance(value, torch.Tensor) and not torch.equal(ours[key], value)
        ] == []
    assert averaged.record.validated_ema == [True, True]
    assert (averaged.validations, averaged.rows_validated) == (2, 32)
    deployed = Net(kind)
    deployed.load_state_dict(saved)
    for net in (averaged, deployed):
        assert averaged.record.has_ema(net)
        for (key, value), latest in zip(net.body.named_buffers(), alone.body.buffers()):
            assert value.is_floating_point() or torch.equal(value, latest), key


def test_the_module_can_be_pickled_during_fit(tmp_path, name):
    sizes = []

    class SaveWhole(pl.Callback):
        def on_train_epoch_end(self, trainer, module):
            file = io.BytesIO()
            torch.save(module, file)
            sizes.append(file.tell())

    fit(Net("batch-norm"), sgd, tmp_path, name, SaveWhole())
    assert len(sizes) == 2


CHANGES = {
    "pruned": lambda layer: prune.l1_unstructured(layer, "weight", 0.5),
    "resized": lambda layer: layer.register_buffer("classes", torch.ones(5)),
}


@pytest.mark.filterwarnings("error::emad.DaemonWarning")
@pytest.mark.parametrize("change", CHANGES.values(), ids=CHANGES)
@pytest.mark.parametrize("run", [fit, train])
def test_a_model_that_changes_during_fit_is_followed(tmp_path, name, client, run, change):
    net = Net("batch-norm")
    net.body[0].register_buffer("classes", torch.zeros(3))
    net.record.has_ema = lambda _: True
    steps, expected = [], net.body[2].weight.detach().clone()

    def step():
        expected.lerp_(net.body[2].weight.detach(), 0.5)
        steps.append(None)
        if len(steps) == 3:
            change(net.body[0])

    net.record.step = step
    with pytest.warns(emad.ModelWarning, match=r"body\.0\."):
        saved = run(net, sgd, tmp_path, name)
    assert {key: value.shape for key, value in saved.items()} == {
        key: value.shape for key, value in net.state_dict().items()
    }
    assert torch.equal(saved["body.2.weight"], expected), "what has not changed keeps its EMA"
    with client.view(name) as view:
        assert view.step == STEPS


@pytest.mark.filterwarnings("error::emad.ResumeWarning")
@pytest.mark.parametrize("run", [fit, train])
@pytest.mark.parametrize("optimizer", [sgd, schedule_free])
def test_the_ema_does_not_depend_on_what_the_name_held(tmp_path, name, run, optimizer):
    for index, seed in enumerate((0, 0, 1, 0)):
        net = Net("batch-norm")
        net.body = zoo.build("batch-norm", seed=seed)
        net.record = Record(net)
        run(net, optimizer, tmp_path / str(index), name)
        assert net.record.validated_ema == [True, True]
