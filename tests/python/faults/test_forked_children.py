"""A name is free when its trainer's process has ended, whatever that has forked."""

import subprocess
import sys
import time

import emad
import pytest
from conftest import WAIT_SECONDS, DaemonProcess
from ports import free_port

FORKS_AND_DIES = """
import os, sys, emad, numpy
weights = {"w": numpy.ones(4, "float32")}
trainer = emad.Client(sys.argv[1], 240).trainer("net", weights)
trainer.push(1, weights, wait=True)
if os.fork() == 0:
    sys.stdin.read()
    os._exit(0)
os.kill(os.getpid(), 9)
"""


@pytest.mark.parametrize("is_remote", [False, True], ids=["ipc", "tcp"])
def test_a_child_does_not_keep_the_trainer_s_connections(tmp_path, is_remote):
    tcp = f"tcp://127.0.0.1:{free_port()}"
    daemon = DaemonProcess(tmp_path, f"[network]\nlisten={tcp}\nanonymous=push\n")
    daemon.start()
    command = [sys.executable, "-c", FORKS_AND_DIES, tcp if is_remote else daemon.url]
    try:
        with subprocess.Popen(command, stdin=subprocess.PIPE) as job, emad.Client(daemon.url) as client:
            assert job.wait(WAIT_SECONDS) == -9
            due = time.monotonic() + WAIT_SECONDS
            while client.show("net")["ranks"][0]["present"]:
                assert time.monotonic() < due
                time.sleep(0.01)
    finally:
        daemon.kill()
