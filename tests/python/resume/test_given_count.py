"""updates=N counts for every class and schedule, so that a job can resume from weights alone."""

import copy

import pytest
import torch
from ema_classes import KINDS, Training, plain

pytestmark = pytest.mark.filterwarnings("ignore:.*because schedule=", "ignore::emad.ResumeWarning")

SCHEDULES = [None, "yolo:decay=0.99,tau=10", "timm:warmup=1", "swa"]


def cases():
    for row, kind in enumerate(KINDS):
        for column, schedule in enumerate(SCHEDULES):
            yield pytest.param(kind, schedule, marks=[pytest.mark.long] * (row % len(SCHEDULES) != column))


@pytest.mark.parametrize("is_name_used", [False, True])
@pytest.mark.parametrize(("kind", "schedule"), list(cases()))
def test_the_schedule_continues_from_the_count(client, name, kind, schedule, is_name_used):
    whole = Training(kind, client=client, name=f"{name}/whole", schedule=schedule).train(5)
    if is_name_used:
        Training(kind, 2, client=client, name=name, schedule=schedule).train(1).ema.close()
    resumed = Training(kind, 1, client=client, name=name, schedule=schedule, updates=5, resume="never")
    resumed.model.load_state_dict(whole.model.state_dict())
    resumed.optimizer.load_state_dict(copy.deepcopy(whole.optimizer.state_dict()))
    resumed.steps = 5
    with torch.no_grad():
        for own, value in zip(resumed.kind.shown(resumed.ema), whole.kind.shown(whole.ema)):
            own.copy_(value)
    assert resumed.train(3).shown() == whole.train(3).shown()


@pytest.mark.parametrize("schedule", SCHEDULES)
def test_further_profiles_count_as_after_an_assignment(client, name, schedule):
    options = {"client": client, "schedule": schedule, "profiles": {"mean": "swa"}}
    given = Training("ModelEMA", name=f"{name}/given", updates=5, **options)
    assigned = Training("ModelEMA", name=f"{name}/assigned", **options)
    assigned.ema.updates = 5
    assert plain(given.train(2).saved()) == plain(assigned.train(2).saved())
