"""Each class of emad.torch finds out whether the average of its name goes on, with and without the optimizer."""

import copy

import emad.torch
import pytest
import torch

pytestmark = pytest.mark.filterwarnings("error:emad")

# How each class is made, and how it is updated at a step.
KINDS = {
    "ModelEMA": (
        lambda model, decay, **options: emad.torch.ModelEMA(model, decay, tau=4, **options),
        lambda ema, model, step: ema.update(model),
    ),
    "AveragedModel": (
        lambda model, decay, **options: emad.torch.AveragedModel(model, multi_avg_fn=emad.torch.ema(decay), **options),
        lambda ema, model, step: ema.update_parameters(model),
    ),
    "ModelEmaV3": (emad.torch.ModelEmaV3, lambda ema, model, step: ema.update(model, step)),
    "ModelEmaV3 without steps": (emad.torch.ModelEmaV3, lambda ema, model, step: ema.update(model)),
    "ExponentialMovingAverage": (
        lambda model, decay, **options: emad.torch.ExponentialMovingAverage(model.parameters(), decay, **options),
        lambda ema, model, step: ema.update(),
    ),
}


@pytest.fixture(params=[(kind, gives) for kind in KINDS for gives in ("optimizer", "none")], ids="-".join)
def train(request, client):
    """Trains some steps, as one start of a script. Returns its checkpoint, and what the daemon has then."""
    make, update = KINDS[request.param[0]]

    def start(name, first, last, checkpoint=None, seed=0, decay=0.9):
        torch.manual_seed(seed)
        model = torch.nn.Sequential(torch.nn.Linear(4, 3), torch.nn.BatchNorm1d(3))
        optimizer = torch.optim.Adam(model.parameters(), lr=0.1)
        with make(
            model, decay, name=name, client=client, optimizer=optimizer if request.param[1] == "optimizer" else None
        ) as ema:
            for loader, state in zip((model, optimizer), copy.deepcopy(checkpoint or ())):
                loader.load_state_dict(state)
            for step in range(first, last + 1):
                optimizer.zero_grad()
                model(torch.randn(8, 4, generator=torch.Generator().manual_seed(step))).exp().mean().backward()
                optimizer.step()
                update(ema, model, step)
            ema.flush()
        with client.view(name) as view:
            average = {key: value.tolist() for key, value in view.state_dict().items()}
            return (model.state_dict(), optimizer.state_dict()), (view.step, average)

    return start


def test_a_script_that_is_run_again_has_an_average_of_its_own(train, name):
    train(name, 1, 5)
    assert train(name, 1, 3, seed=1)[1] == train(f"{name}/alone", 1, 3, seed=1)[1]


def test_a_sweep_over_the_decay_under_one_name_has_the_averages_of_separate_names(train, name):
    train(name, 1, 5)
    assert train(name, 1, 12, decay=0.5)[1] == train(f"{name}/alone", 1, 12, decay=0.5)[1]


@pytest.mark.parametrize("before", ["nothing", "later steps", "another training"])
@pytest.mark.long
def test_a_script_that_loads_its_checkpoint_has_the_average_of_an_uninterrupted_one(train, name, before):
    checkpoint, _ = train(name, 1, 5)
    if before == "later steps":
        train(name, 6, 8, checkpoint)
    elif before == "another training":
        train(name, 1, 2, seed=1)
    assert train(name, 6, 12, checkpoint, seed=2)[1] == train(f"{name}/whole", 1, 12)[1]
