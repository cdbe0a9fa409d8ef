"""The life cycle of runs and the file commands on a mount that behaves like NFS: `make check-mounts`, which needs root and bindfs.

The mount maps owners, has no RENAME_EXCHANGE, and keeps a deleted file under a hidden name for as long as it is open.
"""

import contextlib
import glob
import os
import pathlib
import subprocess
import time

import emad
import life_cycle_checks as checks
import pytest
from conftest import WAIT_SECONDS, DaemonProcess, chance
from life_cycle import NAMES, Episode, require
from life_cycle_jobs import JobEpisode
from test_hugging_face import Folder, tensors
from test_life_cycle import play
from test_publish import Training

pytestmark = pytest.mark.skipif("EMAD_TEST_MOUNTS" not in os.environ, reason="`make check-mounts` runs it")


@contextlib.contextmanager
def network_mount(directory):
    """Mounts over a directory, which keeps the files."""
    directory.mkdir(exist_ok=True)
    subprocess.run(["bindfs", "--create-for-user=65534", "--create-for-group=65534", directory, directory], check=True)
    try:
        yield directory
    finally:
        subprocess.run(["umount", "--lazy", directory], check=True)


class ClusterEpisode(Episode):
    """The jobs move between two nodes. The daemon of the other node stays, with whatever it has in memory."""

    def __init__(self, directory, seed):
        super().__init__(directory, seed)
        self.operations = {**self.operations, "change_node": 5, "open_file": 2, "add_foreign_file": 1}
        self.stack, self.files = contextlib.ExitStack(), []
        self.stack.enter_context(network_mount(self.state))
        # A daemon finds its state directory beside its sockets, and is a per-user one if this file is there.
        other = directory / "other"
        other.mkdir()
        (other / "state").symlink_to(self.state)
        for place in (directory, other):
            (place / "emad.users").touch()
        settings = self.settings.replace(str(self.segments), str(other / "segments"))
        daemon = DaemonProcess(other, settings)
        self.stack.callback(daemon.kill)
        self.stack.callback(self.daemon.kill)
        daemon.start()
        self.other = daemon, emad.Client(daemon.url), other / "segments", settings

    def __exit__(self, *failure):
        self.close_files()
        self.other[1].close()
        if failure[0]:
            print("the other node:", self.other[0].log())
        self.stack.close()
        super().__exit__(*failure)

    def find(self, pattern):
        """Unlike Path.glob(), this passes over a directory that the daemon deletes meanwhile."""
        return sorted(map(pathlib.Path, glob.glob(f"{glob.escape(str(self.state))}/{pattern}")))

    def close_files(self):
        while self.files:
            self.files.pop().close()

    def finish(self):
        self.close_files()
        super().finish()

    def change_node(self, _):
        require(not (self.trainers or self.evaluations or self.is_full))
        self.checkpoint_all()
        # A daemon that was killed has left claims, for which the other node would have to wait.
        due = time.monotonic() + 2
        while (claims := self.find("claims/[!%]*/*")) and time.monotonic() < due:
            time.sleep(0.05)
        if claims:
            self.shut_down()
            self.daemon.start()
        here = self.daemon, self.client, self.segments, self.settings
        (self.daemon, self.client, self.segments, self.settings), self.other = self.other, here
        for name in NAMES:
            checks.served(self, name)

    def open_file(self, _):
        """Somebody keeps a few checkpoints open, which the daemon then cannot delete."""
        paths = self.find("checkpoints/*/*/*.safetensors")
        require(paths)
        if len(self.files) == 3:
            self.close_files()
        with contextlib.suppress(FileNotFoundError):
            self.files.append(self.random.choice(paths).open("rb"))

    def add_foreign_file(self, _):
        require(not self.is_full)
        places = [self.state, *self.find("c*"), *self.find("checkpoints/*/*/")]
        with contextlib.suppress(FileNotFoundError):
            (self.random.choice(places) / ".ipynb_checkpoints").mkdir(exist_ok=True)


class ClusterJobEpisode(ClusterEpisode, JobEpisode):
    """The same through ModelEMA."""


@pytest.mark.parametrize("number", [1, 2, 3, 4, None])
def test_nothing_is_lost_on_two_nodes(tmp_path, number):
    seed = int(os.environ.get("EMAD_TEST_EPISODE", number or chance().randrange(1 << 32)))
    with (ClusterEpisode if seed % 2 else ClusterJobEpisode)(tmp_path / "episode", seed) as episode:
        play(episode)


@pytest.fixture
def home(tmp_path):
    with network_mount(tmp_path / "home") as mounted:
        yield mounted


def command_of(emactl, url):
    def run(*arguments):
        done = subprocess.run(
            [emactl, "--socket", url, *map(str, arguments)],
            capture_output=True,
            text=True,
            timeout=WAIT_SECONDS,
            check=False,
        )
        assert done.returncode == 0, done.stderr
        return done.stdout

    return run


def test_publish_and_apply_go_on_while_an_engine_has_the_old_files_open(client, daemon, emactl, name, home, tmp_path):
    run, like = command_of(emactl, daemon.url), Folder(tmp_path / "like")
    published, local = home / "published", home / "local"
    training = Training(client, name, like)
    with contextlib.ExitStack() as engine:
        for step in range(1, 5):
            training.push(step)
            run("publish", name, "--like", like.path, "--to", published, "--until-step", step, "--keep", 1)
            run("apply", published, "--to", local)
            run("export", name, "--like", like.path, "-o", home / f"export{step}")
            assert tensors(local) == tensors(home / f"export{step}")
            for path in (*local.glob("*.safetensors"), *published.glob("weight_v*/*.safetensors")):
                engine.enter_context(path.open("rb"))
        assert list(home.glob(".emad-export-*"))
    checks.wait_until(lambda: not list(home.rglob(".fuse_hidden*")), "the mount to delete the closed files")
    training.push(5)
    training.trainer.close()
    run("publish", name, "--like", like.path, "--to", published, "--until-step", 5)
    run("apply", published, "--to", local)
    assert not list(home.rglob(".emad-export-*"))
