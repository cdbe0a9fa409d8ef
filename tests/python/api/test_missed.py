"""Whatever is not averaged is told to the training, and counted by the daemon."""

import json
import warnings

import emad
import pytest
import torch
from conftest import WAIT_SECONDS
from ema_classes import KINDS, Training, own_function

GOOD, BAD = {"w": torch.ones(4)}, {"w": torch.full((4,), float("nan"))}


def totals(caplog):
    """The refused and lost updates of each total that was logged."""
    return [record.args[2:] for record in caplog.records if record.funcName == "log_total"]


@pytest.mark.parametrize("gives_optimizer", [True, False])
@pytest.mark.parametrize("kind", KINDS)
def test_each_class_warns_once_without_a_read_and_close_gives_the_total(client, name, caplog, kind, gives_optimizer):
    training = Training(kind, gives_optimizer=gives_optimizer, client=client, name=name).train(5)
    training.ema.fence()
    training.model[0].weight.data.fill_(float("nan"))
    with pytest.warns(emad.DaemonWarning, match="NaN") as told:
        training.train(6)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        training.train(14).ema.close()
    assert len(told) == 1 and totals(caplog) == [(20, 0)]
    assert [client.show(name)[key] for key in ("step", "missed_step", "refused", "lost")] == [5, 25, 20, 0]


@pytest.mark.parametrize("kind", KINDS)
def test_skipped_tensors_are_told_and_counted(client, name, caplog, kind):
    training = Training(kind, client=client, name=name, guards="nonfinite=skip-tensor").train(5)
    training.ema.fence()
    training.model[0].weight.data.fill_(float("nan"))
    with pytest.warns(emad.DaemonWarning, match="NaN") as told:
        training.train(20).ema.close()
    assert len(told) == 1
    assert [record.args for record in caplog.records if record.funcName == "log_total"] == [(name, 20)]
    shown = client.show(name)
    assert (shown["step"], shown["refused"], shown["ranks"][0]["partial"]) == (25, 0, 20)


@pytest.mark.parametrize("good_steps", [0, 5])
def test_what_is_kept_from_an_own_function_counts_as_refused(client, name, caplog, good_steps):
    Training("AveragedModel", client=client, name=name, seed=1).train(1).ema.close()  # so that the run opens late
    training = Training("AveragedModel", client=client, name=name, avg_fn=own_function, resume="never")
    weight = training.train(good_steps).model[0].weight.data
    good = weight.clone()
    with warnings.catch_warnings(record=True) as told:
        warnings.simplefilter("always")
        weight.fill_(float("nan"))
        for _ in range(7):
            training.update()
        if good_steps:
            assert client.show(name)["refused"] == 7  # while the run is diverged
        weight.copy_(good)
        training.train(3).ema.close()
    assert [one.category for one in told] == [emad.DaemonWarning] and totals(caplog) == [(7, 0)]
    assert [client.show(name)[key] for key in ("step", "refused", "lost")] == [good_steps + 3, 7, 0]


def test_a_trainer_warns_again_after_many_good_pushes_and_not_of_what_it_returns(client, name):
    with client.trainer(name, GOOD) as trainer, warnings.catch_warnings(record=True) as told:
        warnings.simplefilter("always")
        assert trainer.push(1, BAD, wait=True).outcome == "nonfinite"
        for step in range(2, 250):
            trainer.push(step, BAD if step in (120, 130, 240) else GOOD)
    assert [warning.category for warning in told] == [emad.DaemonWarning] * 2


def test_an_export_warns_until_training_has_got_past_the_missing_updates(client, run, name, tmp_path):
    with client.trainer(name, GOOD) as trainer:
        for step, weights in ((1, GOOD), (2, BAD), (3, BAD)):
            trainer.push(step, weights, wait=True)
    with pytest.warns(emad.DaemonWarning):
        client.export(name, None, tmp_path / "ema.safetensors")
    assert len(json.loads(run("export", name, "-o", tmp_path / "ema.safetensors", "--json").stdout)["warnings"]) == 1
    with client.trainer(name, GOOD, start_step=1) as trainer, warnings.catch_warnings():
        warnings.simplefilter("error")
        trainer.push(2, GOOD, wait=True)
        client.export(name, None, tmp_path / "ema.safetensors")


@pytest.mark.filterwarnings("ignore::emad.DaemonWarning")
def test_the_daemon_learns_of_updates_that_were_lost_while_it_was_down(served, web, caplog):
    training = Training("ModelEMA", url=served.url, name="net", timeout=WAIT_SECONDS).train(5)
    training.ema.flush()
    assert served.stop() == 0
    with pytest.warns(emad.DaemonWarning):
        training.train(7).ema.fence()
    served.start()
    training.train(3).ema.close()
    assert totals(caplog) == [(0, 7)]
    assert b'emad_model_lost_total{model="net"} 7' in type(web)(served).request("/metrics").text
