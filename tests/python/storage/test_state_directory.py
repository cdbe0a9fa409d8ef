"""The state directory in trouble: full, gone, read-only. Training and reading go on, and it is made up for afterwards."""

import errno
import json
import os
import shutil
import subprocess
import threading
import time
from contextlib import nullcontext

import numpy as np
import pytest

import emad
from conftest import WAIT_SECONDS, DaemonProcess, strace_works

NAME = "run42/net"


def mount(*arguments):
    return subprocess.run(["mount", *arguments], capture_output=True).returncode == 0


def weights(step):
    return {"w": np.full((256, 64), step, np.float32)}


def push(client, first, last, profile="constant:decay=0.5"):
    with client.trainer(NAME, weights(0), profiles={"ema": profile}) as trainer:
        for step in range(first, last + 1):
            assert trainer.push(step, weights(step), wait=True)


def served(client):
    with client.view(NAME, "ema") as view:
        return view.step, float(view["w"][0, 0]), float(view["w"][-1, -1])


def until(client, holds):
    """Waits until what `show` says of the checkpoint satisfies `holds`. Returns it."""
    deadline = time.monotonic() + WAIT_SECONDS
    while True:
        shown = client.show(NAME)["checkpoint"]
        if holds(shown):
            return shown
        assert time.monotonic() < deadline, shown
        time.sleep(0.01)


class Trouble:
    """A state directory in the hands of a test: `begin` makes trouble, `end` takes it away."""

    def __init__(self, path):
        self.path = path
        self.mounted = 0

    def mount(self, *arguments):
        if not mount(*arguments, str(self.path)):
            pytest.skip("needs the right to mount file systems")
        self.mounted += 1

    def unmount(self):
        subprocess.run(["umount", "-l", self.path], check=True)
        self.mounted -= 1

    def finish(self):
        while self.mounted > 0:
            self.unmount()


class Full(Trouble):
    says, hint = "No space left", "free some disk space"

    def __init__(self, path):
        super().__init__(path)
        path.mkdir()
        self.mount("-t", "tmpfs", "-o", "size=2m", "tmpfs")

    def begin(self):
        # Takes whatever room is left, because the daemon may be writing there, too.
        with open(self.path / "filler", "wb", buffering=0) as filler:
            try:
                while True:
                    filler.write(bytes(4096))
            except OSError as error:
                if error.errno != errno.ENOSPC:
                    raise

    def end(self):
        (self.path / "filler").unlink()


class ReadOnly(Trouble):
    says, hint = "Read-only file system", "remount it read-write"

    def __init__(self, path):
        super().__init__(path)
        path.mkdir()

    def begin(self):
        """Mounts a read-only view on top: the file system itself cannot be made read-only while a file in it is open for writing."""
        view = self.path.with_name("view")
        view.mkdir(exist_ok=True)
        if not mount("--bind", str(self.path), str(view)):
            pytest.skip("needs the right to mount file systems")
        assert mount("-o", "remount,bind,ro", str(view))
        self.mount("--bind", str(view))
        subprocess.run(["umount", view], check=True)

    def end(self):
        self.unmount()


class Unmounted(Trouble):
    says, hint = "Mount it again", "'checkpoints' is missing"

    def __init__(self, path):
        super().__init__(path)
        path.mkdir()
        self.disk = path.with_name("disk")
        self.disk.mkdir()
        self.mount("--bind", str(self.disk))

    def begin(self):
        self.unmount()

    def end(self):
        assert "checkpoints" not in os.listdir(self.path)
        self.mount("--bind", str(self.disk))


def made_of(request, tmp_path):
    """Makes the fixture's kind of trouble, and has it taken away at the end, even if it was only half made."""
    kind = request.param
    made = kind.__new__(kind)
    made.mounted, made.path = 0, tmp_path / "small"
    request.addfinalizer(made.finish)
    made.__init__(tmp_path / "small")
    return made


