"""A small training with Lightning. As a program it is one rank of several, with each strategy in turn."""

from __future__ import annotations

import os
import sys
import warnings
from pathlib import Path
from typing import Any

import torch
from torch import nn
from torch.distributed.algorithms._checkpoint.checkpoint_wrapper import (
    checkpoint_wrapper,
)
from torch.distributed.fsdp import (
    FullOptimStateDictConfig,
    FullStateDictConfig,
    FullyShardedDataParallel,
    StateDictType,
)

if "RANK" in os.environ:
    os.environ["LOCAL_RANK"] = os.environ["RANK"]  # else Lightning starts the other ranks itself
warnings.filterwarnings("ignore", message=".*(num_workers|LeafSpec|tensorboard|isinstance.treespec|sampler).*")

import emad.lightning
from gathers import NoWholeTensors
from lightning_package import Callback, ModelCheckpoint, fabric, pl

# The oldest releases that are tested have no FSDP2.
ModelParallelStrategy = pl.strategies.ModelParallelStrategy
SCHEDULE = "averaged-model:decay=0.75,use_buffers=1"
BATCHES, ACCUMULATED = 4, 2


class Net(pl.LightningModule):
    def __init__(self, with_buffers: bool = True) -> None:
        super().__init__()
        norm = nn.BatchNorm1d(8) if with_buffers else nn.LayerNorm(8)
        self.layers = nn.Sequential(nn.Linear(4, 8), norm, nn.ReLU(), nn.Linear(8, 2))
        self.losses: list[float] = []

    def loss(self, batch: list[torch.Tensor]) -> torch.Tensor:
        return nn.functional.cross_entropy(self.layers(batch[0].to(next(self.parameters()).dtype)), batch[1])

    def training_step(self, batch: list[torch.Tensor], _index: int) -> torch.Tensor:
        return self.loss(batch)

    def validation_step(self, batch: list[torch.Tensor], _index: int) -> None:
        self.losses.append(self.loss(batch).item())

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.AdamW(self.parameters(), lr=0.1)


class Sharded(Net):
    """As ModelParallelStrategy wants it."""

    def configure_model(self) -> None:
        if not hasattr(self.layers, "reshard"):
            torch.distributed.fsdp.fully_shard(self.layers, mesh=self.device_mesh["data_parallel"])


class Negated(Net):
    """Saves other values than it has."""

    def __init__(self) -> None:
        super().__init__(with_buffers=False)
        self._register_state_dict_hook(
            lambda _, state, *__: state.update({key: -value for key, value in state.items()})
        )


class Renamed(Net):
    """Wraps its layers by itself, and saves some of them under other names."""

    def __init__(self, use_orig_params: bool) -> None:
        super().__init__()
        self.options = {"device_id": torch.device("cpu"), "use_orig_params": use_orig_params}

    def configure_model(self) -> None:
        if isinstance(self.layers, nn.Sequential):
            self.layers[0] = FullyShardedDataParallel(checkpoint_wrapper(self.layers[0]), **self.options)
            self.layers[1] = checkpoint_wrapper(self.layers[1])
            self.layers = FullyShardedDataParallel(self.layers, **self.options)

    def state_dict(self, **options: Any) -> Any:
        return {f"net.{key}": value for key, value in super().state_dict(**options).items() if "3.bias" not in key}


def whole_state(module: nn.Module, world_size: int, rank0_only: bool = True) -> Any:
    """Lightning's own has PyTorch copy weights from a GPU, and free them there. Without a GPU that crashes."""
    options = {"offload_to_cpu": False, "rank0_only": rank0_only}
    return FullyShardedDataParallel.state_dict_type(
        module, StateDictType.FULL_STATE_DICT, FullStateDictConfig(**options), FullOptimStateDictConfig(**options)
    )


for module in (fabric.strategies.fsdp, pl.strategies.fsdp):
    module._get_full_state_dict_context = whole_state


class OnProcessors(pl.strategies.FSDPStrategy):
    """Lightning's own wants a GPU."""

    def _setup_model(self, model: nn.Module) -> nn.Module:
        return (
            model
            if isinstance(model, Renamed)
            else FullyShardedDataParallel(model, device_id=torch.device("cpu"), use_orig_params=True)
        )


def batches() -> torch.utils.data.DataLoader:
    generator = torch.Generator().manual_seed(0)
    images = torch.randn(BATCHES * 8, 4, generator=generator)
    return torch.utils.data.DataLoader(torch.utils.data.TensorDataset(images, (images.sum(1) > 0).long()), 8)


def train(folder: Path, callback: Callback, epochs: int, net: Net | None = None, resume: Any = None, more: Any = (),
          weights_only: bool = False, **options: Any) -> Net:  # fmt: skip
    """Leaves a checkpoint for each epoch, epoch=N.ckpt."""
    torch.manual_seed(0)
    net = net or Net()
    saver = ModelCheckpoint(
        folder, "{epoch}", save_top_k=-1, save_on_train_epoch_end=False, save_weights_only=weights_only
    )
    settings = {"accelerator": "cpu", "devices": 1, "logger": False, "num_sanity_val_steps": 0, **options}
    trainer = pl.Trainer(
        max_epochs=epochs, callbacks=[saver, callback, *more], accumulate_grad_batches=ACCUMULATED, enable_progress_bar=False,
        enable_model_summary=False, use_distributed_sampler=False, **settings,
    )  # fmt: skip
    trainer.fit(net, batches(), batches(), ckpt_path=resume)
    return net


