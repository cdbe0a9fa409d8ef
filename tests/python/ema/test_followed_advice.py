# ruff: noqa: F811
"""The commands and arguments that the Python package suggests work as printed, and on the job's own run."""

from __future__ import annotations

import ast
import contextlib
import copy
import functools
import os
import re
import shlex
import shutil
import signal
import warnings
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import emad
import emad.migrate
import emad.torch
import numpy as np
import pytest
import torch
from advice import Shell, command_in, commands_in, shell  # noqa: F401
from conftest import WAIT_SECONDS, DaemonProcess
from ema_classes import KINDS, Training, own_function
from emad._base.abi import CClientOptions
from emad._base.commands import daemon_variables, emactl_command
from emad._group.stored_shards import _former
from ports import free_port
from test_disk_warnings import break_disk, told
from test_network import Secure, token_files  # noqa: F401
from test_own_daemon import sockets_of
from users_script import Script, whole

NAMES = ["net", "my runs/net", "-lr 0.1"]
WEIGHTS = {"w": np.zeros(2**15, np.float32)}

# Each job leaves a line with `emactl remove`, as a large one does.
JOB = """
import sys, emad, emad._base.disk_usage, emad._base.on_disk, numpy
emad._base.disk_usage._SIZEABLE_BYTES = 0
emad._base.disk_usage._ANSWER_SECONDS = emad._base.on_disk._PATIENCE_SECONDS = 240
weights = {"w": numpy.zeros(2**15, "f4")}
with emad.Client(*sys.argv[1:], timeout=240) as client, client.trainer("net", weights) as trainer:
    trainer.push(1, weights, wait=True)
"""


@pytest.fixture(autouse=True)
def patient(monkeypatch: pytest.MonkeyPatch) -> None:
    """On a busy machine, a message would otherwise lack the parts for which the daemon is asked."""
    for limit in (
        "_base.on_disk._PATIENCE_SECONDS",
        "_base.disk_usage._ANSWER_SECONDS",
        "_ema.schedules._ANSWER_SECONDS",
    ):
        monkeypatch.setattr(f"emad.{limit}", WAIT_SECONDS)
    monkeypatch.setattr("emad._base.disk_usage._SIZEABLE_BYTES", 0)


@pytest.fixture
def client(own_daemon: DaemonProcess) -> Iterator[emad.Client]:
    with emad.Client(own_daemon.url) as opened:
        yield opened


def train(client: emad.Client, name: str, steps: int = 1) -> None:
    with client.trainer(name, WEIGHTS, resume="never") as trainer:
        trainer.push(steps, WEIGHTS, wait=True)


def names_at(client: emad.Client) -> list[str]:
    return [row["model"] for row in client.list()["models"]]


def profiles_of(client: emad.Client, name: str) -> list[str]:
    return [row["specification"] for row in client.show(name)["profiles"]]


def refusal_of(ema: object, attribute: str, value: object) -> str:
    with pytest.raises(AttributeError) as refusal:
        setattr(ema, attribute, value)
    return str(refusal.value)


# ---- the address ----


@pytest.mark.parametrize("name", NAMES)
def test_remove_deletes_the_run_of_the_scripts_daemon(shell, client, caplog, name):
    shell.add_namesake(name)
    train(client, "other")
    train(client, name)
    shell.follow(told(caplog)[-1], " remove ")
    assert names_at(client) == ["other"]


@pytest.mark.parametrize("scheme", ["", "ipc://"])
def test_a_relative_socket_is_found_from_another_directory(shell, tmp_path, monkeypatch, caplog, scheme):
    shell.add_namesake("net")
    directory = tmp_path / "it's `a` $b"
    directory.mkdir()
    daemon = DaemonProcess(directory)
    daemon.start()
    with contextlib.ExitStack() as stack:
        stack.callback(daemon.kill)
        monkeypatch.chdir(directory)
        client = stack.enter_context(emad.Client(f"{scheme}emad.sock"))
        train(client, "net")
        shell.follow(told(caplog)[-1], " remove ")
        assert names_at(client) == []


