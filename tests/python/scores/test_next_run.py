"""An evaluator that starts before the second experiment under a name."""

import json
import os
import subprocess

import emad
import numpy as np
import pytest
from conftest import WAIT_SECONDS

RAW = "constant:decay=0"


def experiment(client, name, step, profile="ema"):
    weights = {"w": np.full(2, step, np.float32)}
    with client.trainer(name, weights, profiles={profile: RAW}, resume="never") as trainer:
        trainer.push(step, weights, wait=True)


def test_without_only_new_a_watch_takes_the_finished_run_and_says_so(client, name, caplog):
    experiment(client, name, 10)
    assert [view.step for view in client.watch(name, until_step=10)] == [10]
    assert [record.funcName for record in caplog.records] == ["_begin"]


@pytest.mark.long
@pytest.mark.parametrize("ending", [["--until-end"], ["--until-step", "7"]])
def test_the_command_ignores_the_earlier_run(client, daemon, name, emactl, ending):
    experiment(client, name, 30, "other")
    command = [emactl, "watch", f"{name}:ema", "--only-new", *ending]
    environment = {**os.environ, "EMAD_SOCKET": daemon.url}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as watch:
        try:
            assert name in watch.stderr.readline()  # it says that it waits
            experiment(client, name, 7)
            lines = watch.communicate(timeout=WAIT_SECONDS)[0].splitlines()
        finally:
            watch.kill()
    assert watch.returncode == 0
    assert [line.split()[0] for line in lines] == ["STEP", "7"]


def test_the_command_gives_up_if_nothing_new_comes(client, daemon, name, run):
    experiment(client, name, 30)
    done = run("watch", name, "--only-new", "--until-end", "--timeout", 0.1, "--json", url=daemon.url)
    assert (done.returncode, done.stdout) == (os.EX_TEMPFAIL, "")
    assert "--only-new" in json.loads(done.stderr)["error"]["message"]


@pytest.mark.long
def test_the_command_ignores_an_earlier_run_that_gets_its_name_back(client, daemon, name, emactl, run):
    experiment(client, name, 30)
    command = [emactl, "watch", name, "--only-new", "--until-step", "20"]
    environment = {**os.environ, "EMAD_SOCKET": daemon.url}
    with subprocess.Popen(command, env=environment, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as watch:
        try:
            assert name in watch.stderr.readline()
            experiment(client, name, 7)
            assert [watch.stdout.readline().split()[0] for _ in range(2)] == ["STEP", "7"]
            assert run("rollback", name, "--aside", url=daemon.url).returncode == 0
            with pytest.raises(subprocess.TimeoutExpired):
                watch.wait(1)
            experiment(client, name, 20)
            assert watch.stdout.readline().split()[0] == "20"
            assert watch.wait(WAIT_SECONDS) == 0
        finally:
            watch.kill()


@pytest.mark.parametrize("ending", [{"until_end": True}, {"until_step": 7}], ids=str)
def test_python_takes_what_is_published_after_the_call(client, name, ending, caplog):
    experiment(client, name, 30, "other")
    views = client.watch(name, "ema", only_new=True, timeout=WAIT_SECONDS, **ending)
    experiment(client, name, 7)
    assert [view.step for view in views] == [7]
    assert not [record for record in caplog.records if record.funcName == "_begin"]


def test_python_gives_up_if_nothing_new_comes(client, name):
    experiment(client, name, 30)
    with pytest.raises(emad.TimeoutError, match="only_new"):
        next(client.watch(name, only_new=True, until_end=True, timeout=0))


def test_python_ignores_an_earlier_run_that_gets_its_name_back(client, daemon, name, run):
    experiment(client, name, 30)
    views = client.watch(name, only_new=True, until_end=True, timeout=2)
    experiment(client, name, 7)
    assert next(views).step == 7
    assert run("rollback", name, "--aside", url=daemon.url).returncode == 0
    with pytest.raises(emad.TimeoutError):
        next(views)