STRATEGIES = {
    "ddp": lambda: (Net(), "ddp"),
    "fsdp": lambda: (Net(with_buffers=False), OnProcessors()),
    "fsdp_folders": lambda: (Net(with_buffers=False), OnProcessors(state_dict_type="sharded")),
    "fully_shard": lambda: (Sharded(with_buffers=False), ModelParallelStrategy(save_distributed_checkpoint=False)),
    "fully_shard_bfloat16": lambda: (
        Sharded(with_buffers=False).bfloat16(),
        ModelParallelStrategy(save_distributed_checkpoint=False),
    ),
    "fully_shard_folders": lambda: (Sharded(with_buffers=False), ModelParallelStrategy()),
}


class Checked(emad.lightning.EMACallback):
    """Saves what the framework would gather of a module with the EMA in it, and does without that gather."""

    def _average(self, trainer: Any, raw: Any) -> Any:
        with NoWholeTensors():
            found = super()._average(trainer, raw)
        with self.ema.average_parameters(trainer.strategy.model):
            expected = trainer.strategy.lightning_module_state_dict()
            if trainer.is_global_zero:
                torch.testing.assert_close(local(found), local(expected), rtol=0, atol=0)
        self.checked_count = getattr(self, "checked_count", 0) + 1
        return found


def local(state: Any) -> dict[str, torch.Tensor]:
    return {
        key: one.local_tensor() if hasattr(one, "local_shards") else getattr(one, "to_local", one.detach)()
        for key, one in state.items()
    }


class SavesAtEnd(Callback):
    """Checks that the module has the EMA in on_train_end(), and its raw weights while a checkpoint is saved there."""

    def __init__(self, path: Path) -> None:
        self.path, self.raw, self.saved = path, {}, {}

    def weights(self, trainer: Any) -> dict[str, torch.Tensor]:
        return {key: one.clone() for key, one in local(dict(trainer.strategy.model.named_parameters())).items()}

    def on_train_epoch_end(self, trainer: Any, _module: Any) -> None:
        self.raw = self.weights(trainer)

    def on_save_checkpoint(self, trainer: Any, *_: Any) -> None:
        self.saved = self.weights(trainer)

    def on_train_end(self, trainer: Any, _module: Any) -> None:
        average, self.saved = self.weights(trainer), {}
        assert not all(torch.equal(average[key], self.raw[key]) for key in average)
        trainer.save_checkpoint(self.path)
        torch.testing.assert_close(self.weights(trainer), average, rtol=0, atol=0)
        if trainer.is_global_zero or type(trainer.strategy) is not pl.strategies.DDPStrategy:  # replicas save nothing
            torch.testing.assert_close(self.saved, self.raw, rtol=0, atol=0)


def compare(kind: str, folder: Path) -> None:
    """Two epochs, and the second one again from the first one's checkpoint: with the same losses, and the same bits in each profile."""
    found, profiles = [], []
    for name, resume in (("whole", None), ("resumed", folder / "whole" / "epoch=0.ckpt")):
        torch.manual_seed(0)
        net, strategy = STRATEGIES[kind]()
        callback = Checked(f"{kind}/{name}", schedule=SCHEDULE, profiles={"slow": "constant:decay=0.99"})
        weights = ModelCheckpoint(folder / name / "weights", save_weights_only=True, every_n_train_steps=3)
        more = [weights, SavesAtEnd(folder / name / "end.ckpt")]
        train(folder / name, callback, 2, net, resume, more, strategy=strategy, devices=2)
        assert callback.checked_count
        found.append(net.losses)
        profiles.append([values_of(f"{kind}/{name}", profile) for profile in ("ema", "slow")])
    assert found[1] == found[0][BATCHES:], found
    assert profiles[0] == profiles[1], kind
    print(kind, *found[0], flush=True)


def values_of(name: str, profile: str) -> dict[str, Any]:
    with emad.Client() as client, client.view(name, profile) as view:
        return {key: tensor.tolist() for key, tensor in view.state_dict().items()}


if __name__ == "__main__":
    for one in STRATEGIES:
        compare(one, Path(sys.argv[1]) / one)
    for kind in ("full", "sharded") if "fsdp" in STRATEGIES else ():
        for number, net in enumerate((Negated(), Renamed(True), Renamed(False))):
            folder, checked = Path(sys.argv[1]) / f"own-{kind}-{number}", Checked(schedule=SCHEDULE)
            train(
                folder,
                checked,
                1,
                net,
                weights_only=number > 0 or kind == "sharded",
                strategy=OnProcessors(state_dict_type=kind),
                devices=2,
            )
            assert checked.checked_count