@pytest.mark.long
@pytest.mark.parametrize("is_in_environment", [False, True])
def test_a_remote_daemon_gets_its_token_and_certificates(
    shell,
    tmp_path,
    token_files,
    monkeypatch,
    caplog,
    is_in_environment,
):
    shell.add_namesake("net")
    secure = Secure(tmp_path, token_files, mutual=True)
    daemon = DaemonProcess(tmp_path, secure.settings.replace("0.0.0.0", "127.0.0.1"))
    files = secure.tokens["trainer"], secure.authority.certificate, *secure.authority.sign("client")
    monkeypatch.chdir(tmp_path)
    options = dict(zip(("token_file", "tls_ca", "tls_certificate", "tls_key"), map(os.path.relpath, files)))
    options |= {"tls_name": "localhost", "url": f"tls+tcp://user:secret@127.0.0.1:{secure.port}"}
    for key in list(options) if is_in_environment else ():
        monkeypatch.setenv("EMAD_SOCKET" if key == "url" else f"EMAD_{key.upper()}", options.pop(key))
    daemon.start()
    with contextlib.ExitStack() as stack:
        stack.callback(daemon.kill)
        client = stack.enter_context(emad.Client(**options))
        train(client, "net")
        assert "secret" not in told(caplog)[-1]
        shell.follow(told(caplog)[-1], " remove ")
        assert names_at(client) == []


@pytest.mark.long
@pytest.mark.parametrize(
    ("variable", "below", "url"),
    [("EMAD_STATE_DIR", "", ""), ("XDG_STATE_HOME", "emad", ""), ("EMAD_STATE_DIR", "node-1", "node://1")],
)
def test_a_jobs_variables_lead_to_its_own_state_directory(shell, tmp_path, variable, below, url):
    shell.add_namesake("net")
    state = tmp_path / "job 1" / below
    try:
        said = shell.check(f"python3 -c {shlex.quote(JOB)} {url}", **{variable: str(tmp_path / "job 1")}).stderr
        assert list(state.glob("checkpoints/net/*/*.safetensors"))
        shell.follow(said, " remove ")
        assert not list(state.glob("checkpoints/net/*/*.safetensors"))
    finally:
        shell.check("emactl --quiet stop", EMAD_STATE_DIR=str(state))
        shutil.rmtree(sockets_of(str(state)), ignore_errors=True)


@pytest.mark.long
def test_with_the_defaults_a_command_has_no_address(shell):
    said = shell.check(f"python3 -c {shlex.quote(JOB)}").stderr
    assert commands_in(said) == ["emactl prune net", "emactl remove net"]


@pytest.mark.parametrize(("is_per_user", "expected"), [(True, "EMAD_SOCKET=node://0 EMAD_STATE_DIR=/s "), (False, "")])
def test_beside_a_service_the_command_names_the_daemon_that_has_the_run(monkeypatch, tmp_path, is_per_user, expected):
    monkeypatch.setattr("emad._base.commands._SERVICE", tmp_path)
    monkeypatch.setattr(os, "environ", {"EMAD_STATE_DIR": "/s", "EMAD_TOKEN_FILE": "/t"})
    variables = daemon_variables(None, CClientOptions(), is_per_user)
    assert emactl_command(variables, "remove", ["net"]) == f"{expected}emactl remove net"


def test_a_client_connects_although_its_working_directory_is_gone(own_daemon, monkeypatch):
    (directory := own_daemon.directory / "gone").mkdir()
    monkeypatch.chdir(directory)
    directory.rmdir()
    with emad.Client("../emad.sock") as client:
        assert client.ping().pid == own_daemon.process.pid


