"""Training has begun when the weights have changed for good, not when an optimizer has stepped."""

import copy

import pytest
import torch
from ema_classes import KINDS, Training

pytestmark = [
    pytest.mark.filterwarnings("error::emad.EmadWarning", "ignore:.*no optimizer state was loaded"),
]


def empty_step(training):
    """As torch.distributed.checkpoint makes it."""
    for parameter in training.model.parameters():
        parameter.grad = torch.zeros_like(parameter)
    training.optimizer.param_groups[0]["lr"] = 0.0
    training.optimizer.step()
    training.optimizer.param_groups[0]["lr"] = 0.1


def trial_steps(training):
    for _ in range(2):
        training.step()


def checkpoint_of(training):
    training.ema.close()
    return copy.deepcopy((training.model.state_dict(), training.optimizer.state_dict(), training.steps))


def resumed(kind, checkpoint, before, loads_optimizer=True, **options):
    training = Training(kind, **options)
    before(training)
    training.model.load_state_dict(checkpoint[0])
    if loads_optimizer:
        training.optimizer.load_state_dict(checkpoint[1])
    training.optimizer.param_groups[0]["momentum"] *= loads_optimizer
    training.steps = checkpoint[2]
    return training.train(3)


CASES = [
    pytest.param(kind, gives_optimizer, marks=[] if kind == "ModelEMA" else [pytest.mark.long])
    for kind in KINDS
    for gives_optimizer in (True, False)
    if gives_optimizer or kind != "EMAModel"  # without its optimizer it is not resumed by name
]


@pytest.mark.parametrize("loads_optimizer", [True, False])
@pytest.mark.parametrize("before", [empty_step, trial_steps])
@pytest.mark.parametrize(("kind", "gives_optimizer"), CASES)
def test_steps_before_a_checkpoint_is_loaded_do_not_count(client, name, kind, gives_optimizer, before, loads_optimizer):
    options, found = {"client": client, "gives_optimizer": gives_optimizer}, []
    for index, steps in enumerate((lambda _: None, before)):
        checkpoint = checkpoint_of(Training(kind, name=f"{name}/{index}", **options).train(5))
        training = resumed(kind, checkpoint, steps, loads_optimizer, name=f"{name}/{index}", **options)
        with training.ema:
            training.ema.flush()
            found.append((client.show(f"{name}/{index}")["step"], training.shown()))
    assert found[0][0] == (8 if loads_optimizer else 3)
    assert found[0] == found[1]


@pytest.mark.parametrize("gives_optimizer", [True, False])
def test_a_script_that_clips_its_weights_starts_anew_from_the_same_seed(client, name, gives_optimizer):
    """Its weights after the first step are those that the run has at step 1, and are not loaded."""
    found = []
    for _ in range(2):
        training = Training("ModelEMA", name=name, client=client, gives_optimizer=gives_optimizer)
        with training.ema:
            for _ in range(4):
                training.step()
                for parameter in training.model.parameters():
                    parameter.detach().clamp_(-0.3, 0.3)
                training.update()
            found.append((training.ema.updates, training.shown()))
    assert found[0] == found[1]


def test_a_warm_up_from_zero_and_a_late_first_update_start_from_the_first_weights(client, name):
    found = []
    for _ in range(2):
        training = Training("ModelEMA", name=name, client=client)
        with training.ema:
            empty_step(training)
            trial_steps(training)
            found.append(training.train(3).shown())
    assert found[0] == found[1]


@pytest.mark.parametrize("before", [empty_step, trial_steps])
def test_several_steps_before_the_first_update_resume_the_run(client, name, before):
    """A script may update once in several steps. Only the weights that it has loaded identify the run."""

    def train(training, count):
        for _ in range(count):
            trial_steps(training)
            training.update()
        return training

    whole = train(Training("ModelEMA", client=client), 3)
    checkpoint = checkpoint_of(train(Training("ModelEMA", name=name, client=client), 3))
    again = Training("ModelEMA", name=name, client=client)
    before(again)
    again.model.load_state_dict(checkpoint[0])
    again.steps = checkpoint[2]
    again.optimizer.load_state_dict(checkpoint[1])
    with whole.ema, again.ema:
        assert (train(again, 2).shown(), again.ema.updates) == (train(whole, 2).shown(), 5)


class SetFromData(torch.nn.Module):
    """As ActNorm."""

    def __init__(self, is_counted):
        super().__init__()
        self.shift, self.is_counted = torch.nn.Parameter(torch.zeros(3)), is_counted
        self.register_buffer("is_set", torch.tensor(0, dtype=torch.uint8))

    def forward(self, x):
        if not self.is_set:
            # PyTorch counts the writes into a tensor, but not those into its .data.
            (self.shift.detach() if self.is_counted else self.shift.data).copy_(-x.detach().mean(0))
            self.is_set.fill_(1)
        return x + self.shift


@pytest.mark.parametrize("is_counted", [True, False])
@pytest.mark.parametrize(("kind", "gives_optimizer"), CASES)
def test_a_first_batch_that_sets_parameters_comes_after_the_start_whatever_the_name_had(
    client, name, kind, gives_optimizer, is_counted
):
    def layers():
        return torch.nn.Sequential(torch.nn.Linear(3, 3), SetFromData(is_counted), torch.nn.BatchNorm1d(3))

    found = []
    for _ in range(2):
        training = Training(kind, layers=layers, name=name, client=client, gives_optimizer=gives_optimizer)
        with training.ema:
            found.append(training.train(3).shown())
    assert found[0] == found[1]
