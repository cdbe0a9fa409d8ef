"""Messages that describe their way out in words: each test meets the problem, and then does what the message says."""

import contextlib
import re
import secrets

import emad
import pytest
from conftest import WAIT_SECONDS
from ports import free_port
from tight_disk import Disk, weights

pytestmark = pytest.mark.filterwarnings("ignore::emad.EmadWarning")


def train(client, name, steps=1, **options):
    with client.trainer(name, weights(0), resume="never", **options) as trainer:
        for step in range(1, steps + 1):
            trainer.push(step, weights(step), wait=True)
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
    with contextlib.closing(Disk(tmp_path)) as disk, contextlib.ExitStack() as held:
        disk.start("[limits]", "models-max=1")
        if cause == "disk space":
            disk.leave(0)
            held.callback(disk.client.checkpoint, "first")
            held.callback((disk.path / "filler").unlink)
        with disk.client.trainer("first", weights(0)) as trainer:
            trainer.push(1, weights(1), wait=True)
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


def test_a_daemon_listens_for_other_hosts_once_it_has_tokens(own_daemon, tmp_path):
    own_daemon.stop()
    settings = f"[network]\nlisten=tcp://0.0.0.0:{free_port()}\n"
    own_daemon.configuration.write_text(settings)
    with pytest.raises(RuntimeError) as refusal:
        own_daemon.start()
    (tokens := tmp_path / "tokens").touch(0o600)
    tokens.write_text(f"job {secrets.token_hex(16)} push")
    own_daemon.configuration.write_text(settings + re.search(r"set (\S+=)", str(refusal.value))[1] + str(tokens))
    own_daemon.start()
