"""Several users of one daemon: what each has stored, and that no limit takes from one for another's sake."""

import contextlib
import json
import os
import re
import shutil
import signal
import subprocess
import tempfile
import warnings
from pathlib import Path

import emad
import pytest
from conftest import HTTP_SETTINGS, WAIT_SECONDS, DaemonProcess, Web
from test_shared_state import until
from tight_disk import VERSION, weights
from users import ALICE, BOB, as_user, needs_root

pytestmark = needs_root

NAMES = {ALICE: "alice", BOB: "bob"}
EMA = "constant:decay=0.5"


class Host:
    """A daemon that every user reaches. Each user's runs have names that begin with that user's."""

    def __init__(self, directory):
        self.daemon, self.state = DaemonProcess(directory), directory / "state"

    def configure(self, limits="", checkpoint=""):
        settings = f"{HTTP_SETTINGS}[access]\nsocket-mode=0666\n[limits]\n{limits}\n[checkpoint]\n{checkpoint}\n"
        self.daemon.configuration.write_text(settings)

    def start(self, **settings):
        self.configure(**settings)
        self.daemon.start()

    @contextlib.contextmanager
    def client(self, uid):
        with as_user(uid), emad.Client(self.daemon.url, WAIT_SECONDS) as client:
            yield client

    def train(self, uid, name, steps=1, schedule=EMA, is_scored=False, **options):
        """Runs a job until its files are written or refused, and returns its warnings and a refusal."""
        name = f"{NAMES[uid]}-{name}"
        with warnings.catch_warnings(record=True) as heard, self.client(uid) as client:
            warnings.simplefilter("always")
            with client.trainer(name, weights(0), profiles={"ema": schedule}, resume="never", **options) as trainer:
                for step in range(1, steps + 1):
                    trainer.push(step, weights(step), wait=True)
                    if is_scored:
                        with client.view(name) as view:
                            view.score(accuracy=step)
                    until(lambda: not client.show(name)["snapshot_pending"])
            said = [str(warning.message) for warning in heard]
            try:
                client.checkpoint(name)
            except OSError as error:
                said.append(str(error))
            client.history(name)  # This waits for the deletions.
        return " ".join(said)

    def stored(self, uid):
        paths = [
            path for kind in ("checkpoints", "snapshots") for path in self.state.glob(f"{kind}/{NAMES[uid]}*/**/*")
        ]
        return sum(path.stat().st_size for path in paths if path.is_file() and path.name != ".reads")

    def runs(self, uid):
        return sorted({path.parent.name for path in self.state.glob(f"checkpoints/{NAMES[uid]}*/0*")})

    def metrics(self):
        text = Web(self.daemon).request("/metrics").text.decode()
        return {name: float(value) for name, value in re.findall(r"^(emad_\S+) (\S+)$", text, re.MULTILINE)}


@pytest.fixture
def host():
    with tempfile.TemporaryDirectory() as directory:
        os.chmod(directory, 0o755)
        made = Host(Path(directory))
        yield made
        made.daemon.kill()


def disk_limit(versions):
    return f"disk-max-per-user={int(versions * VERSION)}"


# ---- disk-max-per-user ----


@pytest.mark.parametrize("checkpoint", ["", "keep-free=0"])
def test_a_sweep_stops_at_its_users_limit_and_loses_no_run(host, checkpoint):
    host.start(limits=disk_limit(3.5), checkpoint=checkpoint)
    said = [host.train(BOB, index) for index in range(4)]
    assert host.runs(BOB) == ["bob-0", "bob-1", "bob-2"] and not any(said[:3])
    assert all(part in said[3] for part in ("disk-max-per-user", "1.0 MiB", "can delete runs"))
    assert not host.train(ALICE, "net") and host.runs(ALICE) == ["alice-net"]
    with host.client(BOB) as client:
        client.remove("bob-0")
        assert client.checkpoint("bob-3") == 1


def test_a_run_gives_up_its_spares_for_the_limit_and_leaves_no_reserve(host):
    host.start(limits=disk_limit(3.5))
    assert not host.train(BOB, "net", steps=6, is_scored=True)
    assert host.runs(BOB) == ["bob-net", "bob-net@6"] and host.stored(BOB) <= 3.5 * VERSION
    with host.client(BOB) as client:
        assert client.show("bob-net")["checkpoint"]["step"] == 6


