"""A read that falls into a restart waits for the daemon. An update does not, and an outage costs one wait."""

import contextlib
import tempfile
import threading
import types
import warnings
from multiprocessing.connection import Listener

import emad
import emad.torch
import pytest
import torch
from conftest import WAIT_SECONDS, DaemonProcess
from emad._base import restarts
from ranks import need_gloo, run_ranks


@pytest.fixture(params=["memory is kept", "memory is lost"])
def service(request, tmp_path):
    with contextlib.ExitStack() as stack:
        segments = stack.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm"))
        daemon = DaemonProcess(tmp_path, f"[daemon]\nsegments-dir={segments}\n" if "kept" in request.param else "")
        stack.callback(daemon.kill)
        daemon.start()
        yield daemon


@pytest.fixture
def clock(monkeypatch):
    """Replaces the time of the wait, so that each pause takes a tenth of the timeout, and calls `on_pause`."""

    def sleep(_):
        clock.now += WAIT_SECONDS / 10
        clock.on_pause()

    clock = types.SimpleNamespace(now=0, monotonic=lambda: clock.now, sleep=sleep, on_pause=lambda: None)
    monkeypatch.setattr(restarts, "time", clock)
    return clock


@pytest.fixture
def job(service, tmp_path):
    def update(value):
        torch.nn.init.constant_(model.weight, value)
        ema.update(model)

    model, options = torch.nn.Linear(1, 1), {"schedule": "constant:decay=0", "name": "net"}
    with warnings.catch_warnings(), emad.Client(service.url) as client:
        warnings.simplefilter("ignore", emad.DaemonWarning)
        with emad.torch.ModelEMA(model, client=client, **options) as ema:
            kept = ema.ema
            for value in (1, 2, 3):
                update(value)
            ema.flush()
            yield types.SimpleNamespace(model=model, ema=ema, kept=kept, client=client, update=update, path=tmp_path)


def swapped(job):
    with job.ema.average_parameters(job.model):
        return job.model.weight.item()


def scored(job):
    job.ema.score(loss=1)
    with job.client.view("net", best="loss") as view:
        return view.step


READS = {
    "state": lambda job: job.ema.state_dict()["ema"]["weight"].item(),
    "swap": swapped,
    "module": lambda job: job.ema.ema.weight.item(),
    "kept module": lambda job: job.kept.weight.item(),
    "save": lambda job: job.ema.save(job.path / "ema.safetensors").step,
    "score": scored,
    "view": lambda job: job.client.view("net").step,
    "export": lambda job: job.client.export("net", None, job.path / "ema.safetensors").step,
}


@pytest.mark.parametrize("loses_update", [False, True])
@pytest.mark.parametrize("read", READS)
def test_a_read_waits_for_the_next_daemon(service, job, clock, read, loses_update):
    service.stop()
    if loses_update:
        job.update(4)
    assert clock.now == 0
    clock.on_pause = service.start
    assert READS[read](job) == 3 and clock.now > 0
    job.update(5)
    assert swapped(job) == 5


def test_each_outage_costs_one_wait(service, job, clock):
    for outage in (1, 2):
        service.stop()
        for read in ("state", "swap", "save", "view", "state"):
            job.update(4)
            with pytest.raises(emad.AwayError):
                READS[read](job)
            assert clock.now == outage * WAIT_SECONDS
        service.start()
        job.update(5)
        job.update(6)


def test_the_wait_begins_anew_while_the_daemon_writes_its_last_checkpoints(service, job, clock):
    wait = restarts.RestartWait(WAIT_SECONDS, lambda: min(clock.now, 2 * WAIT_SECONDS))
    service.stop()
    with pytest.raises(emad.AwayError):
        wait.call(lambda: READS["view"](job), None)
    assert clock.now == 3 * WAIT_SECONDS


def test_a_mistyped_address_is_not_taken_for_a_restart(tmp_path, clock):
    with pytest.raises(emad.AwayError):
        emad.torch.ModelEMA(torch.nn.Linear(1, 1), url=f"{tmp_path}/emad.sock", timeout=0)
    assert clock.now == 0


def test_a_client_that_starts_before_its_daemon_waits_for_it(service):
    service.stop()
    start = threading.Timer(0.2, service.start)
    start.start()
    with emad.Client(service.url) as client:
        start.join()
        assert client.status()["pid"] == service.process.pid


RANKS = """
import sys, time, types
from multiprocessing.connection import Client
import emad.torch, torch, torch.distributed as dist
from emad._base import restarts

def order(word):
    with Client(address) as test:
        test.send(word)
        test.recv()

def update(value):
    with torch.no_grad():
        layer.weight.fill_(value)
    ema.update(model)
    ema.fence()

def read():
    ema.state_dict()
    with ema.average_parameters(model):
        return getattr(layer.weight, "to_local", layer.weight.detach)().mean().item()

address, layout, early_rank = sys.argv[1:]
dist.init_process_group("gloo")
layer, rank = torch.nn.Linear(4, 4), dist.get_rank()
if layout == "replicas":
    model = torch.nn.parallel.DistributedDataParallel(layer)
else:
    from torch.distributed.fsdp import fully_shard

    model = fully_shard(layer)
ema = emad.torch.ModelEMA(model, schedule="constant:decay=0", name="net", timeout=240)
update(1)
assert read() == 1
dist.barrier()
if rank == int(early_rank):
    update(2)
    while emad.Client().show("net")["ranks"][rank]["step"] != 2:
        time.sleep(0.01)
dist.barrier()
if rank == 0:
    order("stop")
    restarts.time = types.SimpleNamespace(monotonic=time.monotonic, sleep=lambda _: order("start"))
dist.barrier()
if rank != int(early_rank):
    update(2)
dist.barrier()
assert read() == 1
dist.barrier()
update(3)
assert read() == 3
dist.barrier()
ema.close()
"""


@need_gloo
@pytest.mark.long
@pytest.mark.parametrize(("layout", "early_rank"), [("replicas", -1), ("shards", -1), ("shards", 1)])
def test_no_rank_waits_for_an_update_that_the_restart_has_cost(service, tmp_path, layout, early_rank):
    """The early rank pushes just before the daemon stops."""
    if layout == "shards" and torch.__version__ < (2, 8):
        pytest.skip("this PyTorch has no FSDP2 on a CPU")

    def obey():
        for _ in range(2):
            with listener.accept() as rank:
                getattr(service, rank.recv())()
                rank.send(None)

    with Listener(str(tmp_path / "orders")) as listener:
        threading.Thread(target=obey, daemon=True).start()
        run_ranks(service, ["-c", RANKS, listener.address, layout, str(early_rank)])
