# ruff: noqa: F811
"""No call of a job fails or hangs because the daemon restarts, however long it writes a neighbour's last checkpoint."""

import contextlib
import os
import signal
import subprocess
import tempfile
import types
from concurrent import futures

import emad
import numpy as np
import pytest
from c_ranks import Job, host  # noqa: F401
from conftest import SUPPORT, WAIT_SECONDS, sampled
from emad._base import on_disk
from life_cycle_checks import wait_until
from warm_python import warm_python

pytest.importorskip("torch")

PATIENCE_SECONDS = 10  # of a client without a timeout of its own

SCRIPT = """
import sys, torch, emad.torch

model = torch.nn.Linear(1, 1, bias=False)
torch.nn.init.zeros_(model.weight)
saved = {"ema": {"weight": torch.full((1, 1), 7.0)}, "updates": 1}

def start(**options):
    global ema
    ema = emad.torch.ModelEMA(model, schedule="constant:decay=0", name="net", url=sys.argv[1], **options)

def update(value):
    torch.nn.init.constant_(model.weight, value)
    ema.update(model)

def swapped():
    with ema.average_parameters(model):
        return model.weight.item()

for line in sys.stdin:
    exec(line)
    print(flush=True)
"""
STARTED = "start(); update(1); update(2); ema.flush()"
STORED = f"{STARTED}; saved = ema.state_dict(); ema.close()"
# What precedes a call, and the call.
PYTHON_CALLS = {
    "start": ("", "start()"),
    "start of a rerun": (STORED, "start(resume='never')"),
    "start of a resume": (STORED, "start(resume='must'); assert ema.updates == 2"),
    "first update": ("start()", "update(3)"),
    "first update of a rerun": (f"{STORED}; torch.nn.init.zeros_(model.weight); start()", "update(3)"),
    "first update of a resume": (f"{STORED}; start(); ema.load_state_dict(saved)", "update(3)"),
    "load": ("start()", "ema.load_state_dict(saved); assert swapped() == 7"),
    "load over a run": (f"{STORED}; start(); update(3)", "ema.load_state_dict(saved); ema.flush()"),
    "update": (STARTED, "update(3)"),
    "flush": (STARTED, "update(2); ema.flush()"),
    "state": (STARTED, "update(2); assert ema.state_dict()['ema']['weight'] == 2"),
    "swap": (STARTED, "assert swapped() == 2"),
    "module": (STARTED, "assert ema.ema.weight == 2"),
    "edit": (STARTED, "ema.ema.weight.data.fill_(5); ema.flush()"),
    "save": (STARTED, "ema.save(sys.argv[2])"),
    "score": (STARTED, "ema.score(loss=1)"),
    "close": (STARTED, "ema.close()"),
}
C_CALLS = ("open", "resume", "update", "read", "save", "score", "close")
MOMENTS = ("before", "into", "after")
# A new client waits only for its timeout for a daemon to connect to.
STARTS_AND_LOADS = ("start", "load", "open", "resume")


class Service:
    """The daemon of a host, whose shutdown lasts until the test lets it end."""

    def __init__(self, host, library, segments):
        self.daemon, self.gate = host.daemon, host.daemon.directory / "gate"
        self.under = ["env", f"LD_PRELOAD={library}", f"TRICKLE_WHILE={self.gate}"]
        self.daemon.stop()
        if segments:
            with self.daemon.configuration.open("a") as file:
                file.write(f"[daemon]\nsegments-dir={segments}\n")
        self.daemon.start(under=self.under)

    def begin_shutdown(self):
        self.gate.touch()
        weights = {"w": np.ones(1 << 18, np.float32)}
        self.client = emad.Client(self.daemon.url)
        self.neighbour = self.client.trainer("neighbour", weights)
        self.neighbour.push(1, weights, wait=True)
        self.daemon.signal(signal.SIGTERM)
        self.daemon.said("stopping")

    def end_restart(self):
        self.gate.unlink()
        assert self.daemon.process.wait(WAIT_SECONDS) == 0
        self.daemon.start(under=self.under)
        self.client.close()

    def refusals(self):
        return self.client.status()["counters"]["requests_failed"]

    def restart_around(self, call, moment, seconds=0.3, name=""):
        """The restart goes on after `seconds`, whether the call waits for it, has ended, or has not got that far.

        For a start or a load, the seconds count from when it has reached the old daemon.
        """
        if moment == "before":
            call()
        self.begin_shutdown()
        refusals = self.refusals()
        with futures.ThreadPoolExecutor(1) as pool:
            during = pool.submit(call if moment == "into" else list)
            if name.startswith(STARTS_AND_LOADS):
                wait_until(lambda: during.done() or self.refusals() > refusals, "an answer or a refusal")
            futures.wait([during], seconds)
            self.end_restart()
            during.result(WAIT_SECONDS)
        if moment == "after":
            call()


@pytest.fixture(scope="module")
def library(tmp_path_factory):
    path = tmp_path_factory.mktemp("trickle") / "trickle.so"
    subprocess.run([os.environ.get("CC", "cc"), "-shared", "-fPIC", SUPPORT / "trickle.c", "-o", path], check=True)
    return path


