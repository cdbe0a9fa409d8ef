# ruff: noqa: F811
"""A job loses no update when its daemon is killed, stalls or restarts, and never waits for it without an end."""

import contextlib
import json
import os
import resource
import select
import signal
import subprocess
import sys
import time
from pathlib import Path

import emad
import pytest
from c_ranks import Job, host  # noqa: F401
from conftest import BUILD, SUPPORT, WAIT_SECONDS, chance, sampled, stand_still, wait_gone
from life_cycle_checks import wait_until
from outage_job import READ_EVERY, STEPS, Disturber
from pages import upgrade_step
from ports import free_port
from ranks import all_said, need_gloo
from test_host_faults import grouped  # noqa: F401
from test_own_daemon import STATE, home, pytestmark  # noqa: F401
from warm_python import warm_python

LONG_PAUSE = 12  # longer than the timeout of a request
LONG = pytest.mark.long


@pytest.fixture
def user(home):
    """The environment of a user for whom the waits have their real length."""
    return {name: value for name, value in home.items() if name != "EMAD_TEST_ABSENT_MS"}


def play(user, loop, seed=0, count=0, pause=0):
    """Returns the digests of what each rank has read."""
    world = 2 if loop in ("replicas", "shards") else 1
    group = {"MASTER_ADDR": "127.0.0.1", "MASTER_PORT": str(free_port()), "GLOO_SOCKET_IFNAME": "lo"}
    command = [warm_python(), SUPPORT / "outage_job.py", loop, *map(str, (seed, count, pause))]
    # Each job has its own state directory, so that none finds the run of another.
    user = {**user, "EMAD_STATE_DIR": f"{user['HOME']}/other"}
    ranks = [{**group, "WORLD_SIZE": "2", "RANK": rank, "LOCAL_RANK": rank} for rank in "01"] if world > 1 else [{}]
    pipes = {"stdout": subprocess.PIPE, "stderr": subprocess.STDOUT, "text": True}
    said = all_said([subprocess.Popen(command, env={**user, **rank}, **pipes) for rank in ranks])
    subprocess.run([Path(os.environ["EMAD_LIBRARY"]).with_name("emactl"), "--quiet", "stop"], env=user, check=True)
    subprocess.run(["rm", "-r", user["EMAD_STATE_DIR"]], check=True)
    for text in said:
        assert not [word for word in ("lost", "not be averaged", "not averaged") if word in text], text
    return [[line for line in text.splitlines() if line.startswith("ema ")] for text in said]


def check_rounds(user, loop, pause):
    undisturbed = play(user, loop)
    assert all(undisturbed)
    for _ in sampled(range(10), 1):
        assert play(user, loop, chance().getrandbits(32), 4, pause) == undisturbed


@pytest.mark.kill
@pytest.mark.parametrize(
    ("loop", "pause"),
    [
        ("arrays", 0.1),
        ("plain", 0.1),
        pytest.param("arrays", LONG_PAUSE, marks=LONG),
        pytest.param("plain", LONG_PAUSE, marks=LONG),
        pytest.param("replicas", LONG_PAUSE, marks=[LONG, need_gloo]),
        pytest.param("shards", LONG_PAUSE, marks=[LONG, need_gloo]),
    ],
)
def test_a_disturbed_job_has_the_ema_of_an_undisturbed_one(user, loop, pause):
    check_rounds(user, loop, pause)


@pytest.mark.kill
@pytest.mark.parametrize(("world", "pause"), [(1, 0.1), *(pytest.param(n, LONG_PAUSE, marks=LONG) for n in (1, 2))])
def test_a_disturbed_c_job_has_the_ema_of_the_formula(user, host, monkeypatch, world, pause):
    monkeypatch.delenv("EMAD_TEST_ABSENT_MS")
    monkeypatch.delenv("EMAD_TOKEN_FILE")
    monkeypatch.setenv("HOME", user["HOME"])
    job, disturber = Job(host, world), Disturber(chance().getrandbits(32), 4, pause, user)
    job.url = "node://0"
    job.open(timeout_ms=0)
    for step in range(1, STEPS + 1):
        disturber.on_step(step)
        job.train()
        if step % READ_EVERY == 0:
            job.validate()
    disturber.join()
    job.close()
    assert all(text.startswith("waiting for") for rank in job.ranks for text in rank.warnings), job.ranks[0].warnings


# ---- how long a job waits

SCRIPT = """
import signal, sys, time, numpy as np, emad

flags = []
for number in signal.SIGINT, signal.SIGTERM:
    signal.signal(number, lambda number, _: flags.append(number))
weights = {"w": np.ones(4, "f4")}

def start(timeout=None, **options):
    global client, trainer
    client = emad.Client(timeout=timeout)
    trainer = client.trainer("net", weights, **options)

def push(step, **options):
    return trainer.push(step, weights, wait=True, **options).outcome

for line in sys.stdin:
    try:
        print(eval(line), flush=True)
    except emad.Error as error:
        print(type(error).__name__, flush=True)
"""


