"""The commands that emactl, libemad and the daemon suggest run as printed, and only on the daemon that is meant."""

# ruff: noqa: F811 (each test names the imported fixture `shell`)
from __future__ import annotations

import contextlib
import json
import pickle
import re
import shlex
import shutil
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any, NamedTuple

import emad
import numpy as np
import pytest
from advice import Shell, command_in, commands_in, shell  # noqa: F401
from conftest import WAIT_SECONDS, DaemonProcess, wait_gone
from ports import free_port
from tight_disk import Disk, weights

pytestmark = pytest.mark.filterwarnings("ignore::emad.EmadWarning")

NAME = "-lr 0.1/net"
WEIGHTS = {"w": np.ones(2, "f4")}


class Job(NamedTuple):
    """A job whose daemon is not the shell's."""

    shell: Shell
    client: emad.Client
    variables: dict[str, str]
    options: list[str]
    url: str

    def emactl(self, command: str, *words: object) -> subprocess.CompletedProcess[str]:
        line = shlex.join(["emactl", *self.options, command, *map(str, words)])
        return self.shell.run(line, **self.variables)

    def train(self, steps: int, **options: Any) -> str:
        """Makes a new run, and returns its id."""
        with self.client.trainer(NAME, WEIGHTS, resume="never", **options) as trainer:
            for step in range(1, steps + 1):
                trainer.push(step, {"w": np.full(2, step, "f4")}, wait=True)
        self.client.checkpoint(NAME)
        return str(self.client.history(NAME)["run"]["id"])

    def fix(self, check: str) -> str:
        checks = json.loads(self.emactl("doctor", "--json").stdout)["checks"]
        return str(next(one["fix"] for one in checks if one["name"] == check))


@contextlib.contextmanager
def job_of(shell: Shell, way: str) -> Iterator[Job]:
    """`way` is the option or variable by which the job chooses its daemon."""
    shell.add_namesake(NAME)
    own = {way if way == "XDG_STATE_HOME" else "EMAD_STATE_DIR": str(shell.home / "the job's $state")}
    own["XDG_CONFIG_HOME"] = str(shell.home / "settings")
    url = shell.json("emactl start --json", **own)["url"]
    variables = {"--socket": {}, "EMAD_SOCKET": {way: url}}.get(way, own)
    try:
        with emad.Client(url) as client:
            yield Job(shell, client, variables, [way, url] if way == "--socket" else [], url)
        shell.assert_untouched()
    finally:
        shell.check("emactl --quiet stop", **own)
        shutil.rmtree(Path(url.removeprefix("ipc://")).parent, ignore_errors=True)


@pytest.fixture(params=["--socket", "EMAD_SOCKET", "EMAD_STATE_DIR", "XDG_STATE_HOME"])
def each_job(request: pytest.FixtureRequest, shell: Shell) -> Iterator[Job]:
    with job_of(shell, request.param) as made:
        yield made


@pytest.fixture
def job(shell: Shell) -> Iterator[Job]:
    with job_of(shell, "EMAD_STATE_DIR") as made:
        yield made


@pytest.fixture
def process(tmp_path: Path) -> Iterator[DaemonProcess]:
    made = DaemonProcess(tmp_path)
    yield made
    made.kill()


# ---- commands that change a run ----


def test_an_import_names_the_command_that_restores_the_replaced_run(each_job: Job) -> None:
    safetensors = pytest.importorskip("safetensors.numpy")
    old = each_job.train(3)
    safetensors.save_file(WEIGHTS, each_job.shell.home / "ema.safetensors")
    said = each_job.emactl("import", "--replace", "--", NAME, "ema.safetensors")
    assert each_job.client.history(NAME)["run"]["id"] != old
    each_job.shell.follow(said.stdout + said.stderr)
    assert each_job.client.history(NAME)["run"]["id"] == old


