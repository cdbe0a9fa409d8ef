"""What a script or its model changes inside average_parameters()."""

import copy
import types

import emad.torch
import pytest
import torch
from ema_classes import Training
from pages import upgrade_step
from torch.optim.swa_utils import update_bn

BATCHES = list(torch.randn(3, 8, 3) + 2)


@pytest.mark.parametrize("profile", [None, "slow"])
@pytest.mark.parametrize("kind", ["ModelEMA", "AveragedModel", "ModelEmaV3", "EMA"])
def test_recomputed_statistics_are_in_what_is_scored_and_saved(client, name, tmp_path, kind, profile):
    job = Training(kind, name=name, client=client, profiles={"slow": "swa"}).train(4)
    raw = copy.deepcopy(job.model.state_dict())
    with job.ema as ema:
        with ema.average_parameters(*[job.model] * (kind != "EMA"), profile):
            update_bn(BATCHES, job.model)
            scored = copy.deepcopy(job.model.state_dict())
            ema.score(loss=1)
            update_bn(BATCHES[:1], job.model)
            saved = copy.deepcopy(job.model.state_dict())
            ema.save(tmp_path / "ema.pt", profile)
        torch.testing.assert_close(job.model.state_dict(), raw, atol=0, rtol=0)
        job.train(2).ema.flush()
    torch.testing.assert_close(dict(torch.load(tmp_path / "ema.pt")), dict(saved))
    with client.view(name, profile, best="loss") as view:
        torch.testing.assert_close(dict(view.state_dict()), dict(scored))


def test_a_validation_in_half_precision_does_not_round_the_statistics(client, name):
    job = Training("ModelEMA", name=name, client=client).train(4)
    with job.ema as ema:
        before = ema.state_dict()["ema"]
        with ema.average_parameters(job.model):
            job.model.half().float()
            ema.score(loss=1)
        torch.testing.assert_close(ema.state_dict()["ema"], before, atol=0, rtol=0)


class Halving(torch.nn.Linear):
    """Halves its weight for eval mode, in the first forward pass after each switch."""

    def __init__(self):
        super().__init__(3, 3)
        self.is_halved = self.has_run = False

    def forward(self, inputs):
        if self.is_halved == self.training:
            self.weight.data.mul_(2 if self.training else 0.5)
            self.is_halved = not self.training
        return super().forward(inputs)


def test_a_model_that_rescales_its_weights_trains_as_without_a_swap(client):
    swapped, plain = (Training("ModelEMA", layers=Halving, client=client) for _ in range(2))
    with swapped.ema, plain.ema:
        for _ in range(3):
            with swapped.train(2).ema.average_parameters(swapped.model):
                swapped.model.eval()(BATCHES[0])
            swapped.model.train()
        assert torch.equal(swapped.train(1).model.weight, plain.train(7).model.weight)
        with swapped.ema.average_parameters(swapped.model):
            swapped.model.has_run = True
        assert swapped.model.has_run  # No weight has changed with this flag.


def test_rwkv_is_refused_until_it_follows_the_advice(client):
    model = torch.nn.Module()
    model.blocks = torch.nn.ModuleList(torch.nn.Linear(2, 2) for _ in range(3))
    model.layers_are_rescaled, model.config = False, types.SimpleNamespace(rescale_every=2)
    with pytest.raises(emad.ManifestError, match="rescale_every = 0"):
        emad.torch.ModelEMA(model, client=client)
    exec(*upgrade_step("RWKV is refused"), {"config": model.config})  # noqa: S102
    emad.torch.ModelEMA(model, client=client).close()


def test_a_layer_that_was_replaced_since_the_last_update_gets_the_ema(client):
    model = torch.nn.Sequential(torch.nn.Linear(2, 2))
    with emad.torch.ModelEMA(model, client=client) as ema:
        ema.update(model)
        expected, model[0] = model[0].weight.detach().clone(), torch.nn.Linear(2, 2)
        with ema.average_parameters(model):
            torch.testing.assert_close(model[0].weight.detach(), expected)


def _rename_bias(layer):
    layer.offset = layer.bias
    del layer.bias


LOSSES = {
    "a buffer is None": lambda model: setattr(model[1], "running_mean", None),
    "a parameter is None": lambda model: setattr(model[1], "bias", None),
    "renamed": lambda model: _rename_bias(model[1]),
    "sparse": lambda model: setattr(model[1], "bias", torch.nn.Parameter(model[1].bias.detach().to_sparse())),
}


@pytest.mark.parametrize("loss", LOSSES)
def test_a_model_that_has_lost_a_tensor_since_its_last_update_gets_the_others(client, name, loss):
    job = Training("ModelEMA", name=name, client=client).train(3)
    with job.ema as ema:
        averaged, raw = ema.state_dict()["ema"]["0.weight"], job.model[0].weight.detach().clone()
        LOSSES[loss](job.model)
        with ema.average_parameters(job.model):
            assert torch.equal(job.model[0].weight, averaged)
        assert torch.equal(job.model[0].weight, raw)
