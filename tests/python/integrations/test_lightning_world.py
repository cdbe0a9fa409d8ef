"""Lightning beyond fit(): the ways in which it reads checkpoints, the module's own hooks, LightningCLI and Fabric."""

import copy
import functools
import os
import sys
import warnings
from pathlib import Path

os.environ["DS_ACCELERATOR"] = "cpu"
sys.path += [str(Path(__file__).parents[1] / folder) for folder in ("", "support")]  # ranks run this file

import emad.torch
import pytest
import torch
from conftest import WAIT_SECONDS
from ema_classes import KINDS
from pages import examples, upgrade_step
from peers import library
from ranks import run_ranks

lightning = library("lightning")

import lightning_runs
from emad.lightning import EMACallback
from lightning_package import NAME, Callback, ModelCheckpoint, pl
from lightning_runs import BATCHES, SCHEDULE, Net, batches, train

QUIET = {
    "accelerator": "cpu",
    "logger": False,
    "enable_progress_bar": False,
    "enable_model_summary": False,
    "enable_checkpointing": False,
}
Net.test_step = Net.predict_step = Net.validation_step


@pytest.fixture(autouse=True)
def socket(daemon, monkeypatch):
    monkeypatch.setenv("EMAD_SOCKET", daemon.url)


def assert_equal(found, expected):
    torch.testing.assert_close(found, expected, rtol=0, atol=0)


# Reading checkpoints


class DeepSpeedOnProcessors(pl.strategies.DeepSpeedStrategy):
    """Lightning's own wants a GPU."""

    def __init__(self, stage):
        zero = {"stage": stage, "stage3_param_persistence_threshold": 0}
        super().__init__(
            config={
                "train_micro_batch_size_per_gpu": 8,
                "zero_allow_untested_optimizer": True,
                "zero_optimization": zero,
            }
        )

    setup_environment = pl.strategies.DDPStrategy.setup_environment
    root_device = torch.device("cpu", 0)

    def _initialize_deepspeed_inference(self, model):
        if self.zero_stage_3:  # DeepSpeed 0.20 cannot load such a checkpoint into an engine without an optimizer
            self._initialize_deepspeed_train(model)
        else:
            super()._initialize_deepspeed_inference(model)

    def setup_distributed(self):
        deepspeed = library("deepspeed")
        deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # DeepSpeed would compile this operator first
        self.set_world_ranks()
        deepspeed.init_distributed("gloo")


class NegatedShards(lightning_runs.Sharded):
    """Saves other values than it has, and loads those."""

    def __init__(self):
        super().__init__(with_buffers=False)
        self._register_state_dict_hook(
            lambda _, state, *__: state.update({key: -value for key, value in state.items()})
        )
        self._register_load_state_dict_pre_hook(
            lambda state, *_: state.update({key: -value for key, value in state.items()})
        )


STRATEGIES = {
    **lightning_runs.STRATEGIES,
    "negated_folders": lambda: (NegatedShards(), lightning_runs.ModelParallelStrategy()),
    "zero2": lambda: (Net(with_buffers=False), DeepSpeedOnProcessors(2)),
    "zero3": lambda: (Net(with_buffers=False), DeepSpeedOnProcessors(3)),
}


def read(kind, path, way, callbacks):
    net, strategy = STRATEGIES[kind]()
    trainer = pl.Trainer(strategy=strategy, devices=2, callbacks=callbacks, use_distributed_sampler=False, **QUIET)
    getattr(trainer, way)(net, batches(), ckpt_path=path, **({} if way == "predict" else {"verbose": False}))
    return net.losses


