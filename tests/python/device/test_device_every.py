"""A daemon that does not keep up: every="auto", the warning, and the second stage."""

import contextlib
import signal
import threading
import time
import warnings

import pytest
from conftest import IMPORT_PATH, WAIT_SECONDS

torch = pytest.importorskip("torch")

import devices
import emad.torch
from devices import DEVICE, not_real
from emad._push import pace
from ranks import need_gloo, run_ranks

client, device = devices.client, devices.device


@pytest.fixture
def pace_warning():
    """Here the warning is on."""


@contextlib.contextmanager
def throttled(daemon):
    """The daemon runs for a millisecond at a time, and then stops for forty."""
    is_over = threading.Event()

    def throttle():
        while not is_over.wait(0.001):
            daemon.process.send_signal(signal.SIGSTOP)
            is_over.wait(0.04)
            daemon.process.send_signal(signal.SIGCONT)

    thread = threading.Thread(target=throttle)
    thread.start()
    try:
        yield
    finally:
        is_over.set()
        thread.join()


@pytest.mark.long
@pytest.mark.parametrize("place", ["cpu", DEVICE])
def test_a_slow_daemon_brings_one_warning(request, own_daemon, name, place, monkeypatch):
    if place != "cpu":
        request.getfixturevalue("device")
    monkeypatch.setattr(pace, "_WINDOW_SECONDS", 0.0)
    monkeypatch.setattr(pace, "_LOST_SECONDS_MIN", 0.0)
    model = torch.nn.Linear(4, 4).to(place)
    deadline = time.monotonic() + WAIT_SECONDS
    with (
        emad.Client(own_daemon.url, timeout=WAIT_SECONDS) as client,
        emad.torch.ModelEMA(model, name=name, client=client, every=1) as ema,
    ):
        with warnings.catch_warnings(record=True) as caught, throttled(own_daemon):
            warnings.simplefilter("always")
            while not caught and time.monotonic() < deadline:
                ema.update(model)
            for _ in range(15):
                ema.update(model)
        assert ema.every == 1
    assert [warning.category for warning in caught] == [emad.PerformanceWarning]


@pytest.fixture
def needs_three(monkeypatch):
    """Each trial finds that every=3 would end the waiting, however fast this machine is."""
    monkeypatch.setattr(pace.Trial, "finding", lambda _: pace.Slowness(0.1, pace.Cost(queue=0.1), 0.5, 3))


def train(ema, model, steps):
    for _ in range(steps):
        with torch.no_grad():
            model.weight.mul_(0.9).add_(1)
        ema.update(model)


@pytest.mark.parametrize(
    ("place", "options", "chosen"),
    [
        (DEVICE, {}, 4),
        (DEVICE, {"decay": 0.99}, 2),
        (DEVICE, {"profiles": {"fast": "constant:decay=0.9"}}, 1),
        (DEVICE, {"precision": "model"}, 1),
        (DEVICE, {"every": 1}, 1),
        ("cpu", {"every": "auto"}, 1),
    ],
)
def test_auto_is_chosen_once_and_logged(device, client, name, needs_three, caplog, place, options, chosen):
    model = torch.nn.Linear(4, 4).to(place)
    with emad.torch.ModelEMA(model, name=name, client=client, **{"every": "auto", **options}) as ema:
        train(ema, model, pace.TRIAL_UPDATES - 1)
        assert ema.every == 1
        train(ema, model, 30)
        assert ema.every == chosen
    assert len([record for record in caplog.records if f"every={chosen} " in record.getMessage()]) == (chosen > 1)


def test_by_default_slow_copies_do_not_change_the_ema(device, client, name, needs_three):
    model, states = torch.nn.Linear(4, 4).to(DEVICE), []
    for options in ({}, {"every": 1}):
        torch.nn.init.zeros_(model.weight)
        with emad.torch.ModelEMA(model, name=f"{name}-{len(states)}", client=client, **options) as ema:
            train(ema, model, 47)
            states.append(ema.state_dict()["ema"])
    assert devices.differences(*states) == []


