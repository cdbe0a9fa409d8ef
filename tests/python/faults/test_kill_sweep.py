"""SIGKILL at every system call of a checkpoint, and of a recovery: whatever was acknowledged is there afterwards.

strace kills the daemon as the thread that writes files enters its n-th openat, write, fsync, ... After each kill a fresh
daemon must come back with the checkpoint that was acknowledged or the newer one, whole, and write the next one.
`make check-kill` tries all of them, `make check` some by chance.
"""

import contextlib
import os
import re
import select
import shutil
import signal
import subprocess
import warnings
from concurrent.futures import ThreadPoolExecutor

import numpy as np
import pytest

import emad
from conftest import WAIT_SECONDS, DaemonProcess, sampled, strace_works
from life_cycle_checks import wait_until
from pidfd import pidfd_open

NAME = "run42/net"
DECAY = 0.9
PROFILES = {"ema": f"constant:decay={DECAY}"}
SAMPLED = 6

pytestmark = [
    pytest.mark.kill,
    pytest.mark.skipif(not strace_works(), reason="needs strace, and the right to trace processes"),
]


def weights(step):
    generator = np.random.default_rng(step)
    return {"head.weight": generator.standard_normal((16, 8), dtype=np.float32), "head.bias": generator.standard_normal(8)}


class Average:
    """What the daemon must hold, in float64."""

    def __init__(self, step, values):
        self.step, self.values = step, values

    @staticmethod
    def begun(step):
        """The average after one push, which counts for all steps since the start at step 0."""
        kept = DECAY**step
        first = weights(0)
        return Average(step, {key: kept * first[key] + (1 - kept) * value for key, value in weights(step).items()})

    def next(self):
        new = weights(self.step + 1)
        return Average(self.step + 1, {key: DECAY * old + (1 - DECAY) * new[key] for key, old in self.values.items()})


class Training:
    """A daemon, and the average whose checkpoint is known to be on its disk."""

    def __init__(self, process):
        self.process = process
        self.profiles = PROFILES
        self.acknowledged = None

    def write(self, step):
        """Pushes a step and has it written. The trainer stays meanwhile, because the last checkpoint of a run displaces none."""
        with emad.Client(self.process.url) as client, client.trainer(NAME, weights(0), profiles=self.profiles) as trainer:
            trainer.push(step, weights(step), wait=True)
            assert client.checkpoint(NAME) == step

    def advance(self):
        """Makes the next update, and its checkpoint."""
        self.write(self.acknowledged.step + 1)
        self.acknowledged = self.acknowledged.next()

    def begin(self, count):
        self.process.start()
        self.write(1)
        self.acknowledged = Average.begun(1)
        for _ in range(count - 1):
            self.advance()

    def check(self, candidates, what, bad=0):
        """Checks that the daemon serves one of these averages, whole. That one is acknowledged from now on."""
        with emad.Client(self.process.url) as client:
            with client.view(NAME, "ema") as view:
                found = [candidate for candidate in candidates if candidate.step == view.step]
                assert found, f"{what}: step {view.step} is served, not {[c.step for c in candidates]}"
                for key, value in found[0].values.items():
                    np.testing.assert_allclose(np.array(view[key], np.float64), value, rtol=1e-5, atol=1e-6, err_msg=what)
            assert client.status()["counters"]["checkpoints_bad"] == bad, what
        self.acknowledged = found[0]


@pytest.fixture
def training(tmp_path):
    process = DaemonProcess(tmp_path)
    yield Training(process)
    process.kill()


def chosen(calls):
    """Calls of a trace as (name, n): strace counts those of every thread and name by themselves."""
    counts, numbered = {}, []
    for call in calls:
        counts[call] = counts.get(call, 0) + 1
        if (call[1], counts[call]) not in numbered:
            numbered.append((call[1], counts[call]))
    return sampled(numbered, SAMPLED)