def test_start_brings_back_the_daemon_of_a_former_node(shell):
    url, job = f"tcp://127.0.0.1:{free_port()}", {"XDG_CONFIG_HOME": str(shell.home / "job")}
    (shell.home / "job/emad").mkdir(parents=True)
    settings = f"[daemon]\nstate-dir={shell.home}/runs\n[network]\nlisten={url}\nanonymous=read\n"
    (shell.home / "job/emad/emad.conf").write_text(settings)
    shell.add_namesake("net")
    shell.check(f"python3 -c {shlex.quote(JOB)} && emactl stop", **job)
    with pytest.raises(emad.AwayError) as refusal:
        _former(url, 0.1)
    try:
        shell.check(command_in(str(refusal.value), "start"), **job)
        with _former(url, WAIT_SECONDS) as former, former.view("net") as view:
            assert list(view) == ["w"]
    finally:
        shell.check("emactl stop", **job)
        shutil.rmtree(sockets_of(f"{shell.home}/runs"), ignore_errors=True)
    shell.assert_untouched()


def test_start_brings_back_the_default_daemon_with_its_runs(shell):
    shell.add_namesake("net")
    shell.check("emactl stop")
    shell.check(command_in(shell.run("emactl --timeout 0.1 ping").stderr, "start"))
    with emad.Client(shell.url) as client:
        assert client.show("net")["step"] == 1


# ---- the disk ----


@pytest.mark.parametrize("name", NAMES)
def test_checkpoint_saves_the_run_once_the_disk_works(shell, own_daemon, client, caplog, name):
    shell.add_namesake(name)
    break_disk(own_daemon)
    train(client, name, steps=7)
    (text,) = [text for text in told(caplog) if "not on disk" in text]
    assert shell.run(command_in(text, "emactl checkpoint")).returncode != 0
    (own_daemon.directory / "state/checkpoints").unlink()
    shell.follow(text, "emactl checkpoint")
    assert client.show(name)["checkpoint"]["step"] == 7


@pytest.mark.parametrize(("limit", "expected"), [(2**21, ["1.8 MiB", "2.0 MiB"]), (2**49, [])])
def test_the_first_report_names_the_users_limit_if_that_decides(tmp_path, caplog, limit, expected):
    daemon = DaemonProcess(tmp_path, f"[limits]\ndisk-max-per-user={limit}\n")
    daemon.start()
    with contextlib.ExitStack() as stack:
        stack.callback(daemon.kill)
        client = stack.enter_context(emad.Client(daemon.url))
        train(client, "earlier")
        train(client, "net")
    text = next(text for text in told(caplog) if text.startswith("net"))
    assert re.findall(r"(?:store another|user to) (\S+ MiB)", text) == expected
    assert ("free" in text) == (not expected)


@pytest.mark.long
def test_a_rerun_under_another_name_says_that_the_users_limit_is_the_cause(tmp_path, recwarn):
    daemon = DaemonProcess(tmp_path, "[limits]\ndisk-max-per-user=1\n")
    daemon.start()
    with contextlib.ExitStack() as stack:
        stack.callback(daemon.kill)
        for seed in 0, 1:
            Training("ModelEMA", seed, name="net", url=daemon.url).train(2).ema.close()
    (text,) = [str(one.message) for one in recwarn if "net-2" in str(one.message) and one.category is emad.UsageWarning]
    assert "disk-max-per-user" in text


# ---- archived runs ----


@pytest.mark.parametrize("name", NAMES)
def test_rollback_restores_the_run_that_a_rerun_has_archived(shell, client, caplog, name):
    shell.add_namesake(name)
    for seed, steps in (0, 3), (1, 2):
        Training("ModelEMA", seed, name=name, client=client).train(steps).ema.close()
    shell.follow(" ".join(told(caplog)), "rollback")
    assert client.show(name)["step"] == 3


