"""Reruns and evaluations of old checkpoints, with the weights on a device."""

import devices
import pytest
from devices import DEVICE
from ema_classes import Training, own_function

client, device = devices.client, devices.device


@pytest.mark.filterwarnings("error::emad.ResumeWarning")
@pytest.mark.parametrize(("kind", "options"), [("ModelEMA", {}), ("AveragedModel", {"avg_fn": own_function})])
def test_a_rerun_an_evaluation_and_a_resume_by_name(device, client, name, kind, options):
    found = []
    for _ in range(2):
        training = Training(kind, place=DEVICE, name=name, client=client, **options)
        with training.ema:
            early = training.train(2).saved()
            found.append(training.train(2).shown())
    assert found[0] == found[1]
    with training.make() as evaluated:
        evaluated.load_state_dict(early)
    with client.view(name) as view:
        assert view.step == 4
    with training.make() as training.ema:
        training.optimizer.load_state_dict(training.optimizer.state_dict())
        assert training.shown() == found[0]
        training.train(1).ema.flush()
    with client.view(name) as view:
        assert view.step == 5


@pytest.mark.parametrize(("kind", "counter"), [("AveragedModel", "n_averaged"), ("EMA", "step")])
def test_a_count_that_is_zeroed_through_data_counts(device, client, kind, counter):
    plain, unseen = (Training(kind, place=DEVICE, client=client) for _ in range(2))
    with plain.ema.to(DEVICE), unseen.ema.to(DEVICE):
        getattr(plain.train(3).ema, counter).zero_()
        getattr(unseen.train(3).ema, counter).data.zero_()
        assert unseen.train(2).shown() == plain.train(2).shown()
        assert int(getattr(unseen.ema, counter)) == 2
