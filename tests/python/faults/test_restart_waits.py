"""With a timeout, a read that falls into a restart waits for the daemon. An update does not."""

import contextlib
import tempfile
import threading
import time
import types
import warnings
from concurrent import futures
from multiprocessing.connection import Listener

import emad
import emad.torch
import pytest
import torch
from conftest import WAIT_SECONDS, DaemonProcess
from emad._base.abi import CWork
from emad._connection import link_of
from life_cycle_checks import wait_until
from ranks import need_gloo, run_ranks


@pytest.fixture(params=["memory is kept", "memory is lost"])
def service(request, tmp_path, monkeypatch):
    monkeypatch.delenv("EMAD_TEST_ABSENT_MS")
    with contextlib.ExitStack() as stack:
        segments = stack.enter_context(tempfile.TemporaryDirectory(dir="/dev/shm"))
        daemon = DaemonProcess(tmp_path, f"[daemon]\nsegments-dir={segments}\n" if "kept" in request.param else "")
        stack.callback(daemon.kill)
        daemon.start()
        yield daemon


@contextlib.contextmanager
def restarted_on_wait(service, client):
    """Starts the daemon once a call of the client waits for it, which libemad reports as work."""

    def reported_us():
        work = CWork()
        emad._library.load().emad_client_work(link_of(client).pointer(), work)
        return work.reported_us

    before = reported_us()
    with futures.ThreadPoolExecutor(1) as pool:
        started = pool.submit(lambda: (wait_until(lambda: reported_us() > before, "the wait"), service.start()))
        yield
        started.result()


@pytest.fixture
def job(service, tmp_path):
    def update(value):
        torch.nn.init.constant_(model.weight, value)
        ema.update(model)

    model, options = torch.nn.Linear(1, 1), {"schedule": "constant:decay=0", "name": "net"}
    with warnings.catch_warnings(), emad.Client(service.url) as client:
        warnings.simplefilter("ignore", emad.DaemonWarning)
        with emad.torch.ModelEMA(model, client=client, **options) as ema:
            ema.ema.eval()
            for value in (1, 2, 3):
                update(value)
            ema.flush()
            yield types.SimpleNamespace(model=model, ema=ema, client=client, update=update, path=tmp_path)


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
    "save": lambda job: job.ema.save(job.path / "ema.safetensors").step,
    "score": scored,
    "view": lambda job: job.client.view("net").step,
    "export": lambda job: job.client.export("net", None, job.path / "ema.safetensors").step,
}


@pytest.mark.parametrize("loses_update", [False, True])
@pytest.mark.parametrize("read", READS)
def test_a_read_waits_for_the_next_daemon(service, job, read, loses_update):
    service.stop()
    if loses_update:
        job.update(4)
    with restarted_on_wait(service, job.client):
        assert READS[read](job) == 3
    job.update(5)
    assert swapped(job) == 5


@pytest.mark.filterwarnings("ignore::emad.DaemonWarning")
@pytest.mark.parametrize("options", [{"timeout": WAIT_SECONDS}, {"timeout": None}])
def test_each_outage_costs_one_wait(own_daemon, monkeypatch, options):
    monkeypatch.setenv("EMAD_TEST_ABSENT_MS", "500")
    model = torch.nn.Linear(1, 1)
    with emad.Client(own_daemon.url, **options) as client, emad.torch.ModelEMA(model, client=client) as ema:
        for _ in range(2):
            ema.update(model)
            ema.flush()
            own_daemon.stop()
            began = time.monotonic()
            for _ in range(2 * WAIT_SECONDS):
                ema.update(model)
                with pytest.raises(emad.AwayError):
                    ema.flush()
                ema.state_dict()
            assert 0.5 <= time.monotonic() - began < WAIT_SECONDS
            own_daemon.start()
            ema.update(model)


def test_a_mistyped_address_is_not_taken_for_a_restart(tmp_path, monkeypatch):
    monkeypatch.setenv("EMAD_TEST_ABSENT_MS", str(10**7))
    with pytest.raises(emad.AwayError):
        emad.torch.ModelEMA(torch.nn.Linear(1, 1), url=f"{tmp_path}/emad.sock", timeout=0)


def test_a_client_that_starts_before_its_daemon_waits_for_it(service):
    service.stop()
    start = threading.Timer(0.2, service.start)
    start.start()
    with emad.Client(service.url) as client:
        start.join()
        assert client.status()["pid"] == service.process.pid


RANKS = """
import sys, threading, time
from multiprocessing.connection import Client
import emad.torch, torch, torch.distributed as dist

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
dist.barrier()
if rank != int(early_rank):
    update(2)
dist.barrier()
if rank == 0:
    threading.Timer(0.5, order, ["start"]).start()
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
