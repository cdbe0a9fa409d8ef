"""The README's script, unchanged, meets each event that its list and its table promise something about.

The verdicts go by what a user sees: output, exit status and files.
"""

import json
import os
import re
import signal
import subprocess
import time

import pytest
import torch
from conftest import WAIT_SECONDS
from test_readme import examples
from warm_python import warm_python

load_file = pytest.importorskip("safetensors.torch").load_file

NAME, STEPS, EVENT_STEP = "run42/net", 1000, 101

# Runs the script with a seed. After one step of the optimizer it causes an event, or waits for the test to do so.
AROUND = f"""
import os, runpy, signal, sys, time, torch, warnings
from torch.optim.optimizer import register_optimizer_step_post_hook

event, steps = sys.argv[1], []

def after_step(optimizer, *_):
    steps.append(None)
    if len(steps) != {EVENT_STEP}:
        return
    if event == "nan":
        optimizer.param_groups[0]["params"][0].data.fill_(float("nan"))
    if event == "fork" and not os.fork():
        os.close(1), os.close(2)
        sys.stdin.read()
        os._exit(0)
    if event in ("pause", "fork"):
        print(os.getpid(), flush=True)
        sys.stdin.readline()

def tell_step(*_):
    if event == "nan" and len(steps) == {EVENT_STEP} + 10:
        print("ten steps later", file=sys.stderr)

signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))
register_optimizer_step_post_hook(after_step)
register_optimizer_step_post_hook(tell_step)
warnings.filterwarnings("ignore", ".* slows the training down")  # as it does on a busy machine
torch.manual_seed(0)
runpy.run_path("train.py", run_name="__main__")
"""

# What the script prints with the usual class in the process.
IN_PROCESS = """
import contextlib, copy, math, sys, torch, types

class ModelEMA:
    def __init__(self, model, decay, tau, **_):
        self.ema, self.decay, self.tau, self.updates = copy.deepcopy(model), decay, tau, 0

    def update(self, model):
        self.updates += 1
        decay = self.decay * (1 - math.exp(-self.updates / self.tau))
        for value, weight in zip(self.ema.state_dict().values(), model.state_dict().values()):
            value *= decay
            value += (1 - decay) * weight
        if self.updates in (100, 1000):
            torch.save(self.ema.state_dict(), f"expected-{self.updates}.pt")

    @contextlib.contextmanager
    def average_parameters(self, model):
        raw = copy.deepcopy(model.state_dict())
        model.load_state_dict(self.ema.state_dict())
        yield
        model.load_state_dict(raw)

emad = sys.modules["emad"] = types.ModuleType("emad")
emad.torch = sys.modules["emad.torch"] = types.SimpleNamespace(ModelEMA=ModelEMA)
"""


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    """Has the script, and what it gives without emad."""
    path = tmp_path_factory.mktemp("readme")
    (path / "train.py").write_text(examples("Use", "python")[0])
    command = [warm_python(), "-c", IN_PROCESS + AROUND, "none"]
    (path / "expected.txt").write_bytes(subprocess.run(command, cwd=path, capture_output=True, check=True).stdout)
    return path