def test_snapshots_obey_the_limit(host):
    host.start(limits=disk_limit(3.5))
    said = host.train(BOB, "net", steps=6, schedule=f"{EMA},snapshot=1")
    assert re.search("snapshot of .* was not written: .*disk-max-per-user", said)
    assert 2.5 * VERSION < host.stored(BOB) <= 3.5 * VERSION


@pytest.mark.filterwarnings("ignore::emad.DaemonWarning")
def test_writes_that_begin_together_share_the_limit(host):
    host.start(limits=disk_limit(3.5))
    with host.client(BOB) as client, contextlib.ExitStack() as stack:
        for index in range(8):
            stack.enter_context(client.trainer(f"bob-{index}", weights(0))).push(1, weights(1), wait=True)
        with as_user(os.getuid()):
            host.daemon.signal(signal.SIGUSR1)
            until(lambda: sum(bool(client.show(f"bob-{i}")["checkpoint"]["failures"]) for i in range(8)) == 5)
            until(lambda: len(host.runs(BOB)) == 3)


def test_a_limit_below_what_is_stored_holds_from_the_start_and_deletes_nothing(host):
    host.start()
    host.train(BOB, "old", steps=3, is_scored=True)
    host.daemon.stop()
    before = host.stored(BOB)
    host.start(limits=disk_limit(2))
    assert "disk-max-per-user" in host.train(BOB, "new") and host.stored(BOB) == before
    host.configure()
    host.daemon.signal(signal.SIGHUP)
    host.daemon.logged("reloaded")
    with host.client(BOB) as client:
        assert client.checkpoint("bob-new") == 1


# ---- the limits of all users together ----


@pytest.mark.long
@pytest.mark.parametrize("setting", ["unnamed-max", "ended-max"])
def test_a_limit_takes_from_the_user_who_has_most(host, setting):
    host.start()
    for uid, count in (ALICE, 3), (BOB, 8):
        for _ in range(count):
            host.train(uid, "net", unnamed=setting == "unnamed-max")
    host.daemon.stop()
    before = host.runs(ALICE)
    host.start(checkpoint=f"{setting}={int(7.5 * VERSION)}")
    with host.client(BOB) as client:
        client.list()
    until(lambda: len(host.runs(BOB)) == 4)
    assert host.runs(ALICE) == before


# ---- what the operator sees ----


@pytest.mark.long
def test_status_and_metrics_have_each_users_bytes(host, emactl):
    def status(*options):
        return subprocess.check_output([emactl, "--socket", host.daemon.url, "status", *options], text=True)

    def check():
        on_disk = {uid: host.stored(uid) for uid in NAMES if host.stored(uid)}
        assert {row["uid"]: row["disk_bytes"] for row in json.loads(status("--json"))["users"]} == on_disk
        assert all(host.metrics()[f'emad_user_disk_bytes{{uid="{uid}"}}'] == size for uid, size in on_disk.items())

    host.start(limits="disk-max-per-user=1G")
    for _ in range(2):
        host.train(ALICE, "net", steps=3, schedule=f"{EMA},snapshot=1", is_scored=True)
    host.train(BOB, "net")
    check()
    assert re.search(rf"MEMORY +DISK.*\n.*\n *{BOB} .* 35\d\S* KiB", status())
    host.daemon.stop()
    host.daemon.start()
    check()
    with host.client(ALICE) as client:
        client.remove("alice-net")
    check()
    metrics, disk = host.metrics(), shutil.disk_usage(host.state)
    assert metrics["emad_user_disk_limit_bytes"] == 2**30
    assert 0 < metrics["emad_disk_free_bytes"] < metrics["emad_disk_size_bytes"] == disk.total


@pytest.mark.parametrize(
    ("holder", "count", "is_told"), [(ALICE, 2**20, True), (BOB, 2**20, False), (ALICE, 2**22, False)]
)
def test_a_refusal_for_lack_of_memory_is_logged_and_names_a_way_out(host, holder, count, is_told):
    host.start(limits="memory-max=20M")
    with host.client(holder) as client, client.trainer("first", weights(0, 2**20)), as_user(os.getuid()):
        with host.client(BOB) as other, pytest.raises(emad.OutOfMemoryError) as refusal:
            other.trainer("second", weights(0, count))
        assert ("EMAD_SOCKET=node://0" in str(refusal.value)) == is_told
        host.daemon.said(rf"second: .*uid {BOB}.*memory-max")
