"""The checkpoints of Lightning's own averaging callbacks are imported as the models that they stand for."""

import emad
import emad.migrate
import pytest
import torch

lightning = pytest.importorskip("lightning")

from lightning.pytorch import callbacks

pytestmark = pytest.mark.filterwarnings("ignore")


class Task(lightning.LightningModule):
    def __init__(self):
        super().__init__()
        self.net = torch.nn.Sequential(torch.nn.Linear(4, 4), torch.nn.BatchNorm1d(4))

    def training_step(self, batch):
        return (self.net(batch) - batch).square().mean()

    def configure_optimizers(self):
        return torch.optim.SGD(self.parameters(), lr=0.1)


def test_swa_has_the_trained_statistics_once_it_has_begun(tmp_path):
    saver = callbacks.ModelCheckpoint(tmp_path, "{epoch}", save_top_k=-1)
    averaging = callbacks.StochasticWeightAveraging(0.05, swa_epoch_start=3, device=None)
    quiet = {"logger": False, "enable_progress_bar": False, "enable_model_summary": False}
    trainer = lightning.Trainer(max_epochs=5, accelerator="cpu", callbacks=[saver, averaging], **quiet)
    trainer.fit(Task(), torch.utils.data.DataLoader(torch.randn(16, 4) + 3, 8))
    with pytest.raises(emad.ArgumentError, match="before averaging began"):
        emad.migrate.load(tmp_path / "epoch=0.ckpt")
    saved = torch.load(tmp_path / "epoch=4.ckpt", weights_only=False)
    average = saved["callbacks"]["StochasticWeightAveraging"]["average_model_state"]
    tensors = emad.migrate.load(tmp_path / "epoch=4.ckpt").tensors
    assert torch.equal(tensors["net.0.weight"], average["net.0.weight"])
    assert torch.equal(tensors["net.1.running_mean"], saved["state_dict"]["net.1.running_mean"])
    assert tensors["net.1.running_mean"].any()
