"""A user's training script, which tests start again and again under one name.

The average is the mean of the weights and the average before, so that every snapshot can be read from it.
"""

import copy
import time

import emad.torch
import torch
from conftest import WAIT_SECONDS

HALF = "constant:decay=0.5"


class Script:
    """What a user's script has: a model, an optimizer, and its own checkpoints."""

    def __init__(
        self, client, name, seed=0, optimizer=torch.optim.Adam, checkpoint=None, loads_late=False, gives=True, **options
    ):
        torch.manual_seed(seed)
        self.model = torch.nn.Linear(4, 3)
        self.optimizer = optimizer(self.model.parameters(), lr=0.1)
        if not loads_late:
            self.load(checkpoint)
        given = self.optimizer if gives else None
        self.ema = emad.torch.ModelEMA(
            self.model, name=name, client=client, optimizer=given, **{"schedule": HALF, **options}
        )
        if loads_late:
            self.load(checkpoint)

    def load(self, checkpoint):
        if checkpoint is not None:
            self.model.load_state_dict(checkpoint["model"])
            if "optimizer" in checkpoint:
                self.optimizer.load_state_dict(checkpoint["optimizer"])

    def train(self, first, last):
        """Trains from step `first` to `last`, each with data of its own. Returns the last step's checkpoint."""
        for step in range(first, last + 1):
            inputs = torch.randn(8, 4, generator=torch.Generator().manual_seed(step))
            self.optimizer.zero_grad()
            (self.model(inputs) - inputs[:, :3]).square().mean().backward()
            self.optimizer.step()
            self.ema.update(self.model)
        return copy.deepcopy({"model": self.model.state_dict(), "optimizer": self.optimizer.state_dict()})

    def average(self):
        return {key: value.clone() for key, value in self.ema.state_dict()["ema"].items()}

    def end(self):
        average = self.average()
        self.ema.close()
        return average


def same(one, other):
    return all(torch.equal(one[key], other[key]) for key in one)


def whole(client, name, last=12, **options):
    """The average of the same training without a break, under another name."""
    script = Script(client, f"{name}/whole", **options)
    script.train(1, last)
    return script.end()


def said(caplog):
    return " ".join(record.getMessage() for record in caplog.records)


def bring_back(client, name):
    """The step of the average that was set aside, which is in place now. The daemon may not have seen yet that a script has ended."""
    due = time.monotonic() + WAIT_SECONDS
    while True:
        try:
            return client.rollback(name, aside=True).step
        except emad.BusyError:
            if time.monotonic() >= due:
                raise


def reasons(caplog):
    """The reason codes of the decisions that were logged."""
    return [record.reason for record in caplog.records if hasattr(record, "reason")]