# System calls that change nothing, or of which the number is not the same each time.
UNSWEPT = {"futex", "fcntl", "geteuid", "exit", "madvise", "mmap", "munmap", "mprotect", "brk", "sched_yield", "rt_sigprocmask"}


def calls_of(trace):
    """(thread, name) of every call; the thread is "" where only one was traced."""
    calls = re.findall(r"^(?:(\d+) +)?(\w+)\(", trace.read_text(), re.M)
    return [call for call in calls if call[1] not in UNSWEPT]


def files_thread(process):
    tasks = f"/proc/{process.process.pid}/task"
    for task in os.listdir(tasks):
        with open(f"{tasks}/{task}/comm") as name:
            if name.read() == "emad-files\n":
                return task
    raise AssertionError("the daemon has no thread of that name")


class Tracer:
    """strace on the thread that writes files."""

    def __init__(self, process, *arguments):
        self.strace = subprocess.Popen(
            ["strace", "-p", files_thread(process), *arguments], stderr=subprocess.PIPE, text=True
        )
        assert "attached" in self.strace.stderr.readline()

    def end(self):
        if self.strace.poll() is None:
            self.strace.terminate()
        self.strace.communicate()


def checkpoint_is_answered(process, emactl):
    """False: the daemon died instead. emactl asks for the checkpoint, because it can be killed before it asks the next daemon."""
    asking = subprocess.Popen([emactl, "--socket", process.url, "--timeout", str(WAIT_SECONDS), "checkpoint", NAME], stdout=subprocess.DEVNULL)
    pidfds = [pidfd_open(pid) for pid in (process.process.pid, asking.pid)]
    ready = select.select(pidfds, [], [], WAIT_SECONDS)[0]
    for pidfd in pidfds:
        os.close(pidfd)
    if pidfds[0] in ready:
        asking.kill()
    status = asking.wait()
    assert ready and status in (0, -signal.SIGKILL, os.EX_UNAVAILABLE)
    if status == os.EX_UNAVAILABLE:  # a process closes its sockets before its end can be seen
        process.process.wait(WAIT_SECONDS)
    return status == 0


@pytest.mark.parametrize("starts", [False, True], ids=["the next", "another average"])
def test_killed_at_a_call_of_a_checkpoint_the_acknowledged_one_is_there(training, tmp_path, emactl, starts):
    process = training.process
    training.begin(3)

    @contextlib.contextmanager
    def update():
        """Yields an average that is not on disk yet. The end of its trainer, or a new run's first update, would have it written."""
        step = training.acknowledged.step + 1
        with emad.Client(process.url) as client:
            with client.trainer(NAME, weights(0), profiles=PROFILES, resume="never" if starts else "auto") as trainer:
                if not starts:
                    trainer.push(step, weights(step), wait=True)
                yield Average(0, weights(0)) if starts else training.acknowledged.next()

    # Archiving a run deletes its older checkpoints. The first run has more of them than those of the rounds below.
    for _ in range(1 + starts):
        with update() as after:
            tracer = Tracer(process, "-o", str(tmp_path / "trace"))
            assert checkpoint_is_answered(process, emactl)
            tracer.end()
        training.acknowledged = after
        training.advance()
    calls = calls_of(tmp_path / "trace")
    assert {"openat", "write", "fsync", "close", "mkdirat", "renameat", "unlinkat" if not starts else "renameat2"} <= {name for _, name in calls}
    assert len(calls) > 40
    # Once a new run has taken the old one's place, the daemon answers while it goes on to thin the archived run.
    names = [name for _, name in calls]
    early = names[: names.index("renameat2") + 1] if starts else names[:-1]  # The very last call wakes the loop.
    for name, n in [*chosen(calls), ("write", 1000)]:
        what = f"{name} {n}"
        before = training.acknowledged
        with update() as after:
            kill = "-e", f"trace={name}", "-e", f"inject={name}:signal=SIGKILL:when={n}"
            tracer = Tracer(process, "-o", str(tmp_path / "round"), *kill)
            answered = checkpoint_is_answered(process, emactl)
            tracer.end()
            process.kill()
        # What earlier kills have left on disk can spare the daemon a few calls.
        spared = len(calls_of(tmp_path / "round")) < n
        assert not answered or n > early.count(name) or spared, what
        process.start()
        training.check([after] if answered else [before, after], what)
        training.advance()
        left = [entry for entry in os.listdir(tmp_path / "state" / "checkpoints" / "run42%net")]
        assert len(left) == 2 or starts, (what, left)
        assert not [entry for entry in left if entry.startswith(".") or "bad" in entry], (what, left)