class Script:
    """A process that evaluates lines. Its handlers of SIGINT and SIGTERM only set a flag."""

    def __init__(self, environment, log):
        self.log = log
        with log.open("w") as errors:
            pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "stderr": errors, "text": True}
            self.process = subprocess.Popen([sys.executable, "-c", SCRIPT], env=environment, **pipes)

    def send(self, line):
        print(line, file=self.process.stdin, flush=True)

    def answer(self):
        assert select.select([self.process.stdout], [], [], WAIT_SECONDS)[0], "the job still waits"
        return self.process.stdout.readline().strip()

    def __call__(self, line):
        self.send(line)
        return self.answer()

    def notices(self):
        return self.log.read_text().count("waiting for the daemon")


@pytest.fixture
def script(user, tmp_path):
    """Starts scripts. Unless they are told otherwise, they would wait for an absent daemon longer than any test."""
    with contextlib.ExitStack() as stack:

        def start(line="start()", absent_ms=10**7, **variables):
            made = Script({**user, "EMAD_TEST_ABSENT_MS": str(absent_ms), **variables}, tmp_path / "errors")
            stack.enter_context(made.process)
            stack.callback(made.process.kill)
            assert (made(line), made("push(1)")) == ("None", "applied")
            return made

        yield start


@pytest.mark.parametrize(
    ("start", "call"),
    [("start(policy='skip')", "push(2)"), ("start(timeout=240)", "push(2)"), ("start()", "push(2, timeout=240)")],
)
def test_a_timeout_and_skipping_do_not_wait(script, own_daemon, start, call):
    job = script(start, EMAD_SOCKET=own_daemon.url)
    own_daemon.stop()
    assert job(call) == "AwayError"


def test_a_daemon_that_is_gone_costs_one_wait_and_a_later_outage_another(script, own_daemon):
    job = script(absent_ms=1000, EMAD_SOCKET=own_daemon.url)
    for first in (2, 200):
        own_daemon.kill()
        began = time.monotonic()
        assert job(f"push({first})") == "AwayError" and time.monotonic() - began >= 1
        for _ in range(WAIT_SECONDS):
            for call in (f"push({first + 1})", "trainer.flush()", "client.view('net')", "client.show('net')"):
                assert job(call) == "AwayError"
        assert time.monotonic() - began < WAIT_SECONDS
        own_daemon.start()
        assert job(f"push({first + 2})") in ("applied", "started")


@LONG
@pytest.mark.parametrize("call", ["push(2)", "trainer.flush().step", "client.view('net').step"])
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
@pytest.mark.parametrize("outage", ["gone", "stalled"])
@pytest.mark.quick("gone-15-push(2)")
def test_a_signal_ends_the_wait_although_its_handler_only_sets_a_flag(script, own_daemon, outage, number, call):
    job = script(EMAD_SOCKET=own_daemon.url)
    own_daemon.kill() if outage == "gone" else own_daemon.signal(signal.SIGSTOP)
    job.send(call)
    wait_until(job.notices, "the notice")
    job.process.send_signal(number)
    assert job.answer() == ("AwayError" if outage == "gone" else "TimeoutError")
    assert (job("flags"), job.notices()) == (f"[{int(number)}]", 1)


@LONG
def test_a_signal_counts_before_the_first_request_has_timed_out(script, host):
    for url in (host.daemon.url, host.tcp):
        job = script("start(resume='never')", EMAD_SOCKET=url, EMAD_TOKEN_FILE=os.environ["EMAD_TOKEN_FILE"])
        host.daemon.signal(signal.SIGSTOP)
        job.send("push(2)")
        while not select.select([job.process.stdout], [], [], 1)[0]:
            assert not job.notices()
            job.process.terminate()
        assert job.answer() == "TimeoutError"
        host.daemon.signal(signal.SIGCONT)


@LONG
def test_a_daemon_that_does_not_listen_yet_is_not_taken_for_absent(script, own_daemon):
    job = script(absent_ms=500, EMAD_SOCKET=own_daemon.url)
    own_daemon.stop()
    own_daemon.start()
    own_daemon.signal(signal.SIGSTOP)
    listening = own_daemon.directory / "emad.sock"
    hidden = listening.rename(listening.with_name("hidden"))
    began = time.monotonic()
    assert job("push(2)") == "AwayError" and time.monotonic() - began >= 5
    hidden.rename(listening)


# ---- the keeper


def parent_of(pid):
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])


def test_the_keeper_outlasts_spoiled_settings_and_ends_with_the_job(script, user, emactl):
    job = script()
    first = int(job("client.ping().pid"))
    keeper = parent_of(first)
    doctor = subprocess.run([emactl, "doctor"], env=user, capture_output=True, text=True, check=False)
    assert "ema-keeper" in doctor.stdout
    assert Path(f"/proc/{first}/oom_score_adj").read_text() == Path("/proc/self/oom_score_adj").read_text()
    settings = Path(user["HOME"], ".config/emad/emad.conf")
    settings.parent.mkdir(parents=True)
    settings.write_text("this is no setting\n")
    os.kill(first, signal.SIGKILL)
    assert job("push(2)") == "applied" and job("trainer.info().restart_count") == "0"
    second = int(job("client.ping().pid"))
    assert second != first and parent_of(second) == keeper
    job.process.kill()
    wait_gone(keeper)
    assert not Path(f"/proc/{second}").exists()
    settings.unlink()
    shown = subprocess.run([emactl, "--json", "show", "net"], env=user, capture_output=True, check=True)
    assert json.loads(shown.stdout)["step"] == 2


