"""One user on a node without a system daemon. A batch job is the processes that have its variables, which daemons inherit."""

import contextlib
import json
import os
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest
from conftest import BUILD, PACKAGE, WAIT_SECONDS, wait_gone
from test_own_daemon import STATE, sockets_of

# Pushes a step for each line of its input, and prints what it reads back. Every weight equals the step.
TRAINER = """
import json, signal, sys
import numpy as np
import emad

for number in (signal.SIGTERM, signal.SIGINT, signal.SIGUSR1, signal.SIGUSR2, signal.SIGXCPU):
    signal.signal(number, lambda *_: None)
client = emad.Client()
with client.trainer(sys.argv[1], {"w": np.zeros(4, "f4")}, profiles={"ema": "constant:decay=0.5"}) as trainer:
    for step, _ in enumerate(sys.stdin, trainer.last_step + 1):
        trainer.push(step, {"w": np.full(4, step, "f4")}, wait=True)
        with client.view(sys.argv[1]) as view:
            print(json.dumps([client.ping().pid, view.step, float(view["w"][0])]), flush=True)
"""


def slurm(job, step=None):
    return {"SLURM_JOB_ID": str(job)} | ({} if step is None else {"SLURM_STEP_ID": str(step)})


def line_of(process):
    line = process.stdout.readline()
    assert line, process.stderr.read()
    return line


def end_of(process):
    output, errors = process.communicate(timeout=WAIT_SECONDS)
    assert process.returncode == 0, errors
    return output


class Training:
    def __init__(self, process):
        self.process = process

    def push(self):
        """Checks that the EMA is of all steps."""
        print(file=self.process.stdin, flush=True)
        self.daemon, self.step, value = json.loads(line_of(self.process))
        assert value == self.step - 1 + 0.5**self.step
        return self

    def end(self):
        end_of(self.process)


class BatchNode:
    def __init__(self, home):
        if os.path.exists("/run/emad/emad.sock"):
            pytest.skip("this host has a system daemon")
        foreign = ("EMAD_SOCKET", "EMAD_STATE", "XDG_", "SLURM_", "PBS_", "LSB_", "SGE_")
        self.environment = {key: value for key, value in os.environ.items() if not key.startswith(foreign)}
        self.environment |= {"HOME": str(home), "PYTHONPATH": str(PACKAGE)}
        self.home, self.directory, self.processes = home, sockets_of(f"{home}{STATE}"), []

    def start(self, job, *command):
        pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
        self.processes.append(
            subprocess.Popen(list(map(str, command)), env=self.environment | job, cwd=self.home, text=True, **pipes)
        )
        return self.processes[-1]

    def python(self, job, program, *arguments):
        return self.start(job, sys.executable, "-c", program, *arguments)

    def train(self, job, name):
        return Training(self.python(job, TRAINER, name)).push()

    def emactl(self, job, *arguments):
        return [
            json.loads(line) for line in end_of(self.start(job, BUILD / "emactl", "--json", *arguments)).splitlines()
        ]

    def signal(self, job, number):
        """Sends a signal to all processes of the job, as a batch system does."""
        marks, pids = {f"{key}={value}".encode() for key, value in {**job, "HOME": self.home}.items()}, []
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if marks <= set((process / "environ").read_bytes().split(b"\0")):
                    os.kill(int(process.name), number)
                    pids.append(int(process.name))
        return pids

    def kill(self, job):
        self.signal(job, signal.SIGSTOP)  # or a trainer could restart its daemon
        for pid in self.signal(job, signal.SIGKILL):
            wait_gone(pid)

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.kill({})
        for process in self.processes:
            with process:
                process.kill()
        shutil.rmtree(self.directory, ignore_errors=True)