def check_reading(kind, folder):
    torch.manual_seed(0)
    net, strategy = STRATEGIES[kind]()
    light = ModelCheckpoint(
        folder / "light", "{epoch}", save_top_k=-1, save_weights_only=True, save_on_train_epoch_end=False, mode="max"
    )
    losses = train(
        folder, EMACallback(kind, schedule=SCHEDULE), 2, net, more=[light], strategy=strategy, devices=2
    ).losses
    for path, ways in (
        (folder / "epoch=0.ckpt", ("test", "validate", "predict")),
        (folder / "light/epoch=0.ckpt", ("test",)),
    ):
        for way in ways:
            assert read(kind, path, way, [EMACallback()]) == losses[:BATCHES], (kind, path, way)
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            is_right = read(kind, path, "test", []) == losses[:BATCHES]
        is_told = any("EMACallback" in str(one.message) for one in caught)
        assert is_right or is_told or os.environ["RANK"] != "0", (kind, path)
    if kind.startswith("zero"):
        net, strategy = STRATEGIES[kind]()
        train(
            folder / "resumed",
            EMACallback(kind, schedule=SCHEDULE),
            2,
            net,
            folder / "epoch=0.ckpt",
            strategy=strategy,
            devices=2,
        )
        assert net.losses == pytest.approx(losses[BATCHES:]), kind
    print("read", kind, flush=True)


@pytest.mark.parametrize("family", ["torch", "deepspeed"])
def test_each_way_to_read_a_checkpoint_gives_the_validated_weights(daemon, tmp_path, family):
    library(family)
    kinds = [kind for kind in STRATEGIES if kind.startswith("zero") == (family == "deepspeed")]
    said = run_ranks(daemon, [__file__, str(tmp_path), *kinds], seconds=WAIT_SECONDS * len(kinds))
    assert [line.split()[1] for line in said[0].splitlines() if line.startswith("read ")] == kinds
    if "fsdp_folders" in kinds:  # made into one file, as Lightning's script does it
        script = library(f"{NAME}.utilities.consolidate_checkpoint")
        whole = script._load_distributed_checkpoint(tmp_path / "fsdp_folders/epoch=0.ckpt")
        torch.save(script._format_checkpoint(whole), tmp_path / "whole.ckpt")
        nets = [Net(with_buffers=False) for _ in range(2)]
        for net, path in zip(nets, ("whole.ckpt", "fsdp/epoch=0.ckpt")):
            pl.Trainer(callbacks=[EMACallback()], **QUIET).test(net, batches(), ckpt_path=tmp_path / path)
        assert nets[0].losses == nets[1].losses


# The module's own hooks


class Hooked(Net):
    """Stores one tensor negated under another name, and halves another one when it is resumed."""

    def on_save_checkpoint(self, checkpoint):
        checkpoint["state_dict"]["negated"] = -checkpoint["state_dict"].pop("layers.0.weight")
        del checkpoint["lr_schedulers"][:]
        checkpoint["norm"] = checkpoint["state_dict"]["negated"].norm()

    def on_load_checkpoint(self, checkpoint):
        checkpoint["state_dict"]["layers.0.weight"] = -checkpoint["state_dict"].pop("negated")
        del checkpoint["norm"]


class Halving(Net):
    def on_load_checkpoint(self, checkpoint):
        checkpoint["state_dict"]["layers.3.weight"].mul_(0.5)


class Counting(Net):
    calls = 0

    def on_save_checkpoint(self, checkpoint):
        self.calls += 1

    on_load_checkpoint = on_save_checkpoint


def stored(folder, epoch):
    return torch.load(folder / f"epoch={epoch}.ckpt")


def seeded(kind):
    torch.manual_seed(0)
    return kind()


@pytest.mark.parametrize("kind", [Hooked, Halving, Counting])
def test_the_module_s_hooks_act_on_the_raw_weights_as_without_the_callback(tmp_path, name, kind):
    nets = {}
    for job, make in (("plain", Callback), ("ours", lambda: EMACallback(name, schedule=SCHEDULE))):
        train(tmp_path / job, make(), 1, seeded(kind))
        nets[job] = train(tmp_path / job, make(), 2, seeded(kind), tmp_path / job / "epoch=0.ckpt")
    ours, plain = stored(tmp_path / "ours", 1), stored(tmp_path / "plain", 1)
    assert_equal(ours["current_model_state"], plain["state_dict"])
    assert ours.get("norm") == plain.get("norm")
    assert getattr(nets["ours"], "calls", None) == getattr(nets["plain"], "calls", None)
    assert not vars(nets["ours"]).keys() & {"on_save_checkpoint", "on_load_checkpoint"}
    if kind is not Halving:
        whole = train(tmp_path / "whole", EMACallback(name, schedule=SCHEDULE), 2, seeded(kind))
        assert_equal(nets["ours"].state_dict(), whole.state_dict())
        assert_equal(kind.load_from_checkpoint(tmp_path / "ours/epoch=1.ckpt").state_dict(), whole.state_dict())


