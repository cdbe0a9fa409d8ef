"""A job that ends in order leaves no claim behind, even if its daemon is killed as its last command exits."""

import ctypes
import os
import shutil
import signal
import sys

import pytest
from batch_node import BatchNode, end_of, line_of, slurm
from conftest import BUILD, strace_works
from life_cycle_checks import wait_until
from test_own_daemon import STATE, sockets_of

pytestmark = pytest.mark.long

# PyTorch's import creates a finalizer too, which changes the order of Python's exit handlers.
TRAIN = """
import sys, weakref
weakref.finalize(sys, int)
import emad, numpy as np
client = emad.Client()
print(client.ping().pid, flush=True)
trainer = client.trainer("net", {"w": np.zeros(4, "f4")})
for step in range(1, 8):
    trainer.push(step, {"w": np.ones(4, "f4")})
"""
ENDINGS = {"closes": "trainer.close()", "exits": "", "fails": "raise SystemExit(1)"}
STOP_VALUE = 0x656D6164  # USERS_STOP_VALUE in proto/wire/users_file.h
# Pushes seven steps to the daemon of the URL argv[1], and stays until its input ends. A checkpoint of
# several profiles has several files, between which a daemon can give it up.
HOLD = """
import sys, emad, numpy as np
client = emad.Client(sys.argv[1] or None)
trainer = client.trainer("net", {"w": np.zeros(4, "f4")}, profiles={"a": "raw", "b": "raw", "c": "raw"})
for step in range(1, 8):
    trainer.push(step, {"w": np.ones(4, "f4")}, wait=True)
print(client.ping().pid, flush=True)
sys.stdin.read()
"""
# The shell has no command to look for, so no time passes between the end of the program and the kill.
THEN_KILL = '"$@" >output; read -r daemon <output; kill -KILL "$daemon"'


@pytest.fixture
def node(tmp_path):
    with BatchNode(tmp_path) as made:
        yield made


def claims(node):
    return [path.name for path in node.home.glob(".local/state/emad/claims/[!%]*")]


@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize("company", ["alone", "started", "named", "a reader", "another training"])
def test_a_training_leaves_its_run_on_disk_and_its_name_free(node, company, ending):
    job = slurm(1)
    if company in ("started", "named"):
        (started,) = node.emactl(job, "start")
        job |= {"EMAD_SOCKET": started["url"]} if company == "named" else {}
    if company == "a reader":
        line_of(node.python(job, "import emad; emad.Client().close(); print(flush=True); input()"))
    if company == "another training":
        node.train(job, "other")
    end_of(node.start(job, "sh", "-c", THEN_KILL, "sh", sys.executable, "-c", TRAIN + ENDINGS[ending]))
    assert claims(node) == (["other"] if company == "another training" else [])
    node.kill(slurm(1))
    assert node.emactl(slurm(2), "show", "net")[0]["step"] == 7


def test_a_command_that_writes_leaves_the_name_free(node):
    node.train(slurm(1), "net").end()
    (started,) = node.emactl(slurm(2), "start")
    node.emactl(slurm(2), "export", "net", "-o", "net.safetensors")
    script = f'"$@" && kill -KILL {started["pid"]}'
    end_of(node.start(slurm(2), "sh", "-c", script, "sh", BUILD / "emactl", "import", "copy", "net.safetensors"))
    assert claims(node) == []
    assert {row["model"] for row in node.emactl(slurm(3), "list")} == {"net", "copy"}


def steps_on_disk(state):
    return [int(path.name.split("-")[0]) for path in state.glob("checkpoints/net/0*")]


@pytest.mark.parametrize(
    ("started", "job"),
    [(None, {}), (None, slurm(1, 0)), (slurm(1, 0), slurm(1, 0)), (slurm(1), slurm(1, 0)), ({}, slurm(1, 0))],
)
def test_stop_finds_the_daemon_with_this_nodes_shards(node, started, job):
    state = f"{node.home}{STATE}/node-3"
    if started is not None:
        node.emactl(started, "start")
    other = int(line_of(node.python(slurm(2, 0), HOLD.replace('"net"', '"other"'), "node://3")))
    daemon = int(line_of(node.python(job, HOLD, "node://3")))
    (stopped,) = node.emactl(job, "stop")
    assert (stopped["pid"] == daemon) == (not started)
    assert steps_on_disk(node.home / state) == [7]
    os.kill(other, 0)  # The other job's daemon is still running.
    shutil.rmtree(sockets_of(state))


@pytest.mark.skipif(not strace_works(), reason="needs strace")
@pytest.mark.parametrize("options", [[], ["--foreground"]])
def test_stop_does_not_hurry_a_daemon_that_is_stopping(node, options):
    slow_disk = "strace", "-f", "-o", "/dev/null", "-e", "trace=fdatasync", "-e", "inject=fdatasync:delay_enter=500000"
    node.start({}, *slow_disk, BUILD / "emactl", "start", *options)
    wait_until((node.directory / "emad.sock").exists, "the daemon")
    daemon = int(line_of(node.python({}, HOLD, str(node.directory / "emad.sock"))))

    def signal_as_emactl():
        """The daemon may begin to stop after emactl has checked that it has not."""
        ctypes.CDLL(None).sigqueue(daemon, signal.SIGTERM, ctypes.c_void_p(STOP_VALUE))

    signal_as_emactl()
    state = node.home / STATE.lstrip("/")
    wait_until(lambda: any(state.glob("checkpoints/net/*")), "the final checkpoint to begin")
    signal_as_emactl()
    node.emactl({}, "stop")
    assert steps_on_disk(state) == [7]
