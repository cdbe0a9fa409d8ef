"""With non_blocking=True, a copy on the CPU runs in the background only if it displaces none of PyTorch's threads."""

import os
import time
import types

import emad
import pytest
import torch
from conftest import cpu_count
from ema_classes import KINDS, Training
from emad._ema.write_check import CHECKED_STEPS
from emad._push import background, every, pace
from overlap import STEPS, copies_overlap

pytestmark = pytest.mark.filterwarnings("error::emad.EmadWarning")


def leave_idle(monkeypatch, count):
    # An earlier test of this process may have initialized the simulated device.
    monkeypatch.setattr("emad._device.accelerator._HAS_ACCELERATOR", False)
    monkeypatch.setattr("emad._library.cpu_count", lambda: torch.get_num_threads() + count)


@pytest.mark.parametrize("kind", KINDS)
def test_only_an_idle_cpu_copies_in_the_background_and_the_values_are_the_same(client, monkeypatch, kind):
    found = []
    for idle_count in 1, 0:
        leave_idle(monkeypatch, idle_count)
        with copies_overlap() if idle_count else copies_overlap(0):
            training = Training(kind, client=client).train(STEPS)
        with training.ema:
            found.append(training.shown())
    assert found[0] == found[1]


def test_beside_an_accelerator_the_copy_stays_in_the_background(client, monkeypatch):
    leave_idle(monkeypatch, 0)
    monkeypatch.setattr("torch.cuda.is_initialized", lambda: True)
    monkeypatch.setattr("torch.cuda.is_current_stream_capturing", lambda: False)
    with copies_overlap():
        Training("ModelEMA", client=client).train(STEPS).ema.close()


def test_the_cpus_are_counted_by_the_affinity():
    before = os.sched_getaffinity(0)
    assert 1 <= cpu_count() <= len(before)
    try:
        os.sched_setaffinity(0, [min(before)])
        assert cpu_count() == 1
    finally:
        os.sched_setaffinity(0, before)


@pytest.mark.parametrize("gives_optimizer", [True, False])
def test_a_copy_that_replaces_a_background_copy_does_not_count_as_slowness(client, monkeypatch, gives_optimizer):
    """Each copy takes an hour on the clocks, and nothing else takes any time."""
    costs, begin = [], background.Background._begin
    clock = types.SimpleNamespace(now=0.0, sleep=time.sleep)
    clock.monotonic = clock.thread_time = lambda: clock.now

    def copy(*arguments):
        begin(*arguments)
        clock.now += 3600

    leave_idle(monkeypatch, 0)
    with (training := Training("ModelEMA", gives_optimizer=gives_optimizer, client=client)).ema:
        training.train(CHECKED_STEPS + 1)
        with monkeypatch.context() as patch:
            for module in background, every:
                patch.setattr(module, "time", clock)
            patch.setattr(background.Background, "_begin", copy)
            patch.setattr(every.Every, "watch", lambda _self, _name, cost, *_: costs.append(sum(cost)))
            training.train(3)
    assert costs[1:] == pytest.approx([0 if gives_optimizer else 3600] * 2)


@pytest.mark.parametrize("gives_optimizer", [True, False])
def test_the_warning_of_slow_copies_names_the_options_that_overlap_them(client, monkeypatch, gives_optimizer):
    leave_idle(monkeypatch, 1)
    monkeypatch.setattr(pace.Pace, "add", lambda *_: pace.Slowness(0.1, pace.Cost(work=0.05), 0.5, 4))
    training = Training("ModelEMA", gives_optimizer=gives_optimizer, non_blocking=False, client=client)
    with training.ema, pytest.warns(emad.PerformanceWarning) as told:
        training.train(1)
    advice = str(told[0].message)
    assert "every=4" in advice and ("optimizer=" in advice) != gives_optimizer
    with pytest.warns(emad.PerformanceWarning) as told, copies_overlap():
        Training("ModelEMA", non_blocking="non_blocking=True" in advice, client=client).train(STEPS).ema.close()
    assert "non_blocking" not in str(told[0].message)