def test_raw_weights_that_an_earlier_release_saved_past_the_hook_resume(tmp_path, name):
    whole = train(tmp_path, EMACallback(name, schedule=SCHEDULE), 2, seeded(Hooked))
    old = stored(tmp_path, 0)
    del old["emad"]["is_raw_hooked"]
    old["current_model_state"]["layers.0.weight"] = -old["current_model_state"].pop("negated")
    torch.save(old, tmp_path / "old.ckpt")
    resumed = train(
        tmp_path / "resumed", EMACallback(name, schedule=SCHEDULE), 2, seeded(Hooked), tmp_path / "old.ckpt"
    )
    assert_equal(resumed.state_dict(), whole.state_dict())


class Merging(Net):
    def __init__(self):
        super().__init__()
        self.layers[0] = library("loralib").Linear(4, 8, r=2)

    def on_validation_model_train(self):
        self.train()  # Lightning itself only sets the layers' flags


def test_layers_that_merge_are_validated_with_the_ema_and_train_as_without(tmp_path, name):
    train(tmp_path / "plain", Callback(), 3, seeded(Merging))
    net = train(tmp_path / "ours", EMACallback(name, schedule=SCHEDULE), 3, seeded(Merging))
    assert_equal(stored(tmp_path / "ours", 2)["current_model_state"], stored(tmp_path / "plain", 2)["state_dict"])
    loaded = Merging.load_from_checkpoint(tmp_path / "ours/epoch=2.ckpt").eval()
    assert [loaded.loss(batch).item() for batch in batches()] == pytest.approx(net.losses[-BATCHES:], rel=1e-5)


def test_the_warning_for_an_ema_that_is_made_late_names_begin(name):
    model = layers()
    optimizer = torch.optim.Adam(model.parameters())
    model(torch.ones(3)).sum().backward()
    optimizer.step()
    with (
        pytest.warns(emad.ResumeWarning, match="begin="),
        emad.torch.ModelEMA(model, optimizer=optimizer, name=name) as ema,
    ):
        ema.update(model)


# LightningCLI


class WithData(Net):
    def train_dataloader(self):
        return batches()


@pytest.mark.filterwarnings("ignore:.*LightningCLI's args parameter")
@pytest.mark.parametrize(
    "arguments",
    [
        {},
        {"decay": 0.9, "tau": 2, "every": 2, "precision": "f64", "guards": {"norm_jump": 10}, "resume": "never"},
        {
            "schedule": "constant:decay=0.5,begin=2",
            "profiles": {"raw": "raw"},
            "metrics": ["loss"],
            "lower": {"loss": True},
        },
    ],
)
def test_the_callback_is_configured_from_a_file(tmp_path, name, capsys, arguments):
    library("jsonargparse")
    yaml, cli = library("yaml"), library(f"{NAME}.cli").LightningCLI
    trainer = {**QUIET, "max_epochs": 2, "limit_val_batches": 0, "default_root_dir": str(tmp_path)}
    callback = {"class_path": "emad.lightning.EMACallback", "init_args": {"name": name, **arguments}}
    (tmp_path / "given.yaml").write_text(
        yaml.safe_dump({"seed_everything": 0, "trainer": {**trainer, "callbacks": [callback]}})
    )
    with pytest.raises(SystemExit, match="0"):
        cli(WithData, args=["fit", "-c", str(tmp_path / "given.yaml"), "--print_config"])
    (tmp_path / "printed.yaml").write_text(printed := capsys.readouterr().out)
    assert yaml.safe_load(printed)["trainer"]["callbacks"][0]["init_args"].keys() >= {
        "decay",
        "tau",
        "schedule",
        "profiles",
    }
    found = cli(WithData, args=["fit", "-c", str(tmp_path / "printed.yaml")]).model
    expected = seeded(WithData)
    pl.Trainer(**trainer, callbacks=[EMACallback(name, **arguments)]).fit(expected)
    assert_equal(found.state_dict(), expected.state_dict())


