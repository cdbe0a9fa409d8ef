"""The numbers do not depend on the machine's load, and a daemon that hangs costs a training one wait."""

import contextlib
import os
import signal
import subprocess
import sys
import time
from concurrent.futures import ThreadPoolExecutor

import emad.torch
import pytest
import torch
from conftest import WAIT_SECONDS, chance, in_time
from ema_classes import KINDS, Training
from models import InProcess
from peers import ema_pytorch_class, timm_class, torch_ema_class
from proxy import SocketProxy
from torch.optim import swa_utils

STALL_SECONDS_MAX = 8
DEFAULT_TIMEOUT_SECONDS = 10


class Diffusers:
    """The arithmetic of diffusers' EMAModel, for interpreters that lack that library."""

    def __init__(self, parameters, decay):
        self.shadow_params, self.decay, self.count = [one.detach().clone() for one in parameters], decay, 0

    def step(self, parameters):
        decay = min((1 + self.count) / (10 + self.count), self.decay) if self.count else 0.0
        self.count += 1
        for shadow, parameter in zip(self.shadow_params, parameters):
            shadow.sub_((1 - decay) * (shadow - parameter.detach()))


def diffusers_class():
    try:
        from diffusers.training_utils import EMAModel
    except (ImportError, RuntimeError):
        return Diffusers
    return EMAModel


# With the arguments of KINDS.
ORIGINALS = {
    "ModelEMA": lambda model: InProcess(model, decay=0.9, tau=2),
    "AveragedModel": lambda model: swa_utils.AveragedModel(model, multi_avg_fn=swa_utils.get_ema_multi_avg_fn(0.8)),
    "ModelEmaV3": lambda model: timm_class()(model, 0.8),
    "ExponentialMovingAverage": lambda model: torch_ema_class()(model.parameters(), 0.8),
    "EMAModel": lambda model: diffusers_class()(model.parameters(), 0.8),
    "EMA": lambda model: ema_pytorch_class()(model, beta=0.8, update_after_step=0, update_every=1),
}


@contextlib.contextmanager
def cores_busy():
    spin = "import os\nparent = os.getppid()\nwhile os.getppid() == parent: pass"
    spinners = [subprocess.Popen([sys.executable, "-IS", "-c", spin]) for _ in range(min(os.cpu_count(), 4))]
    try:
        yield
    finally:
        for spinner in spinners:
            spinner.kill()
            spinner.wait()


def train_beside(training, original, steps):
    for _ in range(steps):
        training.train(1)
        training.kind.update(original, training.model)


def train_and_compare(training, original, steps):
    train_beside(training, original, steps)
    found, wanted = map(training.kind.shown, (training.ema, original))
    torch.testing.assert_close(found, wanted, msg=f"{training.ema.name} differs")


@pytest.mark.filterwarnings("error::emad.EmadWarning")
def test_every_class_equals_its_original_while_the_daemon_is_stopped_at_random(own_daemon):
    """Each training has a thread of its own, so that all of them meet every stall. The options are the defaults."""
    if not hasattr(swa_utils, "get_ema_multi_avg_fn"):
        pytest.skip("this PyTorch has no EMA")
    drawn, pairs = chance(), []
    for kind in KINDS:
        for gives_optimizer in (True, False):
            options = {"name": f"{kind}/{gives_optimizer}", "url": own_daemon.url}
            training = Training(kind, drawn.randrange(1000), gives_optimizer, **options)
            pairs.append((training, ORIGINALS[kind](training.model)))
            train_beside(*pairs[-1], drawn.randrange(1, 6))
    stalls = drawn.sample([STALL_SECONDS_MAX, drawn.uniform(0, 2), drawn.uniform(0, 0.2)], 3)
    with cores_busy(), ThreadPoolExecutor(len(pairs)) as threads:
        for seconds in stalls:
            began = time.monotonic()
            own_daemon.signal(signal.SIGSTOP)
            work = [threads.submit(train_and_compare, *pair, drawn.randrange(4, 9)) for pair in pairs]
            time.sleep(seconds)
            own_daemon.signal(signal.SIGCONT)
            if time.monotonic() - began > DEFAULT_TIMEOUT_SECONDS - 1:
                pytest.skip("the machine is so busy that the daemon was stopped for longer than a training waits")
            for one in work:
                one.result()
    with emad.Client(own_daemon.url) as client:
        for training, _ in pairs:
            training.ema.close()
        assert {(row["refused"], row["lost"]) for row in client.list()["models"]} == {(0, 0)}
        assert client.status()["counters"]["calls_skipped"] == 0