@pytest.mark.parametrize(
    ("dtype", "last", "options"), [(torch.float16, 8, {"updates": 8}), (None, 10, {"updates": 8, "rewind": "back"})]
)
def test_a_job_that_has_started_a_new_ema_continues_the_restored_run(shell, client, recwarn, dtype, last, options):
    shell.add_namesake("net")
    first = Script(client, "net")
    checkpoint = first.train(1, 8)
    first.train(9, last)
    first.end()
    checkpoint["model"] = {key: value.to(dtype) for key, value in checkpoint["model"].items()}
    thrown_away = Script(client, "net", checkpoint=copy.deepcopy(checkpoint))
    thrown_away.train(9, 9)
    thrown_away.end()
    text = " ".join(str(one.message) for one in recwarn)
    assert all(f"{key}=" in text.partition("Once that run is restored")[2] for key in options)
    shell.follow(text, "rollback")
    resumed = Script(client, "net", checkpoint=checkpoint, **options)
    resumed.train(9, 11)
    torch.testing.assert_close(resumed.end(), whole(client, "net", 11), rtol=0, atol=2e-3)


def test_rollback_restores_a_checkpoints_run_that_the_job_could_not(shell, client, monkeypatch, recwarn):
    def refuse(*_: object) -> None:
        raise emad.BusyError("not now")

    shell.add_namesake("net")
    first = Training("ModelEMA", name="net", client=client).train(3)
    state, run = first.saved(), client.history("net")["run"]["id"]
    first.ema.close()
    Training("ModelEMA", 1, name="net", client=client).train(2).ema.close()
    monkeypatch.setattr("emad._ema.session.Session.bring_back", refuse)
    job = Training("ModelEMA", name="net", client=client)
    with job.ema:
        job.ema.load_state_dict(state)
        job.train(1)
    shell.follow(" ".join(str(one.message) for one in recwarn), run)
    assert client.show("net")["step"] == 3


# ---- specifications ----


@pytest.mark.parametrize("steps", [0, 3])
@pytest.mark.parametrize(
    ("make", "changes"),
    [
        (functools.partial(emad.torch.ModelEMA, tau=5, precision="f64"), {"decay": 0.5}),
        (functools.partial(emad.torch.ModelEMA, profiles={"slow": "swa"}, updates=7), {"tau": 3, "decay": 0.5}),
        (
            functools.partial(emad.torch.ModelEmaV3, use_warmup=True, exclude_buffers=True),
            {"decay": 0.5, "min_decay": 0.1, "update_after_step": 2, "warmup_gamma": 2, "warmup_power": 0.5},
        ),
        (functools.partial(emad.torch.ModelEmaV3), {"use_warmup": True}),
        (
            functools.partial(emad.torch.EMA, update_every=2, ignore_names={"bias"}),
            {"beta": 0.5, "inv_gamma": 2, "power": 0.5, "min_value": 0.1},
        ),
        (
            lambda model, decay=0.9, **more: emad.torch.ExponentialMovingAverage(model.parameters(), decay, **more),
            {"decay": 0.5},
        ),
    ],
)
def test_the_command_for_an_assignment_changes_only_that_value(
    shell,
    client,
    make: Callable[..., Any],
    changes,
    steps,
):
    def update(ema: Any, first: int, count: int) -> None:
        for step in range(first + 1, first + count + 1):
            arguments = {"ModelEMA": [model], "ModelEmaV3": [model, step]}.get(type(ema).__name__, [])
            ema.update(*arguments)
        if count:
            ema.flush()

    shell.add_namesake("-a b")
    model = torch.nn.BatchNorm1d(2)
    with make(model, name="-a b", client=client) as ema, make(model, name="b", client=client, **changes) as expected:
        update(ema, 0, steps)
        for attribute, value in changes.items():
            shell.follow(refusal_of(ema, attribute, value))
        update(ema, steps, 2)
        update(expected, 0, steps + 2)
        assert profiles_of(client, "-a b") == profiles_of(client, "b")


@pytest.mark.parametrize(("attribute", "value"), [("decay", 2), ("decay", None), ("tau", "long"), ("tau", 5)])
def test_an_assignment_that_no_command_can_make_gets_none(client, attribute, value):
    with emad.torch.ModelEMA(torch.nn.Linear(1, 1), schedule="constant", name="net", client=client) as ema:
        assert commands_in(refusal_of(ema, attribute, value)) == []