def test_the_guide_s_file_and_the_late_start_run_as_typed(tmp_path, client):
    library("jsonargparse")
    (tmp_path / "fit.yaml").write_text(examples("client/docs/integrations.md", "## LightningCLI")[0][1])
    trainer = {**QUIET, "max_epochs": 1, "limit_val_batches": 0, "default_root_dir": str(tmp_path)}
    cli = library(f"{NAME}.cli").LightningCLI(
        WithData, trainer_defaults=trainer, args=["-c", str(tmp_path / "fit.yaml")], run=False
    )
    cli.trainer.fit(cli.model)
    with client.view("run42/net") as view:
        assert view.step == BATCHES
    names = {
        "EMACallback": EMACallback,
        "emad": emad,
        "model": (model := layers()),
        "opt": torch.optim.SGD(model.parameters(), 0.1),
    }
    exec(examples("client/docs/profiles.md", "## Start the EMA late")[0][1], names)  # noqa: S102
    with names["ema"] as ema:
        torch.nn.init.ones_(model[0].weight)
        ema.update(model)
        assert_equal(ema.ema.state_dict(), model.state_dict())
    late, plain = train(tmp_path, names["callback"], 1), train(tmp_path, Callback(), 1)
    assert_equal(late.state_dict(), plain.state_dict())


# Fabric


def layers():
    torch.manual_seed(0)
    return torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.Linear(3, 3))


class FabricJob:
    def __init__(self, fabric, kind, name, wrap=lambda model: model):
        self.fabric, self.kind, self.plain = fabric, KINDS[kind], layers()
        self.model, self.optimizer = fabric.setup(
            self.plain, torch.optim.SGD(self.plain.parameters(), 0.1, momentum=0.5)
        )
        self.target = wrap(self.model)
        self.ema = self.kind.make(self.target, optimizer=self.optimizer, name=name)
        self.state = {"model": self.model, "optimizer": self.optimizer, "ema": self.ema}

    def train(self, steps, after=lambda: None):
        for step in steps:
            inputs = torch.randn(4, 3, generator=torch.Generator().manual_seed(10 * step + self.fabric.global_rank))
            self.optimizer.zero_grad()
            self.fabric.backward((self.model(inputs) - inputs.flip(1)).square().mean())
            self.optimizer.step()
            self.kind.update(self.ema, self.target)
            after()

    def shown(self):
        return copy.deepcopy([one.detach() for one in self.kind.shown(self.ema)])


def check_fabric(fabric, kind, folder, name):
    job, twin = FabricJob(fabric, kind, name), layers()
    reference = job.kind.make(twin, name=f"{name}-twin")

    def follow():
        twin.load_state_dict(job.plain.state_dict())
        job.kind.update(reference, twin)

    job.train(range(2), follow)
    fabric.save(folder / f"{kind}.ckpt", job.state)
    job.train(range(2, 4), follow)
    expected = [one.detach().clone() for one in job.kind.shown(reference)]
    assert_equal(job.shown(), expected)
    if kind == "ModelEMA":
        with job.ema.average_parameters(job.model):
            assert_equal(list(job.plain.parameters()), expected)
        job.ema.copy_to(other := layers())
        assert_equal(list(other.parameters()), expected)
        with emad.Client() as client, client.view(name) as view:
            assert list(view) == list(other.state_dict())
    fabric.barrier()
    job.ema.close()
    reference.close()
    resumed = FabricJob(fabric, kind, name)
    fabric.load(folder / f"{kind}.ckpt", resumed.state)
    resumed.train(range(2, 4))
    assert_equal(resumed.shown(), expected)
    fabric.barrier()
    resumed.ema.close()


