"""A training hears once that its run is not on disk: while it trains, when it closes, and when its program ends."""

import contextlib
import itertools
import os
import shutil
import signal
import subprocess
import sys
import time
import warnings

import emad
import numpy as np
import pytest
from conftest import WAIT_SECONDS, DaemonProcess

WEIGHTS = {"w": np.zeros(8, np.float32)}


@pytest.fixture
def process(tmp_path, monkeypatch):
    monkeypatch.setattr("emad._base.on_disk._PATIENCE_SECONDS", WAIT_SECONDS)
    made = DaemonProcess(tmp_path)
    made.start()
    yield made
    made.kill()


def break_disk(process):
    checkpoints = process.directory / "state/checkpoints"
    if checkpoints.exists():
        checkpoints.rename(process.directory / "away")
    checkpoints.touch()


def told(caplog):
    return [record.getMessage() for record in caplog.records if record.levelname == "WARNING"]


@pytest.mark.parametrize("is_healthy", [True, False])
@pytest.mark.parametrize("ending", ["close", "close of the client", "collection"])
def test_a_trainer_that_ends_says_once_if_the_run_is_not_on_disk(process, caplog, ending, is_healthy):
    with emad.Client(process.url) as client:
        trainer = client.trainer("m", WEIGHTS) if is_healthy else broken_trainer(process, client)
        trainer.push(1, WEIGHTS)
        if ending == "close":
            trainer.close()
            trainer.close()
        elif ending == "collection":
            del trainer
    if is_healthy:
        assert told(caplog) == []
        assert list(process.directory.glob(f"state/checkpoints/m/{1:020}-*"))
    else:
        (text,) = told(caplog)
        assert "not on disk" in text and "in the place of a directory" in text


def broken_trainer(process, client):
    trainer = client.trainer("m", WEIGHTS)
    break_disk(process)
    return trainer


def test_only_the_last_rank_says_it(process, caplog):
    with emad.Client(process.url) as client:
        first, second = (
            client.trainer("m", WEIGHTS, rank=rank, world=2, pieces={"w": ((16,), (8 * rank,))}) for rank in (0, 1)
        )
        break_disk(process)
        first.push(1, WEIGHTS)
        second.push(1, WEIGHTS, wait=True)
        first.close()
        assert told(caplog) == []
        second.close()
    assert len(told(caplog)) == 1


@pytest.mark.parametrize("number", [signal.SIGSTOP, signal.SIGKILL])
def test_close_neither_hangs_nor_raises_without_a_daemon(process, caplog, monkeypatch, number):
    monkeypatch.setattr("emad._base.on_disk._PATIENCE_SECONDS", 0.05)
    with emad.Client(process.url, 100 * WAIT_SECONDS) as client, client.trainer("m", WEIGHTS):
        process.signal(number)
    assert told(caplog) == []


SCRIPT = """
import os, pathlib, sys, emad, emad._base.on_disk, numpy
emad._base.on_disk._PATIENCE_SECONDS = 240
weights = {"w": numpy.zeros(8, numpy.float32)}
trainer = emad.Client(timeout=240).trainer("m", weights)
checkpoints = pathlib.Path(sys.argv[1])
if checkpoints.exists():
    checkpoints.rename(checkpoints.with_name("away"))
checkpoints.touch()
trainer.push(1, weights)
if os.fork() == 0:
    sys.exit()
os.wait()
print("the child has ended", file=sys.stderr)
"""


def test_a_script_that_never_closes_says_it_at_its_exit_and_its_child_does_not(process, run_python):
    done = run_python(SCRIPT, str(process.directory / "state/checkpoints"), EMAD_SOCKET=process.url)
    before, after = done.stderr.split("the child has ended")
    assert (done.returncode, before.count("not on disk"), after.count("not on disk")) == (0, 0, 1), done.stderr