SLOW = {"slow": "constant:decay=0.99"}
TAKEOVERS = {
    "a new run": {"profiles": PROFILES | SLOW, "resume": "never"},
    "an earlier step": {"profiles": PROFILES | SLOW, "resume": "must", "rewind": "aside", "start_step": 2},
    "a dropped profile": {"profiles": SLOW, "resume": "adapt", "start_step": 3},
}
# Before the exchange a new run is complete on disk, but not in its place.
EXCHANGE = ("renameat2", 1)


def kill_at(name, n):
    return "-o", "/dev/null", "-e", f"trace={name}", "-e", f"inject={name}:signal=SIGKILL:when={n}"


class Takeover:
    """A finished run of three steps, and trainers that take its name, each from the same state directory."""

    def __init__(self, training, emactl, keeps_memory):
        self.process, self.emactl = training.process, emactl
        self.state, self.pristine, self.segments = (self.process.directory / name for name in ("state", "pristine", "segments"))
        if keeps_memory:
            self.process.configuration.write_text(f"[daemon]\nsegments-dir={self.segments}\n")
        training.profiles = PROFILES | SLOW
        training.begin(3)
        self.process.stop()
        shutil.move(self.state, self.pristine)

    @contextlib.contextmanager
    def interrupted(self, way, *arguments):
        """The new trainer's first update is written under strace. Yields the client and the trainer once the daemon has restarted."""
        process = self.process
        process.kill()
        shutil.rmtree(self.state, ignore_errors=True)
        shutil.rmtree(self.segments, ignore_errors=True)
        shutil.copytree(self.pristine, self.state)
        process.start()
        with emad.Client(process.url, timeout=WAIT_SECONDS) as client, warnings.catch_warnings(), ThreadPoolExecutor(1) as thread:
            warnings.simplefilter("ignore", emad.EmadWarning)
            with client.trainer(NAME, weights(0), **TAKEOVERS[way]) as trainer:
                tracer = Tracer(process, *arguments)
                # The daemon may die before it answers, and then the push waits for the next one.
                push = thread.submit(trainer.push, 4, weights(14), wait=True)
                wait_until(lambda: push.done() or process.process.poll() is not None, "the push or the kill")
                if process.process.poll() is None:
                    checkpoint_is_answered(process, self.emactl)
                tracer.end()
                process.kill()
                process.start()
                push.result()
                yield client, trainer


@pytest.mark.parametrize("keeps_memory", [False, True], ids=["memory lost", "memory kept"])
@pytest.mark.parametrize("way", TAKEOVERS)
@pytest.mark.long
def test_killed_at_a_call_of_a_takeover_the_trainer_goes_on_and_the_former_run_is_archived(training, tmp_path, emactl, way, keeps_memory):
    takeover = Takeover(training, emactl, keeps_memory)

    def take_over(*arguments):
        with takeover.interrupted(way, *arguments) as (client, trainer):
            trainer.push(5, weights(15), wait=True)
            assert client.checkpoint(NAME) == 5, arguments
            archived = client.history(NAME)["archived"]
            former = [row["id"] for row in archived if row["step"] == 3]
            assert len(former) == 1, (arguments, archived)
            assert len(archived) == 1 or not keeps_memory, (arguments, archived)
            with client.view(NAME, "ema", run=former[0]) as view:
                for key, value in training.acknowledged.values.items():
                    np.testing.assert_allclose(np.array(view[key], np.float64), value, rtol=1e-5, atol=1e-6, err_msg=str(arguments))

    take_over("-o", str(tmp_path / "trace"))
    calls = calls_of(tmp_path / "trace")
    assert "renameat" in {name for _, name in calls}
    for name, n in [*chosen(calls), EXCHANGE]:
        take_over(*kill_at(name, n))


