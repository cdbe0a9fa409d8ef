"""A script that converts its model after it has created the EMA gets the same EMA in every start."""

import copy

import emad
import pytest
import torch
from ema_classes import KINDS, Training, plain

pytestmark = pytest.mark.filterwarnings(
    "error::emad.DaemonWarning", "ignore:.*has become:emad.ModelWarning", "ignore::emad.ResumeWarning"
)

CASTS = {
    "bfloat16": (torch.float32, {"dtype": torch.bfloat16}),
    "float64": (torch.float32, {"dtype": torch.float64}),
    "float16": (torch.bfloat16, {"dtype": torch.float16}),
    "channels_last": (torch.float32, {"memory_format": torch.channels_last}),
}


class Job(Training):
    """Its steps are exact in every dtype, so that a checkpoint loses nothing in a model that is still to be cast."""

    def __init__(self, kind, cast, **options):
        dtype, self.conversion = CASTS[cast]

        def layers():
            return torch.nn.Sequential(torch.nn.Conv2d(2, 3, 2), torch.nn.BatchNorm2d(3)).bfloat16().to(dtype)

        super().__init__(kind, layers=layers, **options)

    def cast(self):
        self.model.to(**self.conversion)
        return self

    def step(self):
        self.steps += 1
        for weight in self.model.parameters():
            weight.grad = torch.zeros_like(weight)
        self.optimizer.step()
        for number, weight in enumerate(self.model.parameters()):
            values = torch.randn(weight.shape, generator=torch.Generator().manual_seed(10 * self.steps + number))
            weight.data.copy_(values.bfloat16())


@pytest.mark.parametrize("start", [1, 12])
@pytest.mark.parametrize("kind", KINDS)
def test_a_cast_to_more_precision_than_the_ema_receives_raises(client, kind, start):
    with (job := Job(kind, "float16", client=client).train(start)).ema:
        job.model.float()
        with pytest.raises(emad.ManifestError, match="before you create"):
            job.train(1)


@pytest.mark.parametrize("kind", ["ModelEMA", "AveragedModel", "ModelEmaV3", "EMA"])
def test_a_new_ema_continues_after_such_a_cast(client, name, kind):
    job = Job(kind, "float16", client=client, name=name).train(12)
    job.model.float()
    with pytest.raises(emad.ManifestError, match=f"name='{name}' and resume='adapt'"):
        job.train(1)
    before = client.view(name).state_dict()["0.weight"].clone()
    with job.make(resume="adapt") as job.ema:
        job.model[0].weight.data.copy_(before + 1e-4)
        job.update()
        moved = job.kind.shown(job.ema)[0] - before
        assert 0 < moved.min() <= moved.max() < 0.5e-4


def cases():
    for row, kind in enumerate(KINDS):
        for column, cast in enumerate(CASTS):
            yield pytest.param(kind, cast, marks=[pytest.mark.long] * (row % len(CASTS) != column))


@pytest.mark.parametrize("way", ["state", "state and read", "earlier state", "name", "from scratch"])
@pytest.mark.parametrize(("kind", "cast"), list(cases()))
def test_a_later_start_averages_as_the_first(client, name, kind, cast, way):
    with (whole := Job(kind, cast, client=client, name=f"{name}/whole")).ema:
        wanted = plain(whole.cast().train(6).saved())
    with (first := Job(kind, cast, client=client, name=name)).ema:
        weights, state = copy.deepcopy(first.cast().train(3).model.state_dict()), first.saved()
        first.train(2 if way == "earlier state" else 0)
    with (second := Job(kind, cast, client=client, name=name)).ema:
        if way != "from scratch":
            second.model.load_state_dict(weights)
            second.optimizer.load_state_dict(first.optimizer.state_dict())
            second.steps = 3
        if "state" in way:
            second.ema.load_state_dict(state)
        second.cast()
        if "read" in way:
            second.shown()
        assert plain(second.train(6 - second.steps).saved()) == wanted
    assert client.show(name)["step"] == 6
