"""Limits of the system that the daemon and its clients meet: each message names the cause, the numbers and the way out."""

import json
import os
import re
import resource
import secrets
import subprocess
from concurrent.futures import ThreadPoolExecutor, wait
from contextlib import ExitStack, closing
from ctypes import byref, c_void_p
from pathlib import Path

import emad
import numpy as np
import pytest
from conftest import SWEEPS_WHOLE, WAIT_SECONDS, DaemonProcess, told
from emad._base.abi import CTensor
from ports import free_port
from tight_disk import Disk

WEIGHTS = {"w": np.ones(4, np.float32)}
PROFILES = {"ema": "constant:decay=0.5"}


@pytest.fixture
def process(tmp_path):
    made = DaemonProcess(tmp_path, "[checkpoint]\n")
    yield made
    made.kill()


def limited(name, limit):
    """The command that starts a program under a limit."""
    return "prlimit", f"--{name}={limit}:{limit}"


def models_make(client, names):
    for name in names:
        with client.trainer(name, WEIGHTS, profiles=PROFILES) as trainer:
            trainer.push(1, WEIGHTS, wait=True)


def test_readers_leave_address_space_for_another_model(process):
    weights = {"w": np.ones(1 << 18, np.float32)}
    process.configuration.write_text(process.configuration.read_text() + "[limits]\nlease-min=1h\n")
    process.start()
    with emad.Client(process.url) as client, client.trainer("read", weights) as trainer, ExitStack() as views:
        for step in 1, 2, 3:
            trainer.push(step, weights, wait=True)
            views.enter_context(client.view("read"))
        used = int(Path(f"/proc/{process.process.pid}/statm").read_text().split()[0]) * resource.getpagesize()
        resource.prlimit(process.process.pid, resource.RLIMIT_AS, (used * 5 // 4,) * 2)
        with pytest.raises(emad.TimeoutError):
            trainer.push(4, weights, wait=True, timeout=0.2)
        assert len(client.show("read")["slots"]) == 3


@pytest.mark.long
def test_a_close_that_waits_for_readers_names_them(process, caplog):
    process.configuration.write_text(process.configuration.read_text() + "[limits]\nslots=3\nlease-min=1h\n")
    process.start()
    with emad.Client(process.url) as client, emad.Client(process.url) as reader, ThreadPoolExecutor() as pool:
        trainer = client.trainer("read", WEIGHTS)
        with ExitStack() as views:
            for step in 1, 2, 3:
                trainer.push(step, WEIGHTS, wait=True)
                views.enter_context(reader.view("read"))
            trainer.push(4, WEIGHTS)
            closing = pool.submit(trainer.close)
            while (reader.show("read")["reader_wait_ms"] or 0) < 1000:
                assert not wait([closing], 0.05).done
        closing.result()
        assert reader.show("read")["step"] == 4
    assert caplog.text.count("readers of old versions") == 1


@pytest.mark.parametrize(("setting", "count"), [("slots=3", 3), ("", 16)])
def test_more_memory_is_advised_only_if_it_allows_more_versions(process, setting, count):
    process.configuration.write_text(process.configuration.read_text() + f"[limits]\n{setting}\nlease-min=1h\n")
    process.start()
    with emad.Client(process.url) as client, client.trainer("read", WEIGHTS) as trainer, ExitStack() as views:
        for step in range(1, count + 1):
            trainer.push(step, WEIGHTS, wait=True)
            views.enter_context(client.view("read"))
        trainer.push(count + 1, WEIGHTS)
        said = told(lambda seconds: trainer.flush(timeout=seconds), "readers of old versions")
        assert ("more memory" in str(said)) == (count < 16)


# ---- open files ------------------------------------------------------------------------------------------------------

NAMES = [f"run{number}/net" for number in range(30)]


@pytest.mark.long
def test_models_for_which_too_few_files_may_be_open_at_once_are_served_one_after_the_other(process):
    process.start()
    with emad.Client(process.url, timeout=WAIT_SECONDS) as client:
        models_make(client, NAMES)
    assert process.stop() == 0
    process.start(under=limited("nofile", 256))
    with emad.Client(process.url, timeout=WAIT_SECONDS) as client, ExitStack() as views:
        assert {(model["model"], model["updates"]) for model in client.list()["models"]} == {
            (name, 1) for name in NAMES
        }
        for name in NAMES:
            assert client.show(name)["step"] == 1
        # While as many models as fit are in use, whoever asks for another hears why it stays on disk.
        with pytest.raises(emad.LimitError, match="is on disk.*open files is too low.*is 256.*LimitNOFILE="):
            for name in NAMES:
                client.checkpoint(name)  # a view alone would be served from the file
                views.enter_context(client.view(name, "ema"))
        (left,) = client.status()["left_on_disk"]
        assert "LimitNOFILE=" in left["error"]
        process.logged("LimitNOFILE=")
        views.close()
        with client.trainer(left["model"], WEIGHTS, profiles=PROFILES) as trainer:
            trainer.push(2, WEIGHTS, wait=True)
        assert client.status()["left_on_disk"] == []
    assert process.stop() == 0
    process.start(under=limited("nofile", 1024))  # With a higher limit, as advised, all fit at once.
    with emad.Client(process.url, timeout=WAIT_SECONDS) as client, ExitStack() as views:
        for name in NAMES:
            client.checkpoint(name)
            views.enter_context(client.view(name, "ema"))


@pytest.mark.long
def test_segments_that_too_few_open_files_allow_wait_for_more(tmp_path, process):
    segments = tmp_path / "segments"
    process.configuration.write_text(f"[daemon]\nsegments-dir={segments}\n")
    process.start()
    with emad.Client(process.url, timeout=WAIT_SECONDS) as client:
        models_make(client, NAMES)
    process.kill()
    with pytest.raises(RuntimeError, match=r"the limit of 128 open files is too low to load them\. Raise it to \d+"):
        process.start(under=limited("nofile", 128))
    process.start()
    with emad.Client(process.url, timeout=WAIT_SECONDS) as client:
        assert {(model["model"], model["updates"]) for model in client.list()["models"]} == {
            (name, 1) for name in NAMES
        }


def test_the_daemon_raises_its_limit_of_open_files_and_says_what_it_allows(process, emactl):
    process.start(under=("prlimit", "--nofile=64:4096"))
    assert resource.prlimit(process.process.pid, resource.RLIMIT_NOFILE) == (4096, 4096)
    process.logged("4096 open files allow 1504 blocks of EMA memory and 512 connections")
    shown = subprocess.run(
        [emactl, "status", "--quiet", "--socket", process.url], capture_output=True, text=True, check=True
    ).stdout
    assert ["open", "files", "limit", "4096"] in map(str.split, shown.splitlines())


@pytest.mark.skipif(resource.getrlimit(resource.RLIMIT_NOFILE)[1] < 16384, reason="too few files may be open here")
@pytest.mark.sweep
@pytest.mark.long
def test_a_thousand_models_need_no_settings(process):
    names = {
        f"sweep/lr-{number}" for number in range(1000 if SWEEPS_WHOLE else 300)
    }  # the daemon opens several files for each
    process.start()
    with emad.Client(process.url, timeout=WAIT_SECONDS) as client:
        models_make(client, names)
    assert process.stop() == 0
    process.start()
    with emad.Client(process.url, timeout=WAIT_SECONDS) as client:
        assert {model["model"] for model in client.list()["models"] if model["updates"] == 1} == names


# ---- tensors ---------------------------------------------------------------------------------------------------------


def test_too_many_tensors_are_refused_before_any_is_described(client, name, monkeypatch):
    count = 250_001
    with pytest.raises(emad.LimitError) as from_library:  # the library looks at the number before it reads the list
        emad._library.check(
            client._library.emad_trainer_open(
                client._link.pointer(), name.encode(), (CTensor * 1)(), count, None, byref(c_void_p())
            )
        )
    monkeypatch.setattr("emad._push.arguments.Source", None)
    with pytest.raises(emad.LimitError) as caught:
        client.trainer(name, dict.fromkeys(map(str, range(count)), WEIGHTS["w"]))
    assert str(caught.value) == str(from_library.value) == "got 250001 tensors, but a model has at most 250000"


@pytest.mark.sweep
@pytest.mark.long
def test_the_daemon_and_the_tools_take_as_many_tensors_as_are_allowed(process, emactl, tmp_path):
    """EMAD_TEST_ALL=1 tries the whole number, otherwise the test takes a part of it."""
    count = 250_000 if SWEEPS_WHOLE else 10_000
    names = [f"model.layers.{i // 512}.experts.{i % 512}.weight" for i in range(count)]
    header = {name: {"dtype": "F32", "shape": [1], "data_offsets": [4 * i, 4 * i + 4]} for i, name in enumerate(names)}
    text, values = json.dumps(header).encode(), np.arange(count, dtype=np.float32)
    (tmp_path / "made.safetensors").write_bytes(len(text).to_bytes(8, "little") + text + values.tobytes())
    process.start()

    def run(*arguments, status=0):
        command = [emactl, "--timeout", str(WAIT_SECONDS), *map(str, arguments)]
        done = subprocess.run(
            command, env={**os.environ, "EMAD_SOCKET": process.url}, capture_output=True, text=True, check=False
        )
        assert done.returncode == status, done.stderr
        return json.loads(done.stdout)

    assert run("import", "wide", tmp_path / "made.safetensors", "--json")["tensors"] == count
    for _ in range(2):  # the second time the model comes from the disk
        run("export", "wide", "-o", tmp_path / "out.safetensors", "--json")
        assert run("verify", tmp_path / "out.safetensors", "--json")["tensors"] == count
        assert run("diff", "wide", tmp_path / "made.safetensors", "--json")["differing_tensors"] == 0
        with emad.Client(process.url, timeout=WAIT_SECONDS) as client, client.view("wide", tensors=names[1::2]) as view:
            assert (len(view), float(view[names[-1]][0])) == (count // 2, count - 1)
        assert process.stop() == 0
        process.start()


def train(client, name, steps=1, **options):
    with client.trainer(name, WEIGHTS, resume="never", **options) as trainer:
        for step in range(1, steps + 1):
            trainer.push(step, WEIGHTS, wait=True)
            if "profiles" in options and step % 5 == 0:
                client.checkpoint(name)  # A slow disk would skip snapshots.


@pytest.mark.long
def test_the_advised_interval_of_snapshots_serves_a_short_run(run, client, name):
    train(client, name)
    said = run("posthoc", name, "--std", 0.08, "-n").stderr
    interval = 100 * int(re.search(r"(\d+)%", said)[1]) // 100
    schedule = re.search(r"power:\S+=N", said)[0].replace("N", str(interval))
    train(client, name, 100, profiles={"ema": schedule})
    made = emad.posthoc(client.show(name)["posthoc_dirs"][0], None, std=0.08)
    assert len(made.parts) == 20 and made.error < 0.1


@pytest.mark.long
@pytest.mark.parametrize("cause", ["open views", "disk space"])
def test_a_finished_run_makes_room_once_its_cause_is_gone(tmp_path, cause):
    with closing(Disk(tmp_path)) as disk, ExitStack() as held:
        disk.start("[limits]", "models-max=1")
        if cause == "disk space":
            disk.leave(0)
            held.callback(disk.client.checkpoint, "first")
            held.callback((disk.path / "filler").unlink)
        with disk.client.trainer("first", WEIGHTS) as trainer:
            trainer.push(1, WEIGHTS, wait=True)
            if cause == "open views":
                held.enter_context(disk.client.view("first"))
        with pytest.raises(emad.LimitError, match=cause):
            train(disk.client, "second")
        held.close()
        train(disk.client, "second")


def test_a_hidden_section_counts_once_it_is_first_and_repeats_the_shared_settings(own_daemon):
    general, special = "[model *]\nstride=2\n", "[model vision/*]\npolicy=coalesce\n"
    found = []
    for settings in (general + special, special + general, special + "stride=2\n" + general):
        own_daemon.stop()
        own_daemon.configuration.write_text(settings)
        own_daemon.start()
        with emad.Client(own_daemon.url, WAIT_SECONDS) as client:
            train(client, f"vision/{len(found)}")
            shown = client.show(f"vision/{len(found)}")
        found.append((shown["policy"], shown["stride"]))
    assert found == [("block", 2), ("coalesce", 1), ("coalesce", 2)]


def test_a_daemon_listens_for_other_hosts_once_it_has_tokens(process, tmp_path):
    settings = f"[network]\nlisten=tcp://0.0.0.0:{free_port()}\n"
    process.configuration.write_text(settings)
    with pytest.raises(RuntimeError) as refusal:
        process.start()
    (tokens := tmp_path / "tokens").touch(0o600)
    tokens.write_text(f"job {secrets.token_hex(16)} push")
    process.configuration.write_text(settings + re.search(r"set (\S+=)", str(refusal.value))[1] + str(tokens))
    process.start()