@pytest.fixture(params=[Full, ReadOnly, Unmounted], ids=lambda kind: kind.__name__)
def trouble(request, tmp_path):
    return made_of(request, tmp_path)


@pytest.fixture
def process(tmp_path, trouble):
    # Otherwise the run would make room on a full disk by deleting its older checkpoints.
    no_spares = "checkpoint-keep=5\n" * isinstance(trouble, Full)
    started = DaemonProcess(tmp_path, "[checkpoint]\ncheckpoint-updates=1\n" + no_spares)
    yield started
    started.kill()


@pytest.mark.parametrize("is_mended", [False, True])
def test_the_exit_status_says_whether_the_final_checkpoint_was_written(process, trouble, is_mended):
    process.start(trouble.path)
    with emad.Client(process.url) as client:
        push(client, 1, 3)
        until(client, lambda shown: shown["step"] == 3)
        trouble.begin()
        push(client, 4, 5)
        until(client, lambda shown: shown["failures"] > 0)
    if is_mended:
        trouble.end()
    assert process.stop() == (0 if is_mended else os.EX_IOERR)
    if not is_mended:
        trouble.end()
    process.start(trouble.path)
    with emad.Client(process.url) as client:
        assert served(client)[0] == (5 if is_mended else 3)


@pytest.mark.filterwarnings("ignore:.*(checkpoints are failing|was not written)")
@pytest.mark.long
@pytest.mark.quick("Full")
def test_training_goes_on_while_the_disk_is_away_and_the_checkpoint_is_made_up_for(process, trouble, emactl):
    process.start(trouble.path)
    with emad.Client(process.url) as client:
        push(client, 1, 3)
        before = until(client, lambda shown: shown["step"] == 3)
        assert before["failures"] == 0 and before["error"] is None
        trouble.begin()
        begun = time.monotonic()
        push(client, 4, 9)
        shown = until(client, lambda shown: shown["failures"] > 0)
        assert shown["step"] == 3 and trouble.says in shown["error"] and trouble.hint in shown["error"]
        # A client that asks for a checkpoint is told. Neither readers nor pushes wait for the disk.
        with pytest.raises(OSError, match=trouble.says):
            client.checkpoint(NAME)
        push(client, 10, 12)
        assert served(client)[0] == 12
        assert client.status()["counters"]["checkpoints_failed"] >= 2
        asked = subprocess.run([emactl, "--socket", process.url, "show", NAME, "--json"], capture_output=True, text=True)
        assert trouble.says in json.loads(asked.stdout)["checkpoint"]["error"]
        process.logged(trouble.says)
        # The daemon has tried no more often than its waits of 1 s, 2 s, ... allow, and once when it was asked.
        assert client.status()["counters"]["checkpoints_failed"] <= 3 + (time.monotonic() - begun)
        trouble.end()
        shown = until(client, lambda shown: shown["step"] == 12)
        assert shown["failures"] == 0 and shown["error"] is None
        expected = served(client)
    process.kill()
    process.start(trouble.path)
    with emad.Client(process.url) as client:
        assert served(client) == expected
        assert client.status()["counters"]["checkpoints_bad"] == 0


def test_the_training_is_warned_once_when_checkpoints_keep_failing_and_told_when_they_work_again(process, trouble, recwarn):
    process.start(trouble.path)
    with emad.Client(process.url) as client, client.trainer(NAME, weights(0)) as trainer:
        trainer.push(1, weights(1), wait=True)
        client.checkpoint(NAME)
        trouble.begin()
        for step in range(2, 6):
            trainer.push(step, weights(step), wait=True)
            with pytest.raises(OSError, match=trouble.says):
                client.checkpoint(NAME)
        (warning,) = recwarn.list
        assert "last step on disk is 1" in str(warning.message) and trouble.says in str(warning.message)
        trouble.end()
        client.checkpoint(NAME)
        for step in (6, 7):
            trainer.push(step, weights(step), wait=True)
        assert len(recwarn) == 2 and "work again" in str(recwarn[1].message)