SLOW_SCRIPT = """
import logging, sys, emad, emad._base.on_disk, numpy
weights = {"w": numpy.zeros(1 << 20, numpy.float32)}
client = emad.Client(timeout=240)
trainer = client.trainer("m", weights)
trainer.push(1, weights, wait=True)
look = emad._base.on_disk.DiskCheck._poll
emad._base.on_disk.DiskCheck._poll = lambda self, timeout=None: look(self, 240)
emad._base.on_disk._PATIENCE_SECONDS = 0
logging.basicConfig(level="INFO")
if sys.argv[1] != "exit":
    client.close()
    sys.stdin.read()
"""


@contextlib.contextmanager
def slow_script(process, ending):
    """A script whose final checkpoint has begun, and does not end before the daemon's settings change."""
    process.kill()
    process.configuration.write_text("[checkpoint]\ncheckpoint-bandwidth=4K\n")
    process.start()
    command, environment = [sys.executable, "-c", SLOW_SCRIPT, ending], {**os.environ, "EMAD_SOCKET": process.url}
    with subprocess.Popen(command, env=environment, stdin=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as script:
        try:
            assert "still writing" in script.stderr.readline()
            due = time.monotonic() + WAIT_SECONDS
            while not list(process.directory.glob("state/checkpoints/m/.*.tmp/.*")):
                assert time.monotonic() < due
                time.sleep(0.01)
            yield script
        finally:
            script.kill()


@pytest.mark.parametrize("is_healthy", [True, False])
@pytest.mark.parametrize("ending", ["close and go on", "close and exit", "exit"])
def test_a_long_write_does_not_hold_up_close_and_is_followed_to_its_end(process, ending, is_healthy):
    with slow_script(process, ending) as script:
        if ending == "close and exit":
            script.stdin.close()
        if not is_healthy:
            break_disk(process)
            shutil.rmtree(process.directory / "away")
        process.configuration.write_text("")
        process.signal(signal.SIGHUP)
        said = script.stderr.readline() if ending == "close and go on" and not is_healthy else ""
        script.stdin.close()
        said += script.stderr.read()
        assert script.wait(WAIT_SECONDS) == 0
    assert said.count("not on disk") == (not is_healthy) and "Traceback" not in said, said
    assert bool(list(process.directory.glob(f"state/checkpoints/m/{1:020}-*"))) == is_healthy


def test_a_script_says_it_if_the_daemon_dies_while_its_exit_waits(process):
    with slow_script(process, "exit") as script:
        process.kill()
        assert script.stderr.read().count("may not be on disk") == 1
        assert script.wait(WAIT_SECONDS) == 0


@pytest.mark.long
@pytest.mark.parametrize("is_on_device", [False, True], ids=["cpu", "device"])
def test_every_class_warns_once_when_checkpoints_keep_failing_and_once_at_its_close(process, caplog, is_on_device):
    pytest.importorskip("torch")
    import devices
    import emad.torch
    import zoo
    from test_zoo import CASES

    if is_on_device:
        try:
            devices.load()
        except devices.simulated_device.Unavailable as reason:
            pytest.skip(f"no simulated device: {reason}")
    with emad.Client(process.url) as client:
        models = {name: zoo.build("batch-norm").to(devices.DEVICE if is_on_device else "cpu") for name in CASES}
        emas = {
            name: case.make(getattr(emad.torch, name), models[name], name=name, client=client)
            for name, case in CASES.items()
        }
        steps = {name: itertools.count(1) for name in CASES}

        def train(name):
            for step in itertools.islice(steps[name], 8):
                CASES[name].update(emas[name], models[name], step)
            emas[name].state_dict()

        for name in CASES:
            train(name)
        break_disk(process)
        for name in CASES:
            with warnings.catch_warnings(record=True) as heard:
                warnings.simplefilter("always")
                for _ in range(4):
                    train(name)
                    with pytest.raises(OSError, match="in the place of a directory"):
                        client.checkpoint(name)
            assert sum("checkpoints are failing" in str(warning.message) for warning in heard) == 1, name
            emas[name].close()
            assert sum(f"'{name}': the EMA is not on disk" in text for text in told(caplog)) == 1, name
