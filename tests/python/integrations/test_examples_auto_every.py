"""The guides' examples when every="auto" chooses more than 1, with lengths that its choice does not divide."""

import signal
import subprocess
from pathlib import Path

import emad
import pytest
from auto_every import FORCED
from conftest import IMPORT_PATH
from example_scripts import EXAMPLES, environment_of, run_example
from pages import YOURS, examples, program
from ranks import run_ranks
from warm_python import warm_python

pytestmark = pytest.mark.long

EVERY = FORCED or 13
FORCING = f"import sys; sys.path[:0] = {IMPORT_PATH!r}.split(':')\n"
FORCING += f"import auto_every; auto_every.force_for_any_decay({EVERY})\n"


@pytest.fixture
def environment(own_daemon, emactl):
    return environment_of(own_daemon, emactl)


@pytest.fixture
def changed(tmp_path):
    """Writes an example with other lengths, and returns its path."""

    def write(script, *replacements):
        text = (EXAMPLES / script).read_text().replace("__file__", repr(str(EXAMPLES / script)))
        for old, new in replacements:
            assert old in text
            text = text.replace(old, new)
        (tmp_path / script).write_text(FORCING + text)
        return tmp_path / script

    return write


def check_last_step(daemon, name, steps):
    assert steps % EVERY
    with emad.Client(daemon.url) as client:
        assert client.show(name)["step"] == steps - steps % EVERY


@pytest.mark.parametrize(
    ("script", "name", "steps", "replacements"),
    [
        ("lightning_callback.py", "lightning", 35, [("randn(64", "randn(56"), ("max_epochs=3", "max_epochs=5")]),
        ("hf_trainer.py", "trainer", 35, [("max_steps=10", "max_steps=35")]),
        ("tune.py", "tune", 1503, [("range(1500)", "range(1503)")]),
    ],
)
def test_a_training_ends_with_its_last_copy(
    own_daemon, environment, changed, tmp_path, script, name, steps, replacements
):
    run_example(changed(script, *replacements), environment, tmp_path / "work")
    check_last_step(own_daemon, f"examples/{name}", steps)


@pytest.mark.parametrize("name", ["ddp", "fsdp2"])
def test_all_ranks_end_with_their_last_copy(own_daemon, changed, tmp_path, monkeypatch, name):
    monkeypatch.chdir(tmp_path)
    run_ranks(own_daemon, [changed(f"{name}.py")])
    check_last_step(own_daemon, f"examples/{name}", 50)


def test_the_evaluator_ends_with_the_training(own_daemon, environment, changed, tmp_path):
    run_example(changed("quickstart.py", ("1000", "1003")), environment, tmp_path)
    check_last_step(own_daemon, "run42/net", 1003)
    printed = run_example(changed("eval_worker.py", ("until_step=1000", "until_step=1003")), environment, tmp_path)
    assert int(printed[-1].split()[-1]) == 1003 - 1003 % EVERY


def test_a_killed_run_resumes_to_the_ema_of_an_uninterrupted_one(own_daemon, environment, changed, tmp_path):
    script = changed("resume.py", ("201", "204"))
    run_example(script, environment, tmp_path / "killed", "70", status=-signal.SIGKILL)
    resumed = run_example(script, environment, tmp_path / "killed")[-1]
    check_last_step(own_daemon, "examples/resume", 203)
    assert [resumed] == run_example(script, environment, tmp_path / "uninterrupted")


@pytest.mark.parametrize("page", ["quickstart.md", "resume.md"])
def test_a_guide_runs_without_a_warning(own_daemon, environment, tmp_path, page):
    training = examples("client/docs/quickstart.md", "## Train")[0][1] if page == "resume.md" else ""
    text = program(FORCING + YOURS + training, examples(f"client/docs/{page}")).replace("1000", "1003")
    environment["PATH"] = f"{Path(warm_python()).parent}:{environment['PATH']}"
    done = subprocess.run(
        [warm_python(), "-c", text], env=environment, cwd=tmp_path, check=False, capture_output=True, text=True
    )
    assert done.returncode == 0 and "Warning" not in done.stderr, done.stdout + done.stderr
    check_last_step(own_daemon, "run42/net", 1003)