def test_an_assignment_does_not_wait_for_a_daemon_that_hangs(own_daemon, monkeypatch):
    monkeypatch.undo()
    with emad.torch.ModelEMA(torch.nn.Linear(1, 1), url=own_daemon.url, timeout=100 * WAIT_SECONDS) as ema:
        own_daemon.signal(signal.SIGSTOP)
        assert commands_in(refusal_of(ema, "decay", 0.5)) == []
        own_daemon.signal(signal.SIGCONT)


def late_start(kind: str, client: emad.Client, **options: Any) -> str:
    """Returns the warning of an EMA that is created in the middle of training."""
    job = Training(kind, client=client)
    job.ema.close()
    job.step()
    with pytest.warns(emad.ResumeWarning) as warned, job.make(name="late", **options) as job.ema:
        job.train(1)
    (text,) = [str(one.message) for one in warned if "averaging late" in str(one.message)]
    return text


@pytest.mark.parametrize(
    ("kind", "options"),
    [
        *((kind, {}) for kind in KINDS),
        ("ModelEMA", {"precision": "f64", "schedule": "yolo:decay=0.9,tau=2;copy=0.bias"}),
        ("ModelEMA", {"profiles": {"slow": "swa"}}),
        ("AveragedModel", {"use_buffers": True}),
        ("ModelEmaV3", {"exclude_buffers": True}),
        ("EMA", {"ignore_names": {"0.bias"}, "param_or_buffer_names_no_ema": {"1.bias"}}),
    ],
)
def test_the_argument_for_a_late_start_changes_only_the_start(client, kind, options):
    key, value = re.search(r"as in (\w+)=(.*)", late_start(kind, client, **options)).groups()
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        Training(kind, name="net", client=client, **options | {key: ast.literal_eval(value)}).train(1).ema.close()
    found = profiles_of(client, "net")
    assert "begin=1000" in found[0]
    # With schedule=, AveragedModel repeats use_buffers=1 as a rule.
    assert [re.sub(r"(?<=use_buffers=1),begin=1000;average=\*|,begin=1000", "", one) for one in found] == profiles_of(
        client, "late"
    )


@pytest.mark.parametrize("options", [{"avg_fn": own_function}, {"profiles": {"ema": "swa"}}])
def test_a_late_start_suggests_no_schedule_where_that_does_not_decide(client, options):
    assert "schedule=" not in late_start("AveragedModel", client, **options)


def test_the_profile_for_an_import_drops_each_tensor_with_nan_and_keeps_the_rules(client):
    nan, profile = torch.full((1,), torch.nan), "slow=constant:decay=0.5;copy=*"
    loaded = emad.migrate.load({"w": torch.ones(1), "m[0]": nan, "m0": torch.ones(1), "it's": nan})
    for _ in range(2):
        with pytest.raises(emad.ArgumentError) as refusal:
            emad.migrate.start(client, "net", loaded, profile=profile, updates=1)
        profile = ast.literal_eval(str(refusal.value).partition("(--profile) to ")[2])
    emad.migrate.start(client, "net", loaded, profile=profile, updates=1)
    with client.view("net", "slow") as view:
        assert set(view) == {"w", "m0"}
    assert profiles_of(client, "net")[0].endswith(";copy=*")


# ---- files ----


@pytest.mark.long
def test_files_with_other_keys_can_be_merged_after_the_suggested_conversion(shell):
    for value, (file, key) in enumerate([("a.pt", "model"), ("b.pt", "net")]):
        torch.save({key: {"weight": torch.full((1, 1), float(value))}}, shell.home / file)
    command = command_in(shell.run("emactl merge a.pt b.pt -o mean.pt").stderr)
    for file in "a.pt", "b.pt":
        shell.check(command.replace("FILE", file))
    shell.check("emactl merge a.pt.safetensors b.pt.safetensors -o mean.safetensors")
    assert emad.migrate.load(Path(shell.home, "mean.safetensors")).tensors["weight"] == 0.5
