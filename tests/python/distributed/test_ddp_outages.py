"""Under DDP a replica never waits for rank 0 to do what has failed there, and agrees with it after the outage."""

import signal
import threading
from multiprocessing.connection import Listener

import pytest
from ranks import need_gloo, run_ranks

pytestmark = [pytest.mark.long, need_gloo]

JOB = """
import sys, time, warnings
from multiprocessing.connection import Client
import emad.torch, torch, torch.distributed as dist
from emad._group import copies

copies._NOTE_SECONDS_MIN = 3600  # a replica that waits in vain makes the test time out
warnings.simplefilter("ignore", emad.DaemonWarning)
address, failure, kind, event = sys.argv[1:]
dist.init_process_group("gloo")
torch.manual_seed(0)
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
options, steps = {"name": "net", "timeout": 2}, 0
if kind == "ModelEMA":
    ema = emad.torch.ModelEMA(model, schedule="constant:decay=0", **options)
    update, count, module = lambda: ema.update(model), lambda: ema.updates, lambda: ema.ema
elif kind == "EMA":
    ema = emad.torch.EMA(model, beta=0, update_after_step=0, update_every=1, **options)
    update, count, module = ema.update, lambda: int(ema.step), lambda: ema.ema_model
else:  # the first step has a decay of 0
    ema = emad.torch.ModelEmaV3(model, **options)
    update, count, module = lambda: ema.update(model, step=1), lambda: 1, lambda: ema.module


def tell_daemon(order):
    if dist.get_rank() == 0:
        time.sleep(0.5)  # the replica has found the daemon well, and waits for rank 0
        with Client(address) as test:
            test.send(order)
            test.recv()


def train(number, order=None):
    global steps
    for _ in range(number):
        model(torch.ones(2, 4)).sum().backward()
        optimizer.step()
        if order:
            tell_daemon(order)
        if event == "assign" and steps >= 5:
            ema.step.fill_(2)
        update()
        steps += 1


def is_current():
    try:
        found = all(map(torch.equal, module().parameters(), model.parameters()))
    except emad.Error:
        found = False
    told = [None, None]
    dist.all_gather_object(told, found)
    return all(told)


train(5)
state = ema.state_dict()
state = {key: value.clone() if torch.is_tensor(value) else value for key, value in state.items()}
dist.barrier()
if event == "load":
    ema.load_state_dict(state)
train(1, failure)
train(20)
train(1, "recover")
while not is_current():
    train(1)
for _ in range(5):
    train(1)
    assert is_current()
assert count() == {"load": steps, "assign": 3, "step": 1}[event], (count(), steps)
ema.load_state_dict(state)
train(1)
assert is_current()
ema.close()
"""


@pytest.mark.parametrize("failure", ["kill", "stop"])
@pytest.mark.parametrize("case", ["ModelEMA load", "EMA load", "EMA assign", "ModelEmaV3 step"])
def test_the_daemon_fails_while_a_replica_waits_for_rank_0(own_daemon, tmp_path, failure, case):
    """The replica waits in the first update after a load, and in each one for which the script sets the count back."""
    orders = {
        "kill": own_daemon.kill,
        "stop": lambda: own_daemon.signal(signal.SIGSTOP),
        "recover": own_daemon.start if failure == "kill" else lambda: own_daemon.signal(signal.SIGCONT),
    }

    def obey():
        for _ in range(2):
            with listener.accept() as job:
                orders[job.recv()]()
                job.send(None)

    with Listener(str(tmp_path / "orders")) as listener:
        threading.Thread(target=obey, daemon=True).start()
        run_ranks(own_daemon, ["-c", JOB, listener.address, failure, *case.split()])