GROWING = """
import mmap, numpy as np, emad

weights = {"w": np.zeros(6 << 20, "f4")}
trainer, taken = emad.Client().trainer("net", weights, profiles={"ema": "constant:decay=0"}), []
for step in range(1, 100):
    weights["w"][:] = step
    trainer.push(step, weights, wait=True)
    print(step, flush=True)
    taken.append(mmap.mmap(-1, 16 << 20, mmap.MAP_PRIVATE | mmap.MAP_POPULATE))
"""


@LONG
def test_a_job_that_outgrows_its_memory_is_killed_and_its_ema_is_on_disk(user, emactl, grouped):
    assert not upgrade_step("offers itself to the OOM killer")
    group = grouped(256 << 20)
    command = [*group.under, sys.executable, "-c", GROWING]
    job = subprocess.run(command, env=user, capture_output=True, text=True, timeout=WAIT_SECONDS, check=False)
    assert job.returncode == -signal.SIGKILL and "lost" not in job.stderr, job.stderr
    wait_until(lambda: not (group.folder / "cgroup.procs").read_text(), "the end of the daemon and its keeper")
    with emad.Client(f"dir://{user['HOME']}{STATE}") as stored, stored.view("net") as view:
        assert view.step >= int(job.stdout.split()[-1]) and (view["w"] == view.step).all()


def test_a_daemon_outlives_its_keeper(script):
    job = script()
    os.kill(keeper := parent_of(int(job("client.ping().pid"))), signal.SIGKILL)
    wait_gone(keeper)
    assert (job("client.trainer('other', weights).close()"), job("push(2)")) == ("None", "applied")


def started(user, emactl):
    """Returns the processes of a daemon that stays, and of its keeper."""
    pid = json.loads(subprocess.run([emactl, "--json", "start"], env=user, capture_output=True, check=True).stdout)[
        "pid"
    ]
    return pid, parent_of(pid)


def test_stop_finds_the_daemon_that_the_keeper_is_about_to_start(user, emactl):
    pid, keeper = started(user, emactl)
    stand_still(keeper)
    os.kill(pid, signal.SIGKILL)
    wait_gone(pid)
    with subprocess.Popen([emactl, "--json", "stop"], env=user, stdout=subprocess.PIPE) as stopping:
        with contextlib.suppress(subprocess.TimeoutExpired):
            stopping.wait(0.3)
        os.kill(keeper, signal.SIGCONT)
        assert json.loads(stopping.communicate(timeout=WAIT_SECONDS)[0])["pid"] not in (None, pid)
    wait_gone(keeper)


def test_the_keeper_passes_sigterm_on(user, emactl):
    pid, keeper = started(user, emactl)
    os.kill(keeper, signal.SIGTERM)
    wait_gone(pid)
    wait_gone(keeper)


@LONG
@pytest.mark.parametrize(("number", "count"), [(signal.SIGKILL, 12), (signal.SIGSEGV, 9)], ids=["kills", "crashes"])
def test_the_keeper_drops_no_ema_while_the_job_makes_no_update(script, user, number, count):
    """After the crashes it gives up, but writes the EMA to disk first. The first daemon has averaged an update."""
    job = script()
    assert job("push(2)") == "applied"
    keeper = parent_of(int(job("client.ping().pid")))
    for _ in range(count):
        pid = int(job("client.ping().pid"))
        resource.prlimit(pid, resource.RLIMIT_CORE, (0, 0))
        os.kill(pid, number)
        wait_gone(pid)
    if number == signal.SIGSEGV:
        wait_gone(keeper)
        with emad.Client(f"dir://{user['HOME']}{STATE}") as stored:
            assert stored.show("net")["step"] == 2
    assert job("push(3)") == "applied" and job("client.show('net')['updates']") == "3"
    assert (parent_of(int(job("client.ping().pid"))) == keeper) == (number == signal.SIGKILL)


@pytest.mark.parametrize("change", ["rotated", "removed"])
def test_the_log_and_the_lock_are_right_after_a_restart(script, change):
    job = script()
    log, first = Path(job("client.status()['log']")), int(job("client.ping().pid"))
    if change == "rotated":
        os.truncate(log, 5 << 20)
        wait_until(log.with_suffix(".log.1").exists, "the rotation")
    else:
        stand_still(first)
        log.unlink()
    os.kill(first, signal.SIGKILL)
    wait_gone(first)
    second = job("client.ping().pid")
    assert job("client.status()['log']") == str(log)
    wait_until(lambda: "serves at" in log.read_text().partition("killed by signal 9")[2], "the lines of both")
    refused = subprocess.run([BUILD / "emad", "--runtime-dir", log.parent], capture_output=True, text=True, check=False)
    assert f"another emad, pid {second}:" in refused.stderr
