"""A user's emad.conf takes effect or is reported, and a state directory that will not outlast the job is named."""

import json
import os
import shutil
import sys

import pytest
from batch_node import TRAINER, BatchNode, end_of, slurm
from conftest import BUILD, WAIT_SECONDS, wait_gone
from test_own_daemon import sockets_of
from test_shared_state import until

long = pytest.mark.long
READER = "import emad; print(emad.Client().view('net').step)"


@pytest.fixture
def node(tmp_path):
    with BatchNode(tmp_path) as made:
        yield made
    for name in ("scratch", "other", "a #b"):
        shutil.rmtree(sockets_of(f"{tmp_path}/{name}"), ignore_errors=True)


def configure(node, text, name="emad.conf"):
    path = node.home / ".config/emad" / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(text.replace("HOME", str(node.home)))
    return path


def run(node, *command, variables=None):
    process = node.start(variables or {}, *command)
    output, errors = process.communicate("", WAIT_SECONDS)
    return process.returncode, output, errors


def printed(node, variables=None):
    answer = json.loads(run(node, BUILD / "emad", "--print-config", "--json", variables=variables)[1])
    return {row["key"]: row for row in answer["settings"]}, answer["doubts"]


def warnings_of(doctor):
    return {check["name"]: check for check in doctor["checks"] if check["verdict"] == "warn"}


@long
@pytest.mark.parametrize("kind", ["on demand", "started", "job", "user service"])
def test_state_dir_holds_for_every_daemon_and_for_readers_of_ended_runs(node, kind):
    configure(node, "[daemon]\nstate-dir=HOME/scratch\n")
    if kind == "started":
        node.emactl({}, "start")
    if kind == "user service":
        node.start({}, BUILD / "emactl", "start", "--foreground")
        until((sockets_of(f"{node.home}/scratch") / "emad.sock").exists)
    training = node.train(slurm(1, 0) if kind == "job" else {}, "net").push()
    training.end()
    node.emactl({}, "stop")
    wait_gone(training.daemon)
    assert (node.home / "scratch/checkpoints/net").is_dir()
    assert not (node.home / ".local/state/emad").exists()
    assert node.emactl({}, "show", "net")[0]["step"] == int(end_of(node.python({}, READER))) == 2


@pytest.mark.parametrize(
    ("text", "drop_in", "name"),
    [
        ("\ufeff[Daemon]\r\n  State_Dir : HOME/scratch/   ; large\r\n", "", "scratch"),
        ("[daemon]\n# state-dir=/nowhere\nworkers=1\n  state-dir = 'HOME/a #b' # c\n", "", "a #b"),
        ("[daemon]\nstate-dir=HOME/scratch\n", "[daemon]\nstate-dir=HOME/other\n", "other"),
    ],
)
def test_clients_read_state_dir_as_the_daemon_does(node, text, drop_in, name):
    configure(node, text)
    configure(node, drop_in, "emad.conf.d/10-site.conf")
    assert node.emactl({}, "start")[0]["state_dir"] == f"{node.home}/{name}"
    settings, doubts = printed(node)
    assert (settings["state-dir"]["value"], doubts) == (f"{node.home}/{name}", [])
    assert "emad.conf" in settings["state-dir"]["origin"]
    assert settings["runtime-dir"]["value"] == node.emactl({}, "status")[0]["runtime_dir"]


def test_the_variable_wins_over_the_setting(node):
    configure(node, "[daemon]\nstate-dir=HOME/scratch\n")
    named = {"EMAD_STATE_DIR": f"{node.home}/other"}
    assert node.emactl(named, "start")[0]["state_dir"] == named["EMAD_STATE_DIR"]
    settings, doubts = printed(node, named)
    assert (settings["state-dir"]["value"], settings["state-dir"]["origin"]) == (named["EMAD_STATE_DIR"], "environment")
    assert not doubts
    assert not (node.home / "scratch").exists()


@pytest.mark.parametrize(
    ("section", "line"),
    [("daemon", line) for line in ("runtime-dir=HOME/run", "end-unused=1h", "state-dir=")]
    + [("access", line) for line in ("socket-mode=0666", "read-users=root", "admin-groups=root")],
)
def test_a_setting_without_effect_is_reported(node, section, line):
    place = f"{configure(node, f'[{section}]{os.linesep}{line}')}:2: {line.partition('=')[0]}="
    assert place in run(node, BUILD / "emad", "--check-config")[2]
    node.emactl({}, "start")
    assert place in warnings_of(node.emactl({}, "doctor")[0])["settings"]["text"]
    assert place in (node.directory / "emad.log").read_text()


