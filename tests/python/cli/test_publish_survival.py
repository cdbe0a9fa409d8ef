"""emactl publish with a daemon that is killed."""

import subprocess
import time
import warnings
from typing import Any

import emad
import pytest
from conftest import WAIT_SECONDS, sampled
from test_hugging_face import Folder, tensors
from test_publish import Training, published, versions


@pytest.fixture
def like(tmp_path):
    return Folder(tmp_path / "like")


def test_a_daemon_that_is_killed_is_a_gap(emactl, own_daemon, name, like, tmp_path):
    def train(*steps: int) -> None:
        with emad.Client(own_daemon.url) as client:
            training = Training(client, name, like)
            for step in steps:
                training.push(step)
                lines.append(published(publisher))
            training.trainer.close()

    lines: list[dict[str, Any]] = []
    with emad.Client(own_daemon.url) as client:
        Training(client, name, like).trainer.close()
    command = [
        emactl,
        "publish",
        name,
        "--socket",
        own_daemon.url,
        "--like",
        like.path,
        "--to",
        tmp_path / "to",
        "--json",
    ]
    with subprocess.Popen([*command, "--until-step", "4"], stdout=subprocess.PIPE, text=True) as publisher:
        lines.append(published(publisher))  # the weights that it began with
        train(1, 2)
        own_daemon.kill()
        own_daemon.start()
        train(3, 4)
        assert publisher.wait(WAIT_SECONDS) == 0
    assert [line["number"] for line in lines] == [1, 2, 3, 4, 5]
    assert [line["is_complete"] for line in lines] == [True, False, False, True, False]


def test_a_folder_that_is_away_for_a_while_ends_nothing(client, daemon, name, like, tmp_path):
    """The next version is complete, as after each gap, and the numbers go on."""
    to, away = tmp_path / "to", tmp_path / "away"
    training = Training(client, name, like)
    training.push(1)

    def wait(publisher: emad.Publisher, step: int) -> None:
        deadline = time.monotonic() + WAIT_SECONDS
        while publisher.step != step:
            assert time.monotonic() < deadline and publisher._thread.is_alive(), publisher.step
            time.sleep(0.01)

    with emad.publish(name, like.path, to, url=daemon.url) as publisher:
        wait(publisher, 1)
        with warnings.catch_warnings(record=True) as warned:
            warnings.simplefilter("always")
            to.rename(away)
            training.push(2)
            deadline = time.monotonic() + WAIT_SECONDS
            while not warned:
                assert time.monotonic() < deadline
                time.sleep(0.01)
            away.rename(to)
        assert "step 2 was not published" in str(warned[0].message)
        training.push(3)
        wait(publisher, 3)
        assert publisher.number == 2
    assert versions(to) == ["weight_v000001", "weight_v000002"]
    assert "delta_encoding" not in (to / "weight_v000002" / "model.safetensors.index.json").read_text()
    training.trainer.close()


def test_a_daemon_that_loses_the_model_while_a_version_is_due_is_waited_for(emactl, own_daemon, name, like, tmp_path):
    strace = [
        "strace",
        "-f",
        "-qq",
        "-o",
        "/dev/null",
        "-e",
        "trace=fdatasync",
        "-e",
        "inject=fdatasync:delay_enter=1000000:when=1",
    ]
    if subprocess.run([*strace, "true"], check=False, capture_output=True).returncode:
        pytest.skip("strace cannot trace here")
    command = [
        emactl,
        "publish",
        name,
        "--socket",
        own_daemon.url,
        "--like",
        like.path,
        "--to",
        tmp_path / "to",
        "--until-step",
        "2",
    ]
    with emad.Client(own_daemon.url) as client:
        Training(client, name, like).trainer.close()
    number = tmp_path / "to" / ".emad-publish"
    with subprocess.Popen([*strace, *command, "--json"], stdout=subprocess.PIPE, text=True) as publisher:
        while (
            not number.exists() or not number.read_text()
        ):  # it has taken a number, and pauses before it writes the version
            assert publisher.poll() is None
            time.sleep(0.01)
        own_daemon.kill()
        own_daemon.start(state="")
        time.sleep(1)  # it goes on meanwhile, and finds no model
        with emad.Client(own_daemon.url) as client:
            training = Training(client, name, like)
            training.push(2)
            while published(publisher)["step"] < 2:
                pass
            training.trainer.close()
        assert publisher.wait(WAIT_SECONDS) == 0


@pytest.mark.long
def test_each_version_applies_although_the_daemon_is_killed_meanwhile(emactl, own_daemon, name, like, tmp_path):
    to = tmp_path / "to"
    with emad.Client(own_daemon.url) as client:
        Training(client, name, like).trainer.close()
    command = [
        emactl,
        "publish",
        name,
        "--socket",
        own_daemon.url,
        "--like",
        like.path,
        "--to",
        to,
        "--keep",
        "0",
        "--quiet",
    ]
    with subprocess.Popen([*command, "--until-step", "9"]) as publisher:
        while not (to / ".emad-publish").exists():  # it has found the model
            assert publisher.poll() is None
            time.sleep(0.01)
        for first, moment in zip((1, 3, 5, 7), sampled(range(20), 4)):
            with emad.Client(own_daemon.url) as client:
                training = Training(client, name, like)
                for step in (first, first + 1):
                    training.push(step)
                training.trainer.close()
            time.sleep(moment / 1000)
            own_daemon.kill()
            own_daemon.start(state="")  # its trainer brings the model back
        with emad.Client(own_daemon.url) as client:
            training = Training(client, name, like)
            training.push(9)
            training.trainer.close()
        assert publisher.wait(WAIT_SECONDS) == 0
    for version in versions(to):
        subprocess.run(
            [emactl, "apply", to, "--to", tmp_path / version, "--number", version[-6:], "--quiet"], check=True
        )
    exported = [
        emactl,
        "--socket",
        own_daemon.url,
        "export",
        name,
        "--like",
        like.path,
        "-o",
        tmp_path / "export",
        "--quiet",
    ]
    subprocess.run(exported, check=True)
    assert tensors(tmp_path / versions(to)[-1]) == tensors(tmp_path / "export")