@pytest.mark.parametrize("has_current", [True, False])
def test_kept_checkpoints_are_deleted_as_told(job: Job, has_current: bool) -> None:
    old = job.train(5)
    assert job.emactl("checkpoint", "--keep", "--", NAME).returncode == 0
    current = job.train(2)
    removal = ("remove", *(["--run", old] if has_current else []), "--", NAME)
    commands = commands_in(job.emactl(*removal).stdout)
    for command in commands if has_current else commands[:-1]:
        job.shell.check(command.replace("--step N", "--step 5").replace("--run ID", f"--run {old}"))
    assert job.emactl(*removal).returncode == 0
    if has_current:
        history = job.client.history(NAME)
        assert (history["run"]["id"], history["archived"]) == (current, [])
    else:
        assert job.client.list()["models"] == []


def test_the_option_that_skips_a_tensor_keeps_the_files_specification(job: Job) -> None:
    safetensors = pytest.importorskip("safetensors.numpy")
    bad = np.full(2, np.nan, "f4")
    tensors = {"ema.w": WEIGHTS["w"], "ema.a": bad, "ema.b[0]": bad}
    metadata = {"emad.profile": "slow", "emad.schedule": "constant:decay=0.9", "emad.rules": "copy=*"}
    safetensors.save_file(tensors, job.shell.home / "ema.safetensors", metadata)
    option: list[str] = []
    for _ in range(3):
        said = job.emactl("import", "--strip", "ema.", *option, "--", NAME, "ema.safetensors")
        if said.returncode:
            option = shlex.split(said.stderr[said.stderr.rindex("--profile") :])
    schedule, *rules = job.client.show(NAME)["profiles"][0]["specification"].split(";")
    assert (schedule, sorted(rules)) == ("slow=constant:decay=0.9", ["copy=*", "drop=a", "drop=b?0]"])


def test_the_option_for_another_schedule_keeps_the_files_rules(job: Job) -> None:
    safetensors = pytest.importorskip("safetensors.numpy")
    metadata = {"emad.profile": "slow", "emad.schedule": "yolo", "emad.rules": "copy=w", "emad.schedule_assumed": "1"}
    safetensors.save_file(WEIGHTS, job.shell.home / "ema.safetensors", metadata)
    said = job.emactl("import", "--", NAME, "ema.safetensors").stderr
    option = shlex.split(said[said.index("--profile") :].splitlines()[0])
    assert job.emactl("import", "--replace", *option, "--", NAME, "ema.safetensors").returncode == 0
    assert job.client.show(NAME)["profiles"][0]["specification"] == "slow=constant:decay=0.999;copy=w"


@pytest.mark.long
def test_the_command_with_more_import_options_reaches_the_same_daemon(shell: Shell) -> None:
    pytest.importorskip("torch")
    with job_of(shell, "--socket") as job:
        (shell.home / "last run.pkl").write_bytes(pickle.dumps({"a": WEIGHTS, "b": WEIGHTS}))
        said = job.emactl("import", "--", NAME, "last run.pkl").stderr
        shell.check(command_in(said, "migrate") + " --key a --updates 5 --profile ema=swa")
        assert job.client.show(NAME)["profiles"][0]["updates"] == 5


# ---- commands that write a file ----


@pytest.mark.long
def test_tune_names_the_command_that_exports_a_better_version(each_job: Job) -> None:
    safetensors = pytest.importorskip("safetensors.numpy")
    each_job.train(30, profiles={"ema": "power:std=0.1,snapshot=10", "short": "power:std=0.05,snapshot=10"})
    with each_job.client.view(NAME) as view:
        view.score(loss=0.5)
        best = view["w"].copy()
    said = each_job.emactl("tune", "--score", "loss", "--trials", 3, "-x", "echo loss: 1", "--", NAME).stdout
    each_job.shell.check(re.findall("To export it: (.*)", said)[0])
    np.testing.assert_equal(safetensors.load_file(each_job.shell.home / "step-30.safetensors"), {"w": best})


# ---- commands that only read ----


