"""An EMA that is a submodule of a LightningModule has no weights in training steps, and validates the original's."""

import pytest
import torch
from ema_classes import KINDS
from torch import nn

lightning = pytest.importorskip("lightning")


class Module(lightning.LightningModule):
    def __init__(self, kind, client, is_held):
        super().__init__()
        torch.manual_seed(0)
        self.net, self.kind = nn.Sequential(nn.Linear(3, 3), nn.BatchNorm1d(3)), KINDS[kind]
        self.ema = self.kind.make(self.net, client=client)
        self.kept, self.outputs, self.had_memory = self.kind.shown(self.ema) if is_held else None, [], []

    def configure_optimizers(self):
        return torch.optim.SGD(self.net.parameters(), 0.1)

    def training_step(self, batch):
        loss = (self.net(batch) - 1).square().mean()
        self.had_memory.append(self.ema._engine.shadow.mirror.has_memory)
        return loss

    def on_train_batch_end(self, *_):
        self.kind.update(self.ema, self.net)

    def validation_step(self, batch):
        self.outputs.append(self.ema(batch).tolist())


@pytest.mark.parametrize("kind", ["AveragedModel", "ModelEmaV3", "EMA"])
def test_it_is_freed_after_each_validation_and_checkpoint(client, tmp_path, kind):
    batches = torch.utils.data.DataLoader(torch.randn(24, 3, generator=torch.Generator().manual_seed(0)), 4)
    freed, held = (Module(kind, client, is_held) for is_held in (False, True))
    for module in (freed, held):
        options = {"accelerator": "cpu", "logger": False, "enable_progress_bar": False}
        lightning.Trainer(max_epochs=3, default_root_dir=tmp_path / str(id(module)), **options).fit(
            module, batches, batches
        )
        module.ema.close()
    assert freed.had_memory == [False] * 18 and all(held.had_memory)
    assert freed.outputs == held.outputs