class User:
    def __init__(self, folder, daemon, run):
        self.folder, self.daemon, self._run, self.jobs = folder, daemon, run, []

    def start(self, event):
        """Returns the job and, once that waits at EVENT_STEP, its process id."""
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        environment = {**os.environ, "EMAD_SOCKET": self.daemon.url}
        command = [warm_python(), "-c", AROUND, event]
        job = subprocess.Popen(command, cwd=self.folder, env=environment, text=True, **pipes)
        self.jobs.append(job)
        return job, int(job.stdout.readline()) if event in ("pause", "fork") else None

    def emactl(self, *arguments):
        done = self._run(*arguments, url=self.daemon.url, cwd=self.daemon.directory)
        assert done.returncode == 0, done.stderr
        return done

    def export(self, step, *options):
        """Checks that the file has the in-process EMA of that step. Returns emactl's warnings."""
        path = self.daemon.directory / "ema.safetensors"
        done = self.emactl("export", NAME, "-o", path, *(options or ("--min-step", step, "--timeout", WAIT_SECONDS)))
        expected = torch.load(self.folder / f"expected-{step}.pt")
        torch.testing.assert_close(load_file(path), dict(expected), rtol=0, atol=0)
        return done.stderr

    def check_end(self, job):
        """Lets the job go on. It ends as it does without emad. Returns its warnings."""
        output, errors = job.communicate("\n", WAIT_SECONDS)
        assert (job.returncode, output) == (0, (self.folder / "expected.txt").read_text()), errors
        assert self.export(STEPS) == ""
        return errors

    def score(self):
        """Evaluates the version before EVENT_STEP from another process."""
        options = "--every", 100, "--until-step", 100, "--score", "accuracy", "--exec", "echo accuracy: 0.9"
        self.emactl("watch", NAME, *options)


@pytest.fixture
def user(folder, own_daemon, run):
    one = User(folder, own_daemon, run)
    yield one
    for job in one.jobs:
        job.stdin.close()
        job.wait(WAIT_SECONDS)


def test_another_process_evaluates_during_training_and_the_best_version_stays_on_disk(user):
    job, _ = user.start("pause")
    user.score()
    assert user.check_end(job) == ""
    assert re.search(r"\d.* ago", user.emactl("watch", NAME, "--until-end").stderr)  # it has come too late
    late = user.emactl("watch", NAME, "--until-end", "--json")
    assert re.search(r"\d.* ago", json.loads(late.stderr)["warning"]["message"])
    assert [json.loads(line)["event"] for line in late.stdout.splitlines()] == ["version"]
    assert user.emactl("watch", NAME, "--until-end", "--quiet").stderr == ""
    user.daemon.kill()
    user.daemon.start()
    user.export(100, "--best", "accuracy")


def test_a_daemon_that_stalls_changes_nothing(user):
    job, _ = user.start("pause")
    user.daemon.signal(signal.SIGSTOP)
    print(file=job.stdin, flush=True)
    time.sleep(2)
    user.daemon.signal(signal.SIGCONT)
    assert user.check_end(job) == ""


def test_nan_is_skipped_with_a_warning(user):
    job, _ = user.start("nan")
    early, late = job.communicate(timeout=WAIT_SECONDS)[1].split("ten steps later")
    refused = STEPS - EVENT_STEP + 1
    assert job.returncode == 0 and "DaemonWarning" in early and "NaN" in early
    assert re.search(rf"\b{refused}\b", late.splitlines()[-1]) and len(late.splitlines()) < 10
    for _ in ("from memory", "from disk"):
        assert json.loads(user.emactl("show", NAME, "--json").stdout)["refused"] == refused
        assert re.search(rf"\b{STEPS}\b", user.export(100))
        assert user.daemon.stop() == 0
        user.daemon.start()


@pytest.mark.parametrize("number", [signal.SIGKILL, signal.SIGTERM], ids=["crash", "preemption"])
def test_the_latest_ema_and_its_metrics_outlive_the_trainer_and_its_name_is_free(user, number):
    job, process = user.start("fork")
    user.score()
    os.kill(process, number)
    assert job.wait(WAIT_SECONDS) != 0
    user.export(100)
    assert "0.9" in user.emactl("scores", NAME).stdout
    if number == signal.SIGKILL:
        user.check_end(user.start("none")[0])  # the forked child is still there


def test_training_outlives_the_daemon_and_tells_what_is_lost(user):
    job, _ = user.start("pause")
    user.export(100)
    user.daemon.kill()
    _, errors = job.communicate("\n", WAIT_SECONDS)
    assert "DaemonWarning" in errors and re.search(rf"\b{STEPS - EVENT_STEP + 1}\b", errors)
