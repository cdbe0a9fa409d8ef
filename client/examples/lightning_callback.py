"""Lightning validates and checkpoints the EMA."""

import emad
import lightning
import torch
from emad.lightning import EMACallback
from lightning.pytorch.callbacks import ModelCheckpoint
from torch.nn.functional import mse_loss
from torch.utils.data import DataLoader, TensorDataset


class Regression(lightning.LightningModule):
    def __init__(self) -> None:
        super().__init__()
        self.layer = torch.nn.Linear(8, 1)

    def training_step(self, batch: list[torch.Tensor]) -> torch.Tensor:
        return mse_loss(self.layer(batch[0]), batch[1])

    def validation_step(self, batch: list[torch.Tensor]) -> None:
        self.log("val_loss", mse_loss(self.layer(batch[0]), batch[1]))  # of the EMA

    def configure_optimizers(self) -> torch.optim.Optimizer:
        return torch.optim.SGD(self.parameters(), lr=0.05)


def loader() -> DataLoader[tuple[torch.Tensor, ...]]:
    inputs = torch.randn(64, 8)
    return DataLoader(TensorDataset(inputs, inputs.sum(1, keepdim=True)), batch_size=8)


torch.manual_seed(0)
callbacks = [
    EMACallback("examples/lightning", decay=0.9, tau=5),
    ModelCheckpoint("checkpoints", monitor="val_loss", save_last=True),
]
trainer = lightning.Trainer(max_epochs=3, accelerator="cpu", logger=False, callbacks=callbacks)
trainer.fit(Regression(), loader(), loader(), ckpt_path="last")  # resumes if there is a checkpoint

with emad.Client() as client, client.view("examples/lightning", best="val_loss") as best:
    print("best step:", best.step)