def test_a_directory_in_which_nothing_can_be_written_is_refused(tmp_path, request):
    request.param = ReadOnly
    trouble = made_of(request, tmp_path)
    trouble.begin()
    for state in (trouble.path, trouble.path / "state"):
        with pytest.raises(RuntimeError, match="Read-only file system.*--state-dir"):
            DaemonProcess(tmp_path).start(state)


def test_no_second_state_directory_is_made_below_a_mount_point(tmp_path, request):
    request.param = Unmounted
    absence = made_of(request, tmp_path)
    process, state = DaemonProcess(tmp_path), absence.path / "state"
    try:
        process.start(state)
        absence.begin()
        for _ in ("the mount goes", "the daemon starts without it"):
            with emad.Client(process.url) as client:
                push(client, 1, 1, "constant:decay=0.5,snapshot=1")
                with pytest.raises(OSError, match="not mounted"):
                    client.checkpoint(NAME)
            assert process.stop() == os.EX_IOERR and not os.listdir(absence.path)
            process.start(state)
    finally:
        process.kill()


def test_checkpoints_that_a_late_mount_hides_are_written_again(tmp_path, request):
    request.param = Unmounted
    absence = made_of(request, tmp_path)
    absence.begin()
    process, state = DaemonProcess(tmp_path), absence.path / "state"
    try:
        process.start(state)
        with emad.Client(process.url) as client:
            push(client, 1, 3)
            client.checkpoint(NAME)
            absence.end()
            assert client.checkpoint(NAME) == 3
        process.kill()
        process.start(state)
        with emad.Client(process.url) as client:
            assert served(client)[0] == 3
    finally:
        process.kill()


@pytest.mark.filterwarnings("ignore:.*was not written")
def test_the_checkpoint_before_outlives_a_kill_while_the_next_is_written(process, trouble):
    process.start(trouble.path)
    with emad.Client(process.url) as client:
        push(client, 1, 3)
        until(client, lambda shown: shown["step"] == 3)
        expected = served(client)
        trouble.begin()
        push(client, 4, 5)
        until(client, lambda shown: shown["failures"] > 0)
    process.kill()
    if isinstance(trouble, Unmounted):
        trouble.end()
    # A daemon that starts on a full or read-only disk takes the checkpoint up as well.
    process.start(trouble.path)
    with emad.Client(process.url) as client:
        assert served(client) == expected
        push(client, 4, 6)
        if isinstance(trouble, (Full, ReadOnly)):
            until(client, lambda shown: shown["failures"] > 0)
            trouble.end()
        until(client, lambda shown: shown["step"] == 6)


@pytest.mark.long
def test_readers_and_pushes_do_not_notice_a_disk_that_is_away(process, trouble):
    process.start(trouble.path)
    stop, failures = threading.Event(), []

    def read():
        try:
            with emad.Client(process.url) as client:
                while not stop.wait(0.005):
                    step, first, last = served(client)
                    assert first == last
        except Exception as error:  # noqa: BLE001 (told below)
            failures.append(error)

    with emad.Client(process.url) as client:
        push(client, 1, 2)
        # Waits for a first checkpoint: without one the daemon would not miss the disk.
        until(client, lambda shown: shown["step"] == 2)
        reader = threading.Thread(target=read)
        reader.start()
        for round_ in range(2):
            trouble.begin()
            push(client, 10 * round_ + 3, 10 * round_ + 8)
            until(client, lambda shown: shown["failures"] > 0)
            trouble.end()
            push(client, 10 * round_ + 9, 10 * round_ + 12)
            until(client, lambda shown, step=10 * round_ + 12: shown["step"] == step)
        stop.set()
        reader.join()
    assert not failures