def check_sharded_fabric(path, is_distributed):
    """Fabric saves what is no module or optimizer from rank 0 alone."""

    def shard(model, mesh):
        return torch.distributed.fsdp.fully_shard(model, mesh=mesh["data_parallel"])

    def start(loaded=None, **options):
        model = fabric.setup(layers())
        optimizer = fabric.setup_optimizers(torch.optim.Adam(model.parameters(), 0.1))
        if loaded:
            fabric.load(loaded, {"model": model, "optimizer": optimizer})
        options = {"optimizer": optimizer, "name": path.name, **options}
        return model, optimizer, emad.torch.ModelEMA(model, 0.9, tau=2, profiles={"raw": "raw"}, **options)

    def train(steps):
        for _ in range(steps):
            optimizer.zero_grad()
            fabric.backward(model(torch.ones(3)).square().mean())
            optimizer.step()

    def evaluate():
        with ema.average_parameters(model), torch.no_grad():
            model(torch.ones(3))

    def step():
        train(1)
        ema.update(model)
        with ema.average_parameters(model):
            return shards(model.parameters())

    def shards(tensors):
        return [one.to_local().clone() for one in tensors]

    strategy = lightning.fabric.strategies.ModelParallelStrategy(shard, 2, 1, is_distributed)
    fabric = lightning.Fabric(accelerator="cpu", devices=2, strategy=strategy)
    fabric.launch()
    model, optimizer, ema = start()
    evaluate()
    evaluate()  # Neither a swap nor a forward pass counts as a load.
    step()
    fabric.save(path, {"model": model, "optimizer": optimizer, "ema": ema})
    expected = step()
    ema.close()
    model, optimizer, ema = start()
    ema.load_state_dict(fabric.load(path, {"model": model, "optimizer": optimizer})["ema"])
    assert_equal(step(), expected)
    for options in ({}, {"optimizer": None, "name": None}):
        for use in (step, lambda: train(11), evaluate):
            ema.close()
            model, optimizer, ema = start(**options)
            fabric.load(path, {"model": model, "optimizer": optimizer, "ema": ema})
            if is_distributed:  # Fabric has only replaced the dict's entry.
                with pytest.raises(emad.ArgumentError, match="no state into this EMA") as refusal:
                    use()
                advice = str(refusal.value).split("`")[1]
                names = {"ema": ema, "fabric": fabric, "path": path, "model": model, "optimizer": optimizer}
                exec(advice, names)  # noqa: S102
            assert_equal(step(), expected)
    fabric.save(plain := f"{path}-plain", {"model": model, "optimizer": optimizer})
    ema.close()
    (resume,) = upgrade_step("With a model that Fabric shards")
    model, optimizer, ema = start(name=f"{path.name}-told", **eval(f"dict({resume}'never')"))
    fabric.load(plain, {"model": model, "optimizer": optimizer})
    step()
    ema.close()
    model, optimizer, ema = start(plain, name=f"{path.name}-late")
    with warnings.catch_warnings():  # The checkpoint has no EMA, so the other advice starts a new one.
        warnings.simplefilter("ignore", emad.ResumeWarning)
        step()
    assert ema.updates == 1
    ema.close()
    for key in ("ModelEMA", "ExponentialMovingAverage", "EMAModel"):  # Fabric saves no second sharded module.
        kind, state = KINDS[key], {"model": model, "optimizer": optimizer}
        with kind.make(model.module) as ema:  # It does not see Fabric's wrapper.
            for _ in range(3):
                train(1)
                kind.update(ema, model.module)
            if key != "ModelEMA":
                ema.store(model.parameters())  # ExponentialMovingAverage saves that copy too.
            fabric.save(own := f"{path}-{key}", {**state, "ema": ema})
            raw, saved = shards(model.parameters()), shards(kind.shown(ema))
            train(1)
            kind.update(ema, model.module)
            expected = shards(kind.shown(ema))
        with kind.make(model.module) as ema:
            ema.load_state_dict(fabric.load(own, state)["ema"])
            if key != "ModelEMA":
                if key == "EMAModel":
                    ema.store(model.parameters())
                ema.copy_to(model.parameters())
                assert_equal(shards(model.parameters()), saved)
                ema.restore(model.parameters())
            assert_equal(shards(model.parameters()), raw)
            train(1)
            kind.update(ema, model.module)
            assert_equal(shards(kind.shown(ema)), expected)
    for key, steps in (("EMAModel", 0), ("EMAModel", 1), ("ExponentialMovingAverage", 1)):
        # The daemon has neither a dropped tensor, nor any of an EMAModel before its first step.
        make = functools.partial(KINDS[key].make, model.module, schedule="constant:decay=0;drop=param.0")
        with make() as ema:
            for _ in range(steps):
                KINDS[key].update(ema, model.module)
            fabric.save(own := f"{path}-{key}-{steps}", {"model": model, "ema": ema})
        expected = [one.full_tensor().detach() for one in model.parameters()]
        assert_equal(fabric.load(own, {"model": model})["ema"]["shadow_params"], expected)
    with emad.torch.ModelEMA(model.module, name=f"{path.name}-inner") as ema:  # its state has this rank's shards
        ema.update(model.module)
        fabric.save(path, {"model": model, "ema": ema.state_dict()})
        state = fabric.load(path, {"model": model}, weights_only=False)["ema"]
        with pytest.raises(emad.ManifestError, match="only a part"):
            ema.load_state_dict(state)