def test_hints_list_what_the_jobs_daemon_has(each_job: Job) -> None:
    old = each_job.train(3)
    with each_job.client.view(NAME) as view:
        view.score(old_loss=0.5)
    each_job.train(2)
    with each_job.client.view(NAME) as view:
        view.score(val_loss=0.5)
    for mistake, listed in [
        (["checkpoint", "--unkeep"], old),
        (["rollback"], old),
        (["rollback", "--aside", "--dry-run"], old),
        (["remove", "--run", "x"], old),
        (["remove", "--run", "0123456789abcdef"], old),
        (["export", "--run", old, "--best", "loss", "-o", "file"], "old_loss"),
        (["export", "--best", "loss", "-o", "file"], "val_loss"),
    ]:
        assert listed in each_job.shell.follow(each_job.emactl(*mistake, "--", NAME).stderr).stdout


def test_a_hint_for_a_directory_reads_that_directory(job: Job) -> None:
    job.train(2)
    with job.client.view(NAME) as view:
        view.score(val_loss=0.5)
    job.client.checkpoint(NAME)
    said = job.emactl("scores", "--from", job.variables["EMAD_STATE_DIR"], "--", NAME, "loss").stderr
    assert "val_loss" in job.shell.follow(said).stdout


@pytest.mark.parametrize(
    ("options", "variables", "expected"),
    [
        ("", {}, "emactl history net"),
        ("", {"EMAD_SOCKET": "node://0"}, "EMAD_SOCKET=node://0 emactl history net"),
        ("-s tcp://bob:se@cret@localhost:1", {"EMAD_STATE_DIR": "/a"}, "emactl history net --socket tcp://localhost:1"),
        ("-s bob:secret@localhost:1", {}, "emactl history net --socket localhost:1"),
        ("-s /run/user@1000/emad.sock", {}, "emactl history net --socket /run/user@1000/emad.sock"),
        ("-s localhost:1,localhost:2", {}, "emactl history net --socket localhost:1"),
        ("-s localhost:1", {"EMAD_TLS_CA": "/ca"}, "EMAD_TLS_CA=/ca emactl history net --socket localhost:1"),
    ],
)
def test_an_address_has_what_is_needed_and_no_password(
    shell: Shell, options: str, variables: dict[str, str], expected: str
) -> None:
    # This mistake is reported before emactl connects.
    assert command_in(shell.run(f"emactl rollback net {options}", **variables).stderr) == expected


def test_the_daemon_suggests_no_command_for_a_run(job: Job) -> None:
    """It cannot know how the reader reaches it."""
    current = job.train(3, profiles={"ema": "swa"})
    said = [
        job.emactl("export", "--step", 1, "-o", "file", "--", NAME).stderr,
        job.emactl("profile", "remove", "--", NAME, "slow").stderr,
        job.emactl("profile", "remove", "--", NAME, "ema").stderr,
    ]
    for call, run in (job.client.rollback, "0123456789abcdef"), (job.client.remove, current):
        with pytest.raises(emad.Error) as refusal:
            call(NAME, run=run)
        said.append(str(refusal.value))
    assert all(said) and not any(map(commands_in, said))


# ---- starting and stopping ----


def test_a_daemon_that_is_started_as_told_has_the_saved_runs(shell: Shell, process: DaemonProcess) -> None:
    shell.add_namesake(NAME)
    process.start()
    with emad.Client(process.url) as client:
        Job(shell, client, {}, [], process.url).train(3)
    process.stop()
    command = command_in(shell.run("emactl --timeout 0.1 list", EMAD_SOCKET=process.url).stderr)
    line = "exec " + command.replace("DIR", str(process.directory / "state"))
    process.process = subprocess.Popen(["sh", "-c", line], env=shell.environment, stderr=subprocess.DEVNULL)
    with emad.Client(process.url, WAIT_SECONDS) as client:
        assert client.show(NAME)["step"] == 3
    shell.assert_untouched()


def test_a_daemon_whose_disk_is_full_is_stopped_as_told(shell: Shell, tmp_path: Path) -> None:
    shell.add_namesake("net")
    with contextlib.closing(Disk(tmp_path)) as disk:
        started = shell.json("emactl start --json", EMAD_STATE_DIR=str(disk.state))
        try:
            disk.leave(0)
            with emad.Client(started["url"]) as client, client.trainer("net", weights(0)) as trainer:
                trainer.push(1, weights(1), wait=True)
            said = shell.run(f"emactl stop --socket {started['url']}").stderr
            shell.check(re.findall(r"'(kill \d+)'", said)[0])
            wait_gone(started["pid"])
        finally:
            (disk.path / "filler").unlink()
            shell.check("emactl --quiet stop", EMAD_STATE_DIR=str(disk.state))
            shutil.rmtree(Path(started["url"].removeprefix("ipc://")).parent, ignore_errors=True)
    shell.assert_untouched()


