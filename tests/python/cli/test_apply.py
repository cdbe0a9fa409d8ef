"""emactl apply where a folder of published versions was removed, and a new training publishes there from 1 on."""

from __future__ import annotations

import shutil
import subprocess

from conftest import WAIT_SECONDS
from test_hugging_face import Folder, tensors
from test_publish import Training


def test_a_version_of_the_same_number_may_be_another_one(client, emactl, daemon, name, tmp_path):
    to, local, like = tmp_path / "to", tmp_path / "local", Folder(tmp_path / "like")

    def run(*arguments: object) -> subprocess.CompletedProcess[str]:
        command = [emactl, "--socket", daemon.url, *map(str, arguments)]
        return subprocess.run(command, capture_output=True, text=True, timeout=WAIT_SECONDS, check=False)

    def publish(model: str, first: int) -> None:
        """Two versions, each complete or not."""
        training = Training(client, model, like)
        for step in (first, first + 1):
            training.push(step)
            assert run("publish", model, "--like", like.path, "--to", to, "--until-step", step).returncode == 0
        training.trainer.close()

    publish(f"{name}/before", 1)
    assert run("apply", to, "--to", local).returncode == 0
    again = run("apply", to, "--to", local)
    assert "is at version 2" in again.stdout and not again.stderr
    shutil.rmtree(to)
    publish(f"{name}/after", 4)
    result = run("apply", to, "--to", local)
    assert result.returncode == 0 and "changed or damaged since version 2" in result.stderr
    assert tensors(local) == tensors(to / "weight_v000002")
    result = run("apply", to, "--to", local, "--number", 7)
    assert result.returncode == 66 and f"{to} has no version 7" in result.stderr and "the newest is 2" in result.stderr


def test_publish_ends_when_training_has_finished_after_its_last_version(client, daemon, name, run, tmp_path):
    like = Folder(tmp_path / "like")
    training = Training(client, name, like)
    training.push(9)
    training.state["model.large.weight"] = training.state["model.large.weight"] * float("nan")
    training.push(10)  # it is refused
    training.trainer.close()
    done = run("publish", name, "--like", like.path, "--to", tmp_path / "to", "--every", 5, "--until-step", 10)
    assert done.returncode == 0 and "step 9" in done.stdout, done
