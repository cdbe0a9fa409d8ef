"""A model may swap its EMA in from its own train() or eval()."""

import contextlib

import pytest
import torch
from ema_classes import KINDS, plain

pytestmark = pytest.mark.filterwarnings("error::emad.ModelWarning")


class Net(torch.nn.Sequential):
    is_swapped = False

    def train(self, mode=True):
        super().train(mode)
        if mode == self.is_swapped:
            self.swap_out() if mode else self.swap_in()
            self.is_swapped = not mode
        return self


class Copies(Net):
    def swap_in(self):
        self.emas[0].store(self.parameters())
        self.emas[0].copy_to(self.parameters())

    def swap_out(self):
        self.emas[0].restore(self.parameters())


class Writes(Net):
    swap_out = Copies.swap_out

    def swap_in(self):
        self.emas[0].store(self.parameters())
        for parameter, value in zip(self.parameters(), self.emas[0].shadow_params):
            parameter.data.copy_(value)


class Enters(Net):
    def swap_in(self):
        self.stack = contextlib.ExitStack()
        for ema in getattr(self, "emas", ()):  # The averaged copy of the model has none.
            takes_model = type(ema).__name__ not in ("EMA", "ExponentialMovingAverage")
            self.stack.enter_context(ema.average_parameters(*[self] * takes_model))

    def swap_out(self):
        self.stack.close()


CASES = [(net, kind) for net in (Copies, Writes) for kind in ("ExponentialMovingAverage", "EMAModel")]
CASES += [(Enters, kind) for kind in KINDS if kind != "EMAModel"]


@pytest.mark.parametrize(("net", "kind"), CASES)
def test_eval_gives_the_ema_and_train_the_raw_weights(client, net, kind):
    model, kind = net(torch.nn.Linear(3, 3)), KINDS[kind]
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    with kind.make(model, client=client, optimizer=optimizer) as ema:
        model.emas = [ema]
        for _ in range(2):
            for _ in range(4):
                model(torch.ones(3)).sum().backward()
                optimizer.step()
                kind.update(ema, model)
            raw = plain(list(model.parameters()))
            assert plain(list(model.eval().parameters())) == plain(kind.shown(ema)) != raw
            assert plain(list(model.train().parameters())) == raw