def test_a_damaged_one_on_a_read_only_disk_stays_in_its_place_and_is_not_served(tmp_path):
    path = tmp_path / "small"
    trouble = Trouble(path)
    path.mkdir()
    process = DaemonProcess(tmp_path)
    try:
        trouble.mount("-t", "tmpfs", "-o", "size=4m", "tmpfs")
        process.start(path)
        with emad.Client(process.url) as client:
            for step in (1, 2):
                push(client, step, step)
                client.checkpoint(NAME)
                if step == 1:
                    expected = served(client)
        process.kill()
        newest = max((path / "checkpoints" / "run42%net").iterdir())
        os.truncate(newest / "ema.safetensors", 1000)
        assert mount("-o", "remount,ro", str(path))
        process.start(path)
        with emad.Client(process.url) as client:
            assert served(client) == expected
            assert client.status()["counters"]["checkpoints_bad"] == 1
            assert newest.exists()
            process.logged("could not be moved aside")
            # When the disk can be written again, the next checkpoint is the newest, and the damaged one is out of its way.
            assert mount("-o", "remount,rw", str(path))
            push(client, 2, 2)
            client.checkpoint(NAME)
            expected = served(client)
        process.kill()
        process.start(path)
        with emad.Client(process.url) as client:
            assert served(client) == expected
            assert client.status()["counters"]["checkpoints_bad"] == 0
    finally:
        process.kill()
        trouble.finish()


# ---- not there when the daemon starts ---------------------------------------------------------------------------------


@pytest.fixture(params=[Unmounted], ids=lambda kind: kind.__name__)
def absence(request, tmp_path):
    return made_of(request, tmp_path)


def test_averages_that_are_mounted_after_the_start_go_on_where_they_were(tmp_path, absence):
    process = DaemonProcess(tmp_path)
    try:
        process.start(absence.path)
        with emad.Client(process.url) as client:
            push(client, 1, 3)
            client.checkpoint(NAME)
            before = served(client)[1]
        process.kill()
        absence.begin()
        process.start(absence.path)
        with emad.Client(process.url) as client:
            absence.end()
            push(client, 4, 4)
            assert served(client) == (4, (before + 4) / 2, (before + 4) / 2)
            client.checkpoint(NAME)
            assert client.status()["counters"]["models_recovered"] == 1
    finally:
        process.kill()


@pytest.mark.parametrize("written", [False, True], ids=["nothing written, memory lost", "written before, memory kept"])
def test_what_is_mounted_over_a_beginning_stays_and_can_be_gone_on_from(tmp_path, request, written):
    request.param = Unmounted
    absence = made_of(request, tmp_path)
    process = DaemonProcess(tmp_path, f"[daemon]\nsegments-dir={tmp_path}/segments\n" if written else "")
    undecided = "another run .step 3.*mounted late.*remove the unsaved one"
    archived = "constant:decay=0.5,snapshot=1"
    try:
        process.start(absence.path)
        with emad.Client(process.url) as client:
            push(client, 1, 3, archived)
            client.checkpoint(NAME)
            expected = served(client)
        process.kill()
        there = sorted(absence.disk.rglob("*.safetensors"))
        assert {path.relative_to(absence.disk).parts[0] for path in there} == {"checkpoints", "snapshots"}
        shutil.rmtree(tmp_path / "segments", ignore_errors=True)
        absence.unmount()
        process.start(absence.path)
        with emad.Client(process.url, timeout=WAIT_SECONDS) as client:
            with client.trainer(NAME, weights(0), profiles={"ema": archived}) as trainer:
                trainer.push(10, weights(10), wait=True)
                if written:
                    client.checkpoint(NAME)
                    trainer.push(11, weights(11), wait=True)
                absence.mount("--bind", str(absence.disk))
                with pytest.raises(emad.ExistsError, match=undecided):
                    client.checkpoint(NAME)
                process.kill()
                process.start(absence.path)
                with nullcontext() if written else pytest.warns(emad.ResumeWarning):
                    trainer.push(12, weights(12), wait=True)
                with pytest.raises(emad.ExistsError, match=undecided):
                    client.checkpoint(NAME)
            assert [row["model"] for row in client.status()["left_on_disk"]] == [NAME]
            assert sorted(absence.disk.rglob("*.safetensors")) == there
            # After what the error's sentence says to do, the training goes on from the average on disk.
            client.remove(NAME)
            push(client, 4, 4, archived)
            assert served(client)[:2] == (4, (expected[1] + 4) / 2)
            client.checkpoint(NAME)
            assert client.status()["left_on_disk"] == []
            assert os.listdir(absence.disk / "checkpoints") == ["run42%net"]
    finally:
        process.kill()


