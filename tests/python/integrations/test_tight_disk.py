"""A callback's files leave room for the Trainer, which writes its next checkpoint before it deletes the last."""

import contextlib

import pytest
from tight_disk import NAME, Disk

torch = pytest.importorskip("torch")
lightning = pytest.importorskip("lightning")
from emad.lightning import EMACallback

pytestmark = pytest.mark.filterwarnings("ignore")


class Net(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.layer = torch.nn.Linear(1024, 1024)

    def training_step(self, batch):
        return self.layer(batch).square().mean()

    def validation_step(self, batch):
        self.log("val_loss", self.layer(batch).square().mean())

    def configure_optimizers(self):
        return torch.optim.Adam(self.parameters(), 1e-4)


def test_fit_ends_on_a_disk_that_has_room_for_little_more_than_two_checkpoints(tmp_path):
    with contextlib.closing(Disk(tmp_path, versions=100)) as disk:  # 8.7 copies of the model
        disk.start("#keep-free")
        batches = torch.utils.data.DataLoader(torch.randn(8, 1024), batch_size=4)
        callbacks = [EMACallback(NAME, decay=0.9, url=disk.process.url)]
        options = {"accelerator": "cpu", "logger": False, "enable_progress_bar": False}
        trainer = lightning.Trainer(max_epochs=3, default_root_dir=disk.path, callbacks=callbacks, **options)
        trainer.fit(Net(), batches, batches)
        assert [path.name for path in disk.path.glob("checkpoints/*")] == ["epoch=2-step=6.ckpt"]