@pytest.mark.long
def test_the_trial_notices_a_slow_daemon(device, own_daemon, name):
    model = torch.nn.Linear(4, 4).to(DEVICE)
    with (
        emad.Client(own_daemon.url, timeout=WAIT_SECONDS) as client,
        emad.torch.ModelEMA(model, name=name, client=client, every="auto") as ema,
    ):
        for _ in range(pace.TRIAL_UPDATES // 3):
            own_daemon.process.send_signal(signal.SIGSTOP)
            resume = threading.Timer(0.1, own_daemon.process.send_signal, [signal.SIGCONT])
            resume.start()
            for _ in range(3):  # one more than there are stages
                ema.update(model)
            resume.join()
        assert ema.every > 1


def test_a_resume_keeps_the_choice_and_is_exact(device, client, name, needs_three, monkeypatch):
    model, other = (torch.nn.Linear(4, 4).to(DEVICE) for _ in range(2))
    with emad.torch.ModelEMA(model, name=name, client=client, every="auto") as ema:
        train(ema, model, 30)
        state = ema.state_dict()
        other.load_state_dict(model.state_dict())
        train(ema, model, 30)
        wanted = ema.state_dict()["ema"]
    monkeypatch.setattr(pace.Trial, "finding", lambda _: None)  # on a faster host
    with emad.torch.ModelEMA(other, name=f"{name}-resumed", client=client, every="auto") as ema:
        ema.load_state_dict(state)
        train(ema, other, 30)
        assert ema.every == 4
        assert devices.differences(ema.state_dict()["ema"], wanted) == []


def test_a_state_without_metadata_from_between_two_snapshots_keeps_the_scores(device, client, name, needs_three):
    """As after torch.distributed.checkpoint: the new job does not know that every="auto" had chosen 4."""
    model, other = (torch.nn.Linear(4, 4).to(DEVICE) for _ in range(2))
    with emad.torch.ModelEMA(model, name=name, client=client, every="auto") as ema:
        train(ema, model, 28)
        ema.score(accuracy=0.9)
        train(ema, model, 2)
        state = ema.state_dict()
        other.load_state_dict(model.state_dict())
        train(ema, model, 30)
    with emad.torch.ModelEMA(other, name=name, client=client, every="auto") as ema:
        ema.load_state_dict({"ema": dict(state["ema"]), "updates": state["updates"]})
        assert devices.differences(ema.state_dict()["ema"], state["ema"]) == []
    assert client.scores(name)["accuracy"]["best"]["step"] == 28


@not_real
@pytest.mark.long
@pytest.mark.quick
def test_a_large_model_gets_a_second_stage_only_if_one_keeps_the_device_idle(device, own_daemon, name, monkeypatch):
    monkeypatch.setattr(emad._trainer, "_TWO_STAGES_BYTES_MAX", 0)
    monkeypatch.setattr(emad._device.push, "_IDLE_SECONDS_MAX", WAIT_SECONDS)
    monkeypatch.setattr(pace, "_WINDOW_SECONDS", float("inf"))
    model = torch.nn.Linear(2048, 2048).to(DEVICE)  # so that the daemon is still averaging when it is asked for a stage
    deadline = time.monotonic() + WAIT_SECONDS
    with (
        emad.Client(own_daemon.url, timeout=WAIT_SECONDS) as client,
        emad.torch.ModelEMA(model, name=name, client=client, every=1) as ema,
    ):
        ema.update(model)
        ema.flush(WAIT_SECONDS)
        one = device.page_lock_count()  # each stage that has been used is pinned
        for _ in range(3):
            for _ in range(3):  # the later two have to wait
                ema.update(model)
            ema.flush(WAIT_SECONDS)
        assert device.page_lock_count() == one
        while device.page_lock_count() == one and time.monotonic() < deadline:
            ema.update(model)
        assert device.page_lock_count() == one + 1


ON_RANKS = """
import sys
sys.path[:0] = sys.argv[3].split(":")
import devices
import torch
import torch.distributed as dist
import emad.torch
from emad._push import pace

devices.join_ranks(devices.DEVICE)
rank, is_sharded = dist.get_rank(), sys.argv[2] == "stages"
if rank == int(is_sharded):  # of DDP's replicas only rank 0 takes snapshots
    pace.Trial.finding = lambda _: pace.Slowness(0.1, pace.Cost(queue=0.1), 0.5, 3)
else:
    pace.Trial.finding = lambda _: None
model = torch.nn.ModuleDict({str(rank * is_sharded): torch.nn.Linear(4, 4)}).to(devices.DEVICE)
if not is_sharded:
    model = torch.nn.parallel.DistributedDataParallel(model)
group = dist.group.WORLD if is_sharded else None
with emad.torch.ModelEMA(model, name=sys.argv[1], group=group, every="auto", timeout=240) as ema:
    for _ in range(32):
        ema.update(model)
    ema.flush()
    assert ema.every == 4, ema.every
    dist.barrier()
dist.destroy_process_group()
"""


@need_gloo
@pytest.mark.long
@pytest.mark.parametrize("layout", ["replicas", "stages"])
def test_all_ranks_choose_the_same(device, daemon, name, layout):
    run_ranks(daemon, ["-c", ON_RANKS, name, layout, IMPORT_PATH])