# ---- file systems that lack something ----------------------------------------------------------------------------------


@pytest.mark.skipif(not strace_works(), reason="needs strace, and the right to trace processes")
@pytest.mark.parametrize("lock", ["ENOLCK", "ENOSYS"])
def test_a_file_system_that_refuses_to_lock_and_synchronise_gets_checkpoints(tmp_path, lock):
    refused = {"flock": lock, "fsync": "EINVAL", "fallocate": "EOPNOTSUPP", "renameat2": "EINVAL"}
    injected = [word for call, error in refused.items() for word in ("-e", f"inject={call}:error={error}")]
    process = DaemonProcess(tmp_path)
    try:
        process.start(under=["strace", "-D", "-f", "-qq", "-o", "/dev/null", "-e", f"trace={','.join(refused)}", *injected])
        with emad.Client(process.url) as client:
            for step in (1, 2):
                push(client, step, step)
                client.checkpoint(NAME)
            assert client.status()["counters"]["checkpoints_failed"] == 0
            expected = served(client)
        assert process.stop() == 0
        told = [line for line in process.log().splitlines() if "Checkpoints are still written" in line]
        assert len(told) == 1 and "cannot synchronise" in told[0] and "does not support locks" in told[0]
        process.start()
        with emad.Client(process.url) as client:
            assert served(client) == expected
    finally:
        process.kill()


# ---- who may read it ---------------------------------------------------------------------------------------------------


def open_to_others(top):
    """The files and folders that other users have any right to."""
    paths = [top, *top.rglob("*")]
    assert any(path.name == "ema.safetensors" for path in paths)
    return {str(path.relative_to(top)) for path in paths if path.stat().st_mode & 0o077}


@pytest.mark.long
def test_averages_on_disk_are_for_the_daemons_user_alone(tmp_path):
    process = DaemonProcess(tmp_path)
    state = tmp_path / "averages"
    snapshots = {"ema": "power:std=0.1,snapshot=1"}
    try:
        process.start(state, under=["sh", "-c", 'umask 0; exec "$@"', "sh"])
        with emad.Client(process.url) as client:
            with client.trainer(NAME, weights(0), profiles=snapshots) as trainer:
                trainer.push(1, weights(1), wait=True)
            client.checkpoint(NAME)
        assert process.stop() == 0
        assert (state / "snapshots").exists() and open_to_others(state) == set()
        # Files as an earlier daemon has left them, open to all, and a link that leads elsewhere.
        subprocess.run(["chmod", "-R", "a+rwX", state], check=True)
        elsewhere = tmp_path / "elsewhere"
        elsewhere.touch()
        elsewhere.chmod(0o644)
        (state / "checkpoints" / "link").symlink_to(elsewhere)
        process.start(state)
        (state / "checkpoints" / "link").unlink()
        assert open_to_others(state) == set() and elsewhere.stat().st_mode & 0o777 == 0o644
        assert process.stop() == 0
        # Other files in the directory may be meant for others, and keep their rights.
        subprocess.run(["chmod", "-R", "a+rX", state], check=True)
        (state / "notes").touch()
        (state / "notes").chmod(0o644)
        process.start(state)
        assert open_to_others(state) == {".", "notes"}
        assert process.stop() == 0
    finally:
        process.kill()