@pytest.fixture
def service(request, host, library, monkeypatch):
    monkeypatch.delenv("EMAD_TEST_ABSENT_MS")
    with tempfile.TemporaryDirectory(dir="/dev/shm") as segments:
        yield Service(host, library, segments if getattr(request, "param", "kept") == "kept" else None)


@contextlib.contextmanager
def python_job(service):
    def do(line):
        print(line, file=job.stdin, flush=True)
        assert job.stdout.readline(), f"the job has died of {line}"

    command = [warm_python(), "-c", SCRIPT, service.daemon.url, service.daemon.directory / "ema.safetensors"]
    with subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True) as job:
        try:
            yield do
            job.communicate(timeout=WAIT_SECONDS)
            assert job.returncode == 0
        finally:
            job.kill()


def play_python(service, host, call, moment, is_last, **options):
    before, line = PYTHON_CALLS[call]
    with python_job(service) as do:
        do(before)
        service.restart_around(lambda: do(line), moment, name=call, **options)
        if call != "close" and not is_last:
            do("update(8); update(9); assert swapped() == 9")
        do("ema.close()")


def play_c(service, host, call, moment, is_last, **options):
    job = Job(host)
    if call != "open":
        job.open(timeout_ms=0).train(2).validate()
    if call == "resume":
        checkpoint = job.save()
        job.close()
        job = Job(host, start=checkpoint)

    (rank,) = job.ranks
    calls = {
        "open": lambda: job.open(timeout_ms=0),
        "resume": lambda: job.open(timeout_ms=0),
        "update": job.train,
        "read": job.validate,
        "save": job.save,
        "score": lambda: rank.call("score", 1),
        "close": job.close,
    }
    service.restart_around(calls[call], moment, name=call, **options)
    if call != "close":
        if not is_last:
            job.train(2).validate()
        job.close()


CALLS = [*((play_python, call) for call in PYTHON_CALLS), *((play_c, call) for call in C_CALLS)]
CASES = [
    (*call, *when, is_last)
    for call in CALLS
    for when in (*((moment, "kept") for moment in MOMENTS), ("into", "lost"))
    for is_last in (False, True)
]


@pytest.mark.long
@pytest.mark.sweep
@pytest.mark.parametrize(("play", "call", "moment", "service", "is_last"), sampled(CASES, 24), indirect=["service"])
def test_a_job_outlasts_a_slow_shutdown(service, host, play, call, moment, is_last):
    play(service, host, call, moment, is_last)
    if moment == "after" or call != "close":
        assert not host.show().get("ranks_attached")


@pytest.mark.long
@pytest.mark.parametrize(("play", "call"), [(play_python, "start of a resume"), (play_c, "open")])
def test_a_start_waits_beyond_its_timeout_while_the_writes_advance(service, host, play, call):
    play(service, host, call, "into", is_last=False, seconds=PATIENCE_SECONDS + 3)


@pytest.mark.long
def test_a_read_of_a_stored_run_waits_as_long(service):
    with emad.Client(service.daemon.url, None) as client:
        client.trainer("net", {"w": np.ones(1, np.float32)}).close()
        service.daemon.stop()
        service.daemon.start(under=service.under)
        service.restart_around(lambda: client.view("net").close(), "into", PATIENCE_SECONDS + 3)


@pytest.mark.long
def test_a_start_gives_up_if_the_writes_stand_still(service, monkeypatch):
    monkeypatch.setenv("EMAD_TEST_ABSENT_MS", "100")
    service.begin_shutdown()
    service.gate.write_text("closed")
    with emad.Client(service.daemon.url, None) as client, pytest.raises(emad.ShutdownError):
        client.trainer("net", {"w": np.ones(1, np.float32)})
    service.end_restart()


def test_closing_a_trainer_of_the_last_daemon_leaves_its_successor_alone(own_daemon):
    """Both have the same client and epoch."""
    weights = {"w": np.ones(1, np.float32)}
    with emad.Client(own_daemon.url) as client:
        first = client.trainer("net", weights)
        own_daemon.kill()
        own_daemon.start()
        with client.trainer("net", weights) as second:
            first.close()
            assert client.show("net")["ranks_attached"] == 1
            assert second.push(1, weights, wait=True).outcome == "applied" and not second.info().restart_count


def test_the_last_wait_ends_if_the_rank_stays_attached(monkeypatch):
    shown = {"checkpoint": {"step": 1}, "ranks": [{"rank": 0, "epoch": 0, "attached": True}], "lag": 0}

    class Link:
        checkpoint = staticmethod(lambda _: None)
        show_while_closing = staticmethod(lambda *_: shown)

    clock = types.SimpleNamespace(monotonic=iter(range(100)).__next__, sleep=lambda _: None)
    monkeypatch.setattr(on_disk, "time", clock)
    on_disk.DiskCheck(Link(), "net", 0)._await()