def test_no_limit_takes_the_staged_checkpoint_of_a_run_that_goes_on_in_memory(training, emactl):
    takeover = Takeover(training, emactl, keeps_memory=True)
    with takeover.interrupted("a new run", *kill_at(*EXCHANGE)) as (client, _):
        assert list(takeover.state.glob("checkpoints/run42%net%%new/*"))
        # The archived run of another name shows when the limit has been applied.
        for _ in range(2):
            with client.trainer("other", weights(0), profiles=PROFILES, resume="never") as other:
                other.push(1, weights(1), wait=True)
                client.checkpoint("other")
        assert client.history("other")["archived"]
        with open(training.process.configuration, "a") as settings:
            settings.write("[checkpoint]\nended-age=1ms\n")
        training.process.signal(signal.SIGHUP)
        wait_until(lambda: not client.history("other")["archived"], "the limit")
        # The files cannot tell, because the daemon may at any moment replace them by a checkpoint of its own. The log can: a limit
        # logs what it deletes, and the lines come in order.
        training.process.signal(signal.SIGHUP)
        training.process.logged("the configuration was reloaded", 2)
        assert not re.search(rf"{NAME}: deleting .*\(step 4\)", training.process.log())


def test_killed_at_a_call_of_a_recovery_the_next_one_finds_the_same(training, tmp_path):
    process = training.process
    training.begin(3)
    older = training.acknowledged
    training.advance()
    process.kill()
    # The newest checkpoint is damaged, so that the recovery also has to set it aside.
    model = tmp_path / "state" / "checkpoints" / "run42%net"
    newest = max(entry for entry in os.listdir(model))
    with open(model / newest / "ema.safetensors", "r+b") as file:
        file.seek(-1, os.SEEK_END)
        last = file.read(1)[0]
        file.seek(-1, os.SEEK_END)
        file.write(bytes([last ^ 1]))
    shutil.move(tmp_path / "state", tmp_path / "pristine")
    state = tmp_path / "state"

    def begin(*arguments):
        """A start with the disk as it was, and a view of what is there, under strace; true when they came to their end."""
        process.kill()
        shutil.rmtree(state, ignore_errors=True)
        shutil.copytree(tmp_path / "pristine", state)
        paths = [state, *sorted(path for path in state.rglob("*"))]
        watched = [argument for path in paths for argument in ("-P", str(path))]
        try:
            process.start(state, under=["strace", "-D", "-f", "-qq", *watched, *arguments])
            with emad.Client(process.url) as client, client.view(NAME, "ema"):
                return True
        except (RuntimeError, emad.Error):
            return False

    assert begin("-o", str(tmp_path / "trace"))
    training.check([older], "untouched", bad=1)
    calls = calls_of(tmp_path / "trace")
    assert {"openat", "read", "close", "renameat", "fsync", "getdents64"} <= {name for _, name in calls}
    for name, n in [*chosen(calls), ("read", 1000)]:
        ended = begin("-o", "/dev/null", "-e", f"inject={name}:signal=SIGKILL:when={n}")
        assert ended == (n == 1000), (name, n)
        process.kill()
        process.start(state)
        # A checkpoint that was set aside before the kill does not count as bad again.
        with emad.Client(process.url) as client:
            client.view(NAME).close()
            bad = client.status()["counters"]["checkpoints_bad"]
        assert bad in (0, 1)
        training.check([older], f"{name} {n}", bad=bad)
        assert [entry for entry in os.listdir(model) if entry.startswith(f"{newest}.bad-")], (name, n)
        training.advance()
