"""Averages whose training has ended live on disk alone: they cost the next training nothing, and come back when they are asked for."""

import json
import subprocess
import urllib.error
import urllib.request

import emad
import numpy as np
import pytest
from conftest import WAIT_SECONDS, DaemonProcess
from ports import free_port

WEIGHTS = {"w": np.ones((1 << 20) // 4, np.float32)}
PROFILES = {"ema": "constant:decay=0.5"}


@pytest.fixture
def process(tmp_path):
    made = DaemonProcess(tmp_path)
    yield made
    made.kill()


def settings(process, text):
    process.configuration.write_text(text)


def run(client, name, value=1.0, **options):
    """A training of one step, which ends."""
    with client.trainer(name, WEIGHTS, profiles=PROFILES, **options) as trainer:
        trainer.push(1, {"w": np.full_like(WEIGHTS["w"], value)}, wait=True)


def rows(client):
    return {row["model"]: row for row in client.list()["models"]}


def bytes_read(process):
    with open(f"/proc/{process.process.pid}/io") as file:
        return next(int(line.split()[1]) for line in file if line.startswith("rchar"))


def test_a_start_reads_no_averages_and_a_reader_gets_the_one_it_asks_for(process):
    process.start()
    with emad.Client(process.url, timeout=WAIT_SECONDS) as client:
        for number in range(10):
            run(client, f"run{number}/net", number)
    assert process.stop() == 0
    process.start()
    with emad.Client(process.url, timeout=WAIT_SECONDS) as client:
        client.ping()
        assert bytes_read(process) < 1 << 20
        found = rows(client)
        assert sorted(found) == [f"run{number}/net" for number in range(10)]
        assert all(row["state"] == "disk" and row["memory_bytes"] == 0 and row["step"] == 1 for row in found.values())
        assert all(row["disk_bytes"] > 1 << 20 for row in found.values())
        with client.view("run7/net", "ema") as view:
            assert view["w"][0] == 4
        assert [name for name, row in rows(client).items() if row["state"] == "memory"] == []
        assert 1 << 20 < bytes_read(process) < 5 << 20


def test_trainings_do_not_lack_the_memory_of_those_that_have_ended(process):
    settings(process, "[limits]\nmemory-max=10M\n")
    process.start()
    with emad.Client(process.url, timeout=WAIT_SECONDS) as client:
        for number in range(8):
            run(client, f"run{number}/net", number)
        # No average was lost, though no checkpoint was due.
        for number in range(8):
            with client.view(f"run{number}/net", "ema") as view:
                assert view["w"][0] == (1 + number) / 2
        # Models in use do not give way.
        first, second = (client.trainer(name, WEIGHTS, profiles=PROFILES) for name in "ab")
        with first, second, pytest.raises(emad.OutOfMemoryError, match="memory-max"):
            client.trainer("c", WEIGHTS, profiles=PROFILES)


def test_a_start_that_is_refused_leaves_all_room_to_a_smaller_one(process):
    settings(process, "[limits]\nmemory-max=10M\n")
    process.start()
    with emad.Client(process.url, timeout=WAIT_SECONDS) as client:
        for _ in range(3):
            with pytest.raises(emad.OutOfMemoryError, match="memory-max"):
                client.trainer("net", {"w": np.ones(1 << 20, np.float32)}, profiles=PROFILES)
            assert not rows(client)
        with client.trainer("net", {"w": np.ones(1 << 19, np.float32)}, profiles=PROFILES) as trainer:
            assert not trainer.resumed


def test_a_model_whose_checkpoints_are_unmounted_does_not_begin_anew(process):
    process.start()
    with emad.Client(process.url, timeout=WAIT_SECONDS) as client:
        run(client, "net", 3)
    assert process.stop() == 0
    process.start()
    there = process.directory / "state" / "checkpoints"
    with emad.Client(process.url, timeout=WAIT_SECONDS) as client:
        there.rename(process.directory / "elsewhere")
        with pytest.raises(emad.BusyError, match="'checkpoints' is missing.*Mount it again"):
            client.trainer("net", WEIGHTS, profiles=PROFILES)
        (process.directory / "elsewhere").rename(there)
        with client.trainer("net", WEIGHTS, profiles=PROFILES) as trainer:
            assert trainer.resumed


def test_a_download_waits_until_the_average_is_read(process):
    port = free_port()
    settings(process, f"[http]\nhttp-listen=127.0.0.1:{port}\n")
    process.start()
    with emad.Client(process.url, timeout=WAIT_SECONDS) as client:
        run(client, "net", 3)
        run(client, "other", 3)
    assert process.stop() == 0
    (damaged,) = (process.directory / "state" / "checkpoints" / "other").glob("*/ema.safetensors")
    damaged.write_bytes(b"")
    process.start()
    with urllib.request.urlopen(
        f"http://127.0.0.1:{port}/v1/models/net/ema.safetensors", timeout=WAIT_SECONDS
    ) as answer:
        assert np.frombuffer(answer.read()[-4:], np.float32)[0] == 2
    with pytest.raises(urllib.error.HTTPError) as failure:
        urllib.request.urlopen(f"http://127.0.0.1:{port}/v1/models/other", timeout=WAIT_SECONDS)
    assert failure.value.code == 404


def test_unnamed_models_stay_below_their_limit_and_named_ones_stay(process):
    settings(process, "[checkpoint]\nunnamed-max=3M\n")
    process.start()
    with emad.Client(process.url, timeout=WAIT_SECONDS) as client:
        run(client, "named")
        for number in range(5):
            run(client, f"Net-{number}", unnamed=True)
    assert process.stop() == 0
    process.start()
    with emad.Client(process.url, timeout=WAIT_SECONDS) as client:
        client.list()
        process.logged("(unnamed-max=)", 3)
    assert process.stop() == 0
    process.start()
    with emad.Client(process.url, timeout=WAIT_SECONDS) as client:
        assert sorted(rows(client)) == ["Net-3", "Net-4", "named"]


def test_the_default_limits_take_no_named_run_and_no_better_score(process):
    def train(name, losses, start_step=0, **options):
        with client.trainer(name, WEIGHTS, profiles=PROFILES, **options) as trainer:
            for step, loss in enumerate(losses, start_step + 1):
                trainer.push(step, WEIGHTS, wait=True)
                with client.view(name) as view:
                    view.score(loss=loss)
                client.checkpoint(name)

    process.start()
    with emad.Client(process.url, timeout=WAIT_SECONDS) as client:
        for length in (4, 1, 2, 1):
            train("rerun", [1] * length, resume="never")
        for name, abandoned in (("worse", 7), ("better", 1)):
            train(name, [5, abandoned])
            client.rollback(name, 1)
            train(name, [6, 6], 1)
        train("Net-1", [1], unnamed=True)
    assert process.stop() == 0
    archived = (process.directory / "state" / "checkpoints").glob("rerun%%old-*")
    assert [len(list(path.glob("0*"))) for path in archived] == [1, 1, 1]
    settings(process, "[checkpoint]\nunnamed-age=1ms\n")
    process.start()
    with emad.Client(process.url, timeout=WAIT_SECONDS) as client:
        client.list()
        process.logged("(unnamed-age=)", 2)
    assert process.stop() == 0
    process.start()
    with emad.Client(process.url, timeout=WAIT_SECONDS) as client:
        left = {name: len(client.history(name)["archived"]) for name in rows(client)}
    assert left == {"rerun": 3, "worse": 0, "better": 1}


def test_emactl_shows_what_is_on_disk_and_gives_it_back(process, emactl):
    def ask(*arguments):
        result = subprocess.run(
            [emactl, "--socket", process.url, *arguments], check=False, capture_output=True, text=True
        )
        assert result.returncode == 0, result.stderr
        return result.stdout

    process.start()
    with emad.Client(process.url, timeout=WAIT_SECONDS) as client:
        for value in range(4):
            run(client, "net", value, resume="never")
            client.checkpoint("net")
        run(client, "other")
    assert process.stop() == 0
    process.start()
    assert "ARCHIVED" in ask("list")
    net, other = sorted((json.loads(line) for line in ask("list", "--json").splitlines()), key=lambda row: row["model"])
    # Three archived runs and the current one, of a little more than 1 MiB each.
    assert 3 << 20 < net["aside_bytes"] < 4 << 20 < net["disk_bytes"] < 5 << 20 and other["aside_bytes"] == 0
    assert json.loads(ask("remove", "net", "--json"))["freed_disk_bytes"] == net["disk_bytes"]
    assert "of disk freed" in ask("remove", "other")
    assert ask("list", "--quiet") == "" and list((process.directory / "state" / "checkpoints").iterdir()) == []