@pytest.mark.parametrize("setting", ["[http]\nhttp-token-file", "[network]\ntoken-file"])
def test_a_secret_is_protected_as_told(shell: Shell, process: DaemonProcess, setting: str) -> None:
    secret = process.directory / "my secret"
    secret.write_text("t" * 32 if "http" in setting else f"trainer {'t' * 32} push")
    secret.chmod(0o644)
    listen = "http-listen=" if "http" in setting else "listen=tcp://"
    process.configuration.write_text(f"{setting}={secret}\n{listen}127.0.0.1:{free_port()}\n")
    with pytest.raises(RuntimeError) as refusal:
        process.start()
    shell.check(re.findall("'(chmod .*)'", str(refusal.value))[0])
    process.start()
    secret.chmod(0o644)
    checks = json.loads(shell.run("emactl doctor --json", EMAD_SOCKET=process.url).stdout)["checks"]
    (fix,) = (check["fix"] for check in checks if check["verdict"] == "fail")
    assert fix.startswith("chmod ")
    shell.check(fix)
    assert secret.stat().st_mode & 0o777 == 0o640


def test_a_shared_memory_directory_is_protected_as_told(shell: Shell, process: DaemonProcess) -> None:
    segments = process.directory / "my segments"
    segments.mkdir()
    segments.chmod(0o777)
    process.configuration.write_text(f"[daemon]\nsegments-dir={segments}\n")
    with pytest.raises(RuntimeError) as refusal:
        process.start()
    shell.check(re.findall("'(chmod .*)'", str(refusal.value))[0])
    process.start()
    assert segments.stat().st_mode & 0o777 == 0o700


def test_a_batch_jobs_daemon_is_stopped_as_told(job: Job) -> None:
    job.emactl("stop")
    started = job.shell.json("emactl start --json", SLURM_JOB_ID="7", **job.variables)
    try:
        find, stop = commands_in(job.emactl("stop").stderr)
        assert started["url"] in job.shell.check(find).stdout
        job.shell.check(stop.replace("ADDRESS", started["url"]))
        wait_gone(started["pid"])
    finally:
        job.shell.check("emactl --quiet stop", SLURM_JOB_ID="7", **job.variables)


# ---- doctor ----


def test_doctor_names_the_file_that_decides_and_restarts_the_jobs_daemon(job: Job) -> None:
    drop_in = Path(job.variables["XDG_CONFIG_HOME"], "emad/emad.conf.d/memory.conf")
    drop_in.parent.mkdir(parents=True)
    drop_in.write_text("[limits]\nmemory-max=1000T\n")
    job.emactl("stop")
    job.emactl("start")
    ((setting, file, command),) = re.findall(r"set (\S+) under \[limits\] in ([^:]+).*then: (.*)", job.fix("memory"))
    Path(file).write_text(f"[limits]\n{setting}\n")
    job.shell.check(command)
    job.emactl("start")
    status = json.loads(job.emactl("status", "--json").stdout)
    assert status["memory_bytes_max"] == int(setting.removeprefix("memory-max=").removesuffix("M")) << 20


@pytest.mark.parametrize("state", ["running", "suspended", "ended"])
def test_doctor_suggests_systemctl_only_for_the_service(shell: Shell, process: DaemonProcess, state: str) -> None:
    process.configuration.write_text("[limits]\nmemory-max=1000T\n")
    process.start()
    if state == "suspended":
        process.signal(signal.SIGSTOP)
    if state == "ended":
        process.stop()
    timeout = WAIT_SECONDS if state == "running" else 0.1
    said = shell.run(f"emactl doctor --timeout {timeout} --socket {process.url}")
    assert said.returncode == 1 and "systemctl " not in said.stdout and "/etc/emad" not in said.stdout
