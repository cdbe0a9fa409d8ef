"""A step means the current run's version, and the reports on stored runs add up without loading them."""

import json

import emad
import numpy as np
import pytest
from conftest import HTTP_SETTINGS, DaemonProcess, Web, on_terminal

PROFILES = {"ema": "constant:decay=0", "kept": "constant:decay=0.5,snapshot=4"}


@pytest.fixture
def process(tmp_path):
    process = DaemonProcess(tmp_path, HTTP_SETTINGS)
    process.start()
    yield process
    process.kill()


@pytest.fixture
def client(process):
    with emad.Client(process.url) as client:
        yield client


def restart(process):
    assert process.stop() == 0
    process.start()


def attempt(client, base, best, mark=None):
    """Trains 9 steps whose EMA is base + step. Returns the run's id."""
    with client.trainer("net", {"w": np.zeros(9, np.float32)}, profiles=PROFILES, resume="never") as trainer:
        for step in range(1, 10):
            trainer.push(step, {"w": np.full(9, base + step, np.float32)}, wait=True)
            if step == best:
                with client.view("net") as view:
                    view.score(accuracy=1)
            if step in (1, mark):
                client.checkpoint("net")
            if step == mark:
                client.keep_checkpoint("net", step)
    client.checkpoint("net")
    return client.history("net")["run"]["id"]


def value(client, name, **options):
    with client.view(name, **options) as view:
        return view["w"][0]


@pytest.mark.parametrize("is_on_disk", [False, True])
def test_a_step_of_an_earlier_attempt_is_read_only_by_the_name_in_the_error(process, client, is_on_disk):
    earlier = attempt(client, 100, best=3)
    attempt(client, 200, best=5, mark=2)
    if is_on_disk:
        restart(process)
    for name, options in (("net", {"step": 3}), ("net@3", {})):
        with pytest.raises(emad.NoVersionError, match=f"net@run-{earlier}@3"):
            value(client, name, **options)
    assert value(client, f"net@run-{earlier}@3") == value(client, "net", run=earlier, best="accuracy") == 103
    for step in (2, 5, 9):
        assert value(client, "net", step=step) == value(client, f"net@{step}") == 200 + step


def test_a_marked_version_keeps_its_name_but_is_no_step_of_the_next_run(client):
    earlier = attempt(client, 100, best=3)
    client.keep_checkpoint("net@3", 3)
    attempt(client, 200, best=5)
    assert value(client, "net@3") == 103
    with pytest.raises(emad.NoVersionError, match=earlier):
        value(client, "net", step=3)


def test_an_abandoned_step_is_not_served_from_the_slot_that_a_reader_holds(client):
    attempt(client, 100, best=3, mark=2)
    with client.view("net", tensors=["w"]) as held:
        with client.trainer(
            "net", {"w": np.zeros(9, np.float32)}, profiles=PROFILES, rewind="back", start_step=2
        ) as trainer:
            trainer.push(10, {"w": np.ones(9, np.float32)}, wait=True)
        with pytest.raises(emad.NoVersionError, match="archived run"):
            value(client, "net", step=9)
        assert held["w"][0] == 109


def test_reports_load_no_weights_and_say_what_a_loaded_run_says(process, client):
    attempt(client, 100, best=3)
    attempt(client, 200, best=5)
    restart(process)
    web, shown, history = Web(process), client.show("net"), client.history("net")
    assert web.json("/v1/models/net") == shown and web.json("/v1/recent/net")["age_ms"] == []
    assert client.status()["counters"]["models_recovered"] == 0
    assert shown["disk_bytes"] == history["disk_bytes"]
    with client.view("net") as view:
        view.score(accuracy=0)
    client.checkpoint("net")
    loaded = client.show("net")
    changed = {"memory_bytes", "slots", "scores", "checkpoint", "disk_bytes"}  # by the load and the score
    assert {key for key in loaded if loaded[key] != shown[key]} <= changed
    assert all(
        client.history("net")[key] == history[key] for key in ("step", "scored", "snapshots", "changes", "archived")
    )


def test_the_history_explains_the_size_in_the_list(process, client, run):
    attempt(client, 100, best=3)
    attempt(client, 200, best=5)
    client.remove_profile("net", "kept")
    restart(process)
    history, (row,) = client.history("net"), client.list()["models"]
    assert [(one["model"], one["best"]) for one in history["scored"]] == [("net@5", ["accuracy"])]
    files = [
        path.stat()
        for path in (process.directory / "state").glob("*/net*/**/*")
        if path.is_file() and path.name != ".reads"
    ]
    listed = sum(one["bytes"] for table in ("generations", "scored", "snapshots", "archived") for one in history[table])
    # A checkpoint and the scored version of its step are hard links to the same files.
    assert (
        listed
        == sum(one.st_size for one in files)
        > row["disk_bytes"]
        == sum({one.st_ino: one.st_size for one in files}.values())
    )
    printed = run("history", "net", url=process.url).stdout
    assert "that checkpoints share with versions" in printed
    assert "net@5" in printed and "on disk: " in printed and "other files" not in printed


@pytest.mark.parametrize("is_whole", [False, True])
def test_remove_reports_what_has_left_the_disk_and_what_stays(process, client, run, is_whole):
    def disk_bytes():
        files = (
            path for part in ("checkpoints", "snapshots") for path in (process.directory / "state" / part).rglob("*")
        )
        found = (path.stat() for path in files if path.is_file() and path.name != ".reads")
        return sum({one.st_ino: one.st_size for one in found}.values())

    earlier = attempt(client, 100, best=3, mark=2)
    attempt(client, 200, best=5)
    restart(process)
    before, command = disk_bytes(), ["remove", "net", *([] if is_whole else ["--run", earlier])]
    told = json.loads(run(*command, "--json", url=process.url).stdout)
    assert told["freed_disk_bytes"] == before - disk_bytes() > 0
    assert told["kept_disk_bytes"] == told["marked_bytes"] == client.history("net")["archived"][0]["bytes"]
    assert "marked" in run("remove", "net", "--run", earlier, url=process.url).stdout


def test_show_has_plain_titles_on_a_terminal_and_no_length_for_a_copy(process, client, run, emactl):
    with client.trainer(
        "net", {"w": np.zeros(9, np.float32)}, profiles={"own": "constant:decay=0;copy=*", "ema": "constant:decay=0.5"}
    ) as trainer:
        trainer.push(50, {"w": np.ones(9, np.float32)}, wait=True)
        assert [row["length"] is None for row in client.show("net")["profiles"]] == [True, False]
        assert {"EPOCH", "IMAGE"} <= set(run("show", "net", url=process.url).stdout.split())
        printed, _ = on_terminal(emactl, "--socket", process.url, "show", "net")
        assert "REGISTRATION" in printed and "EPOCH" not in printed