@pytest.mark.filterwarnings("error::emad.ResumeWarning")
@pytest.mark.parametrize("kind", KINDS)
def test_fabric_s_model_and_optimizer_are_averaged_saved_and_resumed(tmp_path, name, kind):
    check_fabric(lightning.Fabric(accelerator="cpu", devices=1), kind, tmp_path, name)


@pytest.mark.long
def test_so_they_are_on_several_ranks(daemon, tmp_path):
    run_ranks(daemon, [__file__, str(tmp_path), "fabric"])


@pytest.mark.filterwarnings("error::emad.ResumeWarning")
@pytest.mark.parametrize("has_state", [False, True])
def test_an_ema_with_the_names_of_fabric_s_wrapper_resumes(tmp_path, name, client, has_state):
    fabric = lightning.Fabric(accelerator="cpu", devices=1)
    whole = FabricJob(fabric, "ModelEMA", f"{name}-whole")
    whole.train(range(4))
    old = FabricJob(fabric, "ModelEMA", name, lambda model: torch.nn.ModuleDict({"_forward_module": model.module}))
    old.train(range(2))
    fabric.save(tmp_path / "old.ckpt", old.state)
    old.ema.close()
    job = FabricJob(fabric, "ModelEMA", name)
    fabric.load(tmp_path / "old.ckpt", {key: one for key, one in job.state.items() if has_state or key != "ema"})
    job.train(range(2, 4))
    assert job.ema.updates == 4
    assert_equal(job.shown(), whole.shown())
    assert_equal(job.ema.state_dict()["ema"], whole.ema.state_dict()["ema"])
    job.ema.copy_to(copied := layers())
    with client.view(name) as view:
        view.load_into(read := layers())
    assert_equal([list(copied.parameters()), list(read.parameters())], [whole.shown()] * 2)


def test_a_new_run_under_that_name_has_the_model_s_names(name, client):
    fabric = lightning.Fabric(accelerator="cpu", devices=1)
    old = FabricJob(fabric, "ModelEMA", name, lambda model: torch.nn.ModuleDict({"_forward_module": model.module}))
    old.train(range(2))
    expected = old.shown()
    old.ema.close()
    job = FabricJob(fabric, "ModelEMA", name)
    job.train(range(2))
    assert_equal(job.shown(), expected)
    with client.view(name) as view:
        assert set(view) == job.plain.state_dict().keys()


if __name__ == "__main__":  # a rank that run_ranks() has started
    if sys.argv[2] == "fabric":
        launched = lightning.Fabric(accelerator="cpu", devices=2, strategy="ddp")
        launched.launch()
        warnings.simplefilter("error", emad.ResumeWarning)
        for one in KINDS:
            check_fabric(launched, one, Path(sys.argv[1]), one)
        for is_distributed in (False, True):
            check_sharded_fabric(Path(sys.argv[1], f"sharded-{is_distributed}"), is_distributed)
    else:
        for one in sys.argv[2:]:
            check_reading(one, Path(sys.argv[1], one))
