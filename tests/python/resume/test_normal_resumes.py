"""An ordinary resume gives no warning, and where one is not ordinary, the warning's advice works."""

import copy
import warnings

import emad
import pytest
import torch
from ema_classes import KINDS, Training


def resumed(kind, saved, **options):
    job = Training(kind, seed=1, **options)
    job.model.load_state_dict(saved["model"])
    job.optimizer.load_state_dict(saved["optimizer"])
    job.steps = saved["steps"]
    return job


def checkpoint_of(job):
    state = {"model": job.model.state_dict(), "optimizer": job.optimizer.state_dict(), "steps": job.steps}
    return {**copy.deepcopy(state), "ema": job.saved()}


@pytest.mark.long
@pytest.mark.quick("ModelEMA-name-given", "ModelEMA-state-given")
@pytest.mark.parametrize("optimizer", ["given", "found"])
@pytest.mark.parametrize("way", ["name", "state"])
@pytest.mark.parametrize("kind", KINDS)
def test_a_resume_that_validates_before_its_first_step_gives_no_warning(client, name, kind, way, optimizer):
    # An EMAModel that has no optimizer starts only with its first step.
    options = {"client": client, "name": name, "gives_optimizer": optimizer == "given" or kind == "EMAModel"}
    with (first := Training(kind, **options)).ema:
        first.train(6).ema.score(loss=1.0)
        saved, shown = checkpoint_of(first), first.shown()
        expected = first.train(3).shown()
    with warnings.catch_warnings():
        warnings.simplefilter("error", emad.EmadWarning)
        with (second := resumed(kind, saved, **options)).ema:
            if way == "state":
                second.ema.load_state_dict(saved["ema"])
            assert second.shown() == shown
            second.ema.score(loss=1.0)
            assert second.train(3).shown() == expected


@pytest.mark.filterwarnings("ignore::emad.ResumeWarning")  # Rounded weights match no step.
@pytest.mark.parametrize("options", [{"updates": 6}, {"resume": "must"}, {"resume": "auto"}], ids=str)
def test_a_float32_run_is_continued_by_a_bfloat16_model_as_advised(client, name, options):
    with (first := Training("ModelEMA", client=client, name=name)).ema:
        before = first.train(6).saved()["ema"]["0.weight"]
    model = first.model.bfloat16()
    with KINDS["ModelEMA"].make(model, client=client, name=name, **options) as ema:
        ema.update(model)
        expected = before.lerp(model[0].weight.detach().float(), 1 - ema.decay(7))
        assert ema.updates == 7
        torch.testing.assert_close(ema.state_dict()["ema"]["0.weight"], expected)


def test_nan_in_only_the_last_update_gives_a_warning(client, name):
    job = Training("ModelEMA", client=client, name=name, gives_optimizer=False).train(3)
    job.model[0].weight.data[0, 0] = torch.nan
    with pytest.warns(emad.DaemonWarning, match="0.weight") as said, job.ema:
        job.update()
    assert len(said) == 1