def test_check_config_covers_the_user_s_file_but_not_for_a_unit(node):
    path = configure(node, "[limits]\nmemry-max=8G\n")
    for option in ("--check-config", "--print-config"):
        status, _, errors = run(node, BUILD / "emad", option)
        assert status == 78
        assert f"{path}:2" in errors
    assert str(path) not in run(node, BUILD / "emad", "--check-config", variables={"RUNTIME_DIRECTORY": "/run/emad"})[2]
    assert run(node, BUILD / "emad", "--check-config", "/dev/null")[0] == 0


@long
def test_a_training_keeps_its_daemon_when_the_setting_changes(node):
    training = node.train({}, "net")
    node.emactl({}, "checkpoint")
    configure(node, "[daemon]\nstate-dir=HOME/scratch\n")
    os.kill(training.daemon, 9)
    training.push().end()
    assert node.emactl({"EMAD_STATE_DIR": f"{node.home}/.local/state/emad"}, "show", "net")[0]["step"] == 2


@long
@pytest.mark.parametrize(("before", "after"), [("", "scratch"), ("scratch", "other"), ("scratch", "")])
def test_runs_in_the_former_directory_are_named_until_they_have_moved(node, before, after):
    def choose(name):
        configure(node, f"[daemon]\nstate-dir=HOME/{name}\n" if name else "")
        return node.home / (name or ".local/state/emad")

    former = choose(before)
    training = node.train({}, "net")
    training.end()
    wait_gone(training.daemon)
    present = choose(after)
    assert f"EMAD_STATE_DIR={former} " in run(node, BUILD / "emactl", "list")[2]
    assert str(former) in run(node, BUILD / "emactl", "show", "net")[2]
    assert str(former) in run(node, sys.executable, "-c", READER)[2]
    assert str(former) in warnings_of(node.emactl({}, "doctor")[0])["former runs"]["text"]
    assert run(node, sys.executable, "-c", TRAINER, "new")[2].count(f"{former},") == 1
    node.emactl({}, "stop")
    (present / "checkpoints").mkdir(exist_ok=True)
    (former / "checkpoints/net").rename(present / "checkpoints/net")
    assert run(node, BUILD / "emactl", "list")[2] == ""
    assert int(end_of(node.python({}, READER))) == 1


MOUNTS = {
    "tmpfs": 'mount -t tmpfs none "$HOME"',
    "container": 'mkdir l u w; mount -t overlay none -o lowerdir=l,upperdir=u,workdir=w "$HOME"',
    None: ":",
}
TWO_RUNS = """
import warnings
import emad, numpy as np
warnings.simplefilter("error")
for name in "ab":
    emad.Client().trainer(name, {"w": np.zeros(4, "f4")}).close()
"""


@long
@pytest.mark.parametrize("is_named", [False, True])
def test_the_script_is_told_once_that_an_empty_state_dir_is_ignored(node, is_named):
    configure(node, "[daemon]\nstate-dir=\n")
    variables = {"EMAD_STATE_DIR": f"{node.home}/other"} if is_named else {}
    status, _, errors = run(node, sys.executable, "-c", TWO_RUNS, variables=variables)
    assert status == 0, errors
    told = [line for line in errors.splitlines() if "empty state-dir=" in line]
    assert len(told) == len(printed(node, variables)[1]) == (not is_named)
    assert all(f"{node.home}/.local/state/emad" in line for line in told)


@long
@pytest.mark.skipif(os.geteuid() != 0, reason="a mount namespace needs root")
@pytest.mark.parametrize("kind", MOUNTS)
def test_a_state_directory_that_ends_with_the_job_is_named(node, kind):
    if kind != "tmpfs" and run(node, "stat", "-fc%T", ".")[1].strip() in ("tmpfs", "overlayfs"):
        pytest.skip("the directory for tests is itself on a tmpfs or an overlay")
    doctor = f"{BUILD}/emactl --json doctor"
    script = f'{MOUNTS[kind]}; cd /; {doctor}; "$0" -c "$1"; {doctor}; {BUILD}/emactl --json status'
    status, output, errors = run(node, "unshare", "--mount", "sh", "-ec", script, sys.executable, TWO_RUNS)
    assert status == 0, errors
    *doctors, daemon = map(json.loads, output.splitlines())
    assert daemon["state_dir_volatile"] == kind
    assert len(errors.splitlines()) == errors.count("EMAD_STATE_DIR") == bool(kind)
    for answer in doctors:  # before the first training, and after it
        found = warnings_of(answer).get("persistence")
        assert (kind in found["text"] and "EMAD_STATE_DIR" in found["fix"]) if kind else not found
