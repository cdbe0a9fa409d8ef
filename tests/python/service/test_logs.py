"""What the daemon writes where there is no journal: plain lines, and not the same one for ever."""

import contextlib
import fcntl
import os
import re
import subprocess
import time

import numpy as np
import pytest

import emad
from conftest import WAIT_SECONDS, DaemonProcess

BURST = 64  # THROTTLE_BURST in daemon/core/common/throttle.h


def test_a_trainer_whose_every_step_is_refused_does_not_fill_the_log(own_daemon, name):
    count, begun = 4 * BURST, time.monotonic()
    with emad.Client(own_daemon.url) as client:
        with client.trainer(name, {"w": np.ones(4, np.float32)}) as trainer:
            for step in range(1, count + 1):
                assert trainer.push(step, {"w": np.full(4, np.nan, np.float32)}, wait=True).outcome == "nonfinite"
    own_daemon.logged(f"warning: {name}: ", BURST)  # waits now, because a daemon that ends does not wait long for its log
    assert own_daemon.stop() == 0
    lines = own_daemon.log().splitlines()
    refused = [line for line in lines if re.match(rf"[0-9:.]+ warning: {re.escape(name)}: ", line)]
    left_out = [re.search(r"(\d+) similar messages? w\w+ suppressed, the last: (.*)", line) for line in lines]
    left_out = [match for match in left_out if match]
    assert BURST <= len(refused) <= BURST + 1 + time.monotonic() - begun  # one more each second
    assert left_out and all(name in match.group(2) for match in left_out)
    assert len(refused) + sum(int(match.group(1)) for match in left_out) == count
    assert lines[-1].endswith(" stopped")


@pytest.mark.long
def test_a_log_that_nobody_reads_holds_nothing_up(tmp_path):
    os.mkfifo(tmp_path / "log")
    reader = os.open(tmp_path / "log", os.O_RDWR | os.O_NONBLOCK)
    fcntl.fcntl(reader, fcntl.F_SETPIPE_SZ, 4096)
    daemon = DaemonProcess(tmp_path, "[limits]\nmodels-max=10000\n")
    daemon.log = lambda: "(in a pipe)"
    daemon.start()
    try:
        with emad.Client(daemon.url, timeout=WAIT_SECONDS) as client:
            # The daemon logs each registration and removal, in all more bytes than the pipe takes.
            for number in range(100):
                with client.trainer(f"{'x' * 100}/{number}", {"w": np.ones(4, np.float32)}) as trainer:
                    assert trainer.push(1, {"w": np.ones(4, np.float32)}, wait=True).outcome == "applied"
                client.remove(f"{'x' * 100}/{number}")
            client.ping()
        assert daemon.stop() == 0
        assert len(os.read(reader, 65536)) > 3000
    finally:
        daemon.kill()
        os.close(reader)


def test_the_log_tells_the_story_of_a_run(own_daemon, emactl):
    name, weights = "my run", {"w": np.ones(4, np.float32)}

    def train(steps, error=None, **options):
        with contextlib.suppress(KeyboardInterrupt), client.trainer(name, weights, **options) as trainer:
            for step in steps:
                trainer.push(step, weights, wait=True)
                client.checkpoint(name)
            if error:
                raise error
        return client.history(name)["run"]["id"]

    with emad.Client(own_daemon.url) as client:
        first = train([1, 2, 3], KeyboardInterrupt)
        own_daemon.logged("lost its trainer")
        client.keep_checkpoint(name, client.checkpoint(name))
        train([4, 5])
        second = train([1, 2], resume="never")
        own_daemon.logged("finished", 2)
        assert re.findall(r"run (\w+) (started|resumed|lost|finished)\D+(\d+)", own_daemon.log()) == [
            (first, "started", "0"), (first, "lost", "3"), (first, "resumed", "3"), (first, "finished", "5"),
            (second, "started", "0"), (second, "finished", "2"),
        ]  # fmt: skip
        assert "deleted" not in own_daemon.log()
        archived = own_daemon.said(r"previous run .* is archived as run (\w+)")[1]
        subprocess.run([emactl, "--socket", own_daemon.url, "rollback", name, "--run", archived], check=True)
        own_daemon.logged(f"archiving run {second} to restore run {first}")
        with client.view(name) as view:
            view.score(accuracy=0.5)
        client.rollback(name, 4)
        own_daemon.logged(f"the steps after 3 are archived as run {first}")
    assert own_daemon.stop() == 0
    own_daemon.start()
    assert own_daemon.said(r"on disk: (\d+) model")[1] == "1"


def test_a_run_without_updates_is_not_said_to_be_replaced(own_daemon, name):
    weights = {"w": np.ones(4, np.float32)}
    with emad.Client(own_daemon.url) as client:
        for steps in [], [1], [1]:
            with client.trainer(name, weights, resume="never") as trainer:
                for step in steps:
                    trainer.push(step, weights, wait=True)
    own_daemon.logged("started", 2)
    assert own_daemon.log().count("replaces") == 1
