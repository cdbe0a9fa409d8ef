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
from nodes import running_nodes
from peers import ema_pytorch_class, timm_class, torch_ema_class
from proxy import SocketProxy
from ranks import need_gloo, run_ranks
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


def check_recovery(daemon, training, steps, caplog):
    """Lets the daemon go on that has hung for so many steps after the fifth. It must learn what was lost."""
    daemon.signal(signal.SIGCONT)
    with emad.Client(daemon.url) as client:
        due = time.monotonic() + WAIT_SECONDS
        while client.show("net")["step"] <= 5 + steps:
            assert time.monotonic() < due
            training.train(1)
        training.ema.close()
        lost = client.show("net")["lost"]
    assert steps <= lost < training.ema.updates - 5
    assert lost in caplog.records[-1].args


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
    check_recovery(own_daemon, training, steps, caplog)
    way.close()


@pytest.mark.long
@pytest.mark.filterwarnings("ignore::emad.DaemonWarning")
def test_a_run_that_is_not_open_yet_does_not_wait_again_either(own_daemon, caplog):
    steps, timeout = 300, 1
    training = in_time(lambda: Training("ModelEMA", name="net", url=own_daemon.url, timeout=timeout).train(5))
    state = in_time(training.saved)
    in_time(lambda: training.ema.load_state_dict(state))
    own_daemon.signal(signal.SIGSTOP)
    began = time.monotonic()
    training.train(steps)
    assert time.monotonic() - began < steps * timeout / 10
    check_recovery(own_daemon, training, steps, caplog)


def change_decay(training):
    training.ema.decay = 0.5 + training.steps % 100 / 1000


def reset_count(training):
    training.ema.n_averaged.fill_(0)


def set_attributes(training):
    training.model.epoch = training.steps
    training.ema.update_attr(training.model)


def call_kept_module(training):
    training.teacher = getattr(training, "teacher", None) or training.ema.ema
    training.teacher(torch.ones(2, 3))


def write_module(training):
    training.ema.module.train()(torch.randn(2, 3))


# What trainings do at every step besides an update.
EACH_STEP = {
    "decay": ("EMAModel", change_decay),
    "n_averaged": ("AveragedModel", reset_count),
    "step": ("ModelEmaV3", lambda training: training.ema.update(training.model, step=training.steps % 2)),
    "attributes": ("ModelEMA", set_attributes),
    "score": ("ModelEMA", lambda training: training.ema.score(accuracy=training.steps)),
    "new scores": ("ModelEMA", lambda training: training.ema.new_scores()),
    "kept teacher": ("ModelEMA", call_kept_module),
    "teacher with statistics": ("AveragedModel", write_module),
    **{f"teacher of {kind}": (kind, Training.shown) for kind in KINDS},
}


@pytest.mark.long
@pytest.mark.filterwarnings("ignore::emad.EmadWarning")
def test_whatever_a_step_asks_of_a_daemon_that_hangs_costs_one_wait(own_daemon, tmp_path):
    """A wait takes a second more than the timeout. Only a busy machine needs a further attempt to stay below two."""
    timeout = 4

    def train(case, steps):
        training, began = trainings[case], time.monotonic()
        for _ in range(steps):
            training.train(1)
            EACH_STEP[case][1](training)
        return time.monotonic() - began

    slow, due = list(EACH_STEP), time.monotonic() + WAIT_SECONDS
    while slow:
        assert time.monotonic() < due, slow
        options = {"url": own_daemon.url, "timeout": timeout}
        trainings = {case: Training(EACH_STEP[case][0], **options) for case in slow}
        with ThreadPoolExecutor(len(slow)) as threads:
            list(threads.map(train, slow, [5] * len(slow)))
            own_daemon.signal(signal.SIGSTOP)
            seconds = list(threads.map(train, slow, [10] * len(slow)))
        own_daemon.signal(signal.SIGCONT)
        slow = [case for case, taken in zip(slow, seconds) if taken >= 2 * timeout]
        for case, training in trainings.items():
            training.ema.flush(WAIT_SECONDS)
            train(case, 3)
            assert training.ema.save(tmp_path / "ema.safetensors").step == training.ema._engine.updates, case
            training.ema.close()


ON_RANKS = """
import itertools, os, signal, sys, time, warnings
import emad.torch, torch, torch.distributed as dist
from torch.distributed.fsdp import fully_shard

warnings.simplefilter("ignore", emad.DaemonWarning)
dist.init_process_group("gloo")
steps, timeout = 100, 2
wrap = torch.nn.parallel.DistributedDataParallel if sys.argv[1] == "replicas" else fully_shard
torch.manual_seed(0)
model = wrap(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
ema = emad.torch.ModelEMA(model, schedule="constant:decay=0", optimizer=optimizer, name="net", timeout=timeout)
inputs = torch.ones(2, 4)
counted, numbers = emad.torch.ModelEmaV3(model, use_warmup=True, name="counted", timeout=timeout), itertools.count(1, 2)


def train(count):
    for _ in range(count):
        model(inputs).sum().backward()
        optimizer.step()
        ema.update(model)
        counted.update(model, step=next(numbers))
        with torch.no_grad():
            is_current = torch.tensor(int(torch.equal(ema.ema(inputs), model(inputs))))
    dist.all_reduce(is_current)
    return is_current == dist.get_world_size()


def send(number):
    dist.barrier()
    if dist.get_rank() == 0:
        os.kill(int(sys.argv[2]), number)
    dist.barrier()


train(5)
send(signal.SIGSTOP)
began = time.monotonic()
try:
    assert train(steps)  # The teacher is averaged in place, so it needs no daemon.
    assert time.monotonic() - began < steps * timeout / 4
finally:
    send(signal.SIGCONT)
has_caught_up = torch.tensor(0)
while has_caught_up < dist.get_world_size():
    assert train(1)
    has_caught_up.fill_(emad.Client().show("net")["step"] > 5 + steps)
    dist.all_reduce(has_caught_up)
assert train(2)
if sys.argv[1] == "replicas":
    weights = [None, None]
    dist.all_gather_object(weights, counted.module.state_dict())
    assert all(map(torch.equal, weights[0].values(), weights[1].values()))
ema.close()
"""


@pytest.mark.long
@need_gloo
@pytest.mark.parametrize("layout", ["replicas", "shards", "nodes"])
def test_a_teacher_and_a_changing_count_on_several_ranks_outlive_a_daemon_that_hangs(tmp_path, layout):
    with running_nodes(tmp_path) as nodes:
        used = nodes if layout == "nodes" else nodes[:1]
        run_ranks(None, ["-c", ON_RANKS, layout, str(nodes[0].process.pid)], nodes=used)


def test_a_training_that_skips_does_not_wait_for_a_stopped_daemon(own_daemon):
    training = Training("ModelEMA", name="net", url=own_daemon.url, timeout=4 * WAIT_SECONDS, policy="skip").train(5)
    own_daemon.signal(signal.SIGSTOP)
    training.train(50)
    own_daemon.signal(signal.SIGCONT)
    training.ema.close()
    with emad.Client(own_daemon.url) as client:
        assert client.show("net")["lost"] >= 48