@pytest.mark.long
@pytest.mark.parametrize("gives_optimizer", [True, False])
@pytest.mark.parametrize("how", ["is stopped", "answers no push"])
def test_a_daemon_that_hangs_costs_one_wait(own_daemon, tmp_path, caplog, how, gives_optimizer):
    """A training that waited for each step would take longer than any test may."""
    way, steps, timeout = SocketProxy(own_daemon.directory, tmp_path / "way"), 1000, 1
    options = {"name": "net", "url": way.url, "timeout": timeout, "schedule": "constant:decay=0"}
    training = in_time(lambda: Training("ModelEMA", gives_optimizer=gives_optimizer, **options).train(5))
    in_time(training.ema.flush)
    if how == "is stopped":
        own_daemon.signal(signal.SIGSTOP)
    else:
        way.swallows = b"push"
    began = time.monotonic()
    with pytest.warns(emad.DaemonWarning) as told:
        training.train(steps)
    assert time.monotonic() - began < steps * timeout / 10
    assert len(told) == 1

    way.swallows = None
    way.cut()
    own_daemon.signal(signal.SIGCONT)
    with emad.Client(own_daemon.url) as client:
        due = time.monotonic() + WAIT_SECONDS
        while client.show("net")["step"] < 5 + steps + 1:
            assert time.monotonic() < due
            training.train(1)
        training.ema.close()
        lost = client.show("net")["lost"]
    assert steps <= lost < training.ema.updates - 5
    assert lost in caplog.records[-1].args
    way.close()


def with_attributes(training):
    training.model.epoch = training.steps
    training.ema.update_attr(training.model)


def as_teacher(training):
    training.teacher(torch.ones(2, 3))


@pytest.mark.long
@pytest.mark.filterwarnings("ignore::emad.DaemonWarning")
@pytest.mark.parametrize("each_step", [with_attributes, as_teacher, None], ids=["attributes", "teacher", "resume"])
def test_other_requests_of_a_step_do_not_wait_again_either(own_daemon, caplog, each_step):
    steps, timeout = 300, 1
    training = in_time(lambda: Training("ModelEMA", name="net", url=own_daemon.url, timeout=timeout).train(5))
    state, training.teacher = in_time(training.saved), in_time(lambda: training.ema.ema)
    if each_step is None:
        in_time(lambda: training.ema.load_state_dict(state))
    own_daemon.signal(signal.SIGSTOP)
    due = time.monotonic() + steps * timeout / 10
    for _ in range(steps):
        training.train(1)
        if each_step is not None:
            each_step(training)
        assert time.monotonic() < due
    own_daemon.signal(signal.SIGCONT)
    with emad.Client(own_daemon.url) as client:
        due = time.monotonic() + WAIT_SECONDS
        while client.show("net")["step"] <= 5 + steps:
            assert time.monotonic() < due
            training.train(1)
        training.ema.close()
        lost = client.show("net")["lost"]
    assert steps <= lost < training.ema.updates - 5
    assert lost in caplog.records[-1].args


@pytest.mark.long
def test_a_training_that_skips_does_not_wait_for_a_stopped_daemon(own_daemon):
    training = Training("ModelEMA", name="net", url=own_daemon.url, timeout=4 * WAIT_SECONDS, policy="skip").train(5)
    own_daemon.signal(signal.SIGSTOP)
    training.train(50)
    own_daemon.signal(signal.SIGCONT)
    training.ema.close()
    with emad.Client(own_daemon.url) as client:
        assert client.show("net")["lost"] >= 48
