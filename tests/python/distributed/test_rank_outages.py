"""No rank waits for another one to do what has failed there, and all agree after the outage."""

import signal
import threading
from multiprocessing.connection import Listener

import pytest
import torch
from nodes import HERE, running_nodes
from ranks import need_gloo, run_ranks

pytestmark = [pytest.mark.long, need_gloo]

JOB = """
import sys, time, warnings
from multiprocessing.connection import Client
import emad.torch, torch, torch.distributed as dist
from emad._ema import replica_weights
from emad._group import copies

replica_weights._FIRST_SECONDS = replica_weights._LATER_SECONDS = 3600
copies._NOTE_SECONDS_MIN = 3600  # a replica that waits in vain makes the test time out
warnings.simplefilter("ignore", emad.DaemonWarning)
address, failure, layout, kind, event = sys.argv[1:]
dist.init_process_group("gloo")
torch.manual_seed(0)
if layout == "replicas":
    model = torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(4, 4))
else:
    from torch.distributed.fsdp import fully_shard

    model = fully_shard(torch.nn.Linear(4, 4))
optimizer = torch.optim.SGD(model.parameters(), 0.01)
options, steps = {"name": "net", "timeout": 2}, 0
if kind == "ModelEMA":
    make = lambda: emad.torch.ModelEMA(model, schedule="constant:decay=0", optimizer=optimizer, **options)
    ema = make()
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


def tensors_of(module):
    return [getattr(one, "to_local", one.detach)() for one in module.state_dict().values()]


def is_current():
    try:
        found = all(map(torch.equal, tensors_of(module()), tensors_of(model)))
        # A replica that has not recovered yet gets the newest EMA within reach, but has another count.
        found = found and (event != "assign" or count() == 3)
    except emad.Error:
        found = False
    told = [None, None]
    dist.all_gather_object(told, found)
    return all(told)


train(5)
state = ema.state_dict()
state = {key: value.clone() if torch.is_tensor(value) else value for key, value in state.items()}
dist.barrier()
if event in ("restart", "weights"):
    ema.close()
    dist.barrier()
    options["resume"] = "auto" if event == "weights" else None
    ema = make()
if event in ("load", "restart"):
    ema.load_state_dict(state)
train(1, failure)
train(20)
train(1, "recover")
while not is_current():
    train(1)
train(1)  # a replica does not wait for rank 0 in the update after a failure
for _ in range(5):
    train(1)
    assert is_current()
assert count() == {"assign": 3, "step": 1}.get(event, steps), (count(), steps)
ema.load_state_dict(state)
train(1)
assert is_current()
ema.close()
"""


CASES = [
    *(f"replicas {case}" for case in ("EMA load", "EMA assign", "ModelEmaV3 step")),
    *(f"{layout} ModelEMA {event}" for layout in ("replicas", "shards") for event in ("load", "restart", "weights")),
    "shards ModelEmaV3 step",
]


@pytest.mark.quick("replicas EMA assign-kill-1")
@pytest.mark.parametrize(("failure", "node_count"), [("kill", 1), ("stop", 1), ("kill", 2)])
@pytest.mark.parametrize("case", CASES)
def test_the_daemon_fails_while_a_rank_waits_for_rank_0(tmp_path, failure, node_count, case):
    """It waits in the first update after a resume, and in each one for which the script sets the count back."""
    if "shards" in case and torch.__version__ < (2, 8):
        pytest.skip("this PyTorch has no FSDP2 on a CPU")

    def obey(daemon):
        orders = {
            "kill": daemon.kill,
            "stop": lambda: daemon.signal(signal.SIGSTOP),
            "recover": daemon.start if failure == "kill" else lambda: daemon.signal(signal.SIGCONT),
        }
        for _ in range(2):
            with listener.accept() as job:
                orders[job.recv()]()
                job.send(None)

    with running_nodes(tmp_path, (HERE,) * node_count) as nodes, Listener(str(tmp_path / "orders")) as listener:
        threading.Thread(target=obey, args=nodes[:1], daemon=True).start()
        run_ranks(None, ["-c", JOB, listener.address, failure, *case.split()], nodes=nodes)
