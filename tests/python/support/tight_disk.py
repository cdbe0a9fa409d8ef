"""A daemon on a small file system of its own, whose free space a test sets in versions of one model."""

import contextlib
import os
import shutil
import subprocess
import time

import emad
import numpy as np
import pytest
from conftest import WAIT_SECONDS, DaemonProcess

VERSION = 356 * 1024  # bytes on disk, of which the file's header takes 100 KiB
NAME = "net"


def weights(step, count=2**16):
    return {"w": np.full(count, step, np.float32)}


class Disk:
    """A daemon whose state directory has the size of so many versions. It is a tmpfs unless `mkfs` is given."""

    def __init__(self, directory, versions=92, mkfs=None):
        self.path, self.process, self.client = directory / "disk", DaemonProcess(directory), None
        self.path.mkdir()
        source = ["-t", "tmpfs", "-o", f"size={int(versions * VERSION)}", "tmpfs"]
        if mkfs:
            if not shutil.which(mkfs):
                pytest.skip(f"needs {mkfs}")
            with open(directory / "image", "wb") as image:
                image.truncate(versions * VERSION)
            subprocess.run([mkfs, "-q", image.name], check=True, capture_output=True)
            source = ["-o", "loop", image.name]
        if subprocess.run(["mount", *source, self.path], check=False).returncode:
            pytest.skip("needs the right to mount file systems")
        self.state = self.path / "state"

    def start(self, *settings):
        """The reserve is that of one checkpoint, which keeps the tests' disks small. "#keep-free" gives the default."""
        if not any("keep-free" in setting for setting in settings):
            settings = ("keep-free=4", *settings)
        self.process.configuration.write_text("\n".join(["[checkpoint]", *settings, ""]))
        self.state.mkdir(exist_ok=True)
        self.process.start(self.state)
        self.client = emad.Client(self.process.url, WAIT_SECONDS)

    def free(self):
        return shutil.disk_usage(self.path).free / VERSION

    def leave(self, versions):
        """Fills the disk, so that it has room for so many versions."""
        (self.path / "filler").unlink(missing_ok=True)
        self.write("filler", self.free() - versions)

    def write(self, name, versions):
        """Writes another program's file."""
        with open(self.path / name, "wb") as file:
            os.posix_fallocate(file.fileno(), 0, max(1, int(versions * VERSION)))

    def limit_files(self, count=0):
        """Allows so many more files. As under a quota, writes then fail although df shows room."""
        for _ in range(2):  # The daemon may create a run's .reads meanwhile.
            disk = os.statvfs(self.path)
            limit = disk.f_files - disk.f_ffree + count
            done = subprocess.run(["mount", "-o", f"remount,nr_inodes={limit}", self.path], check=False)
        done.check_returncode()

    @contextlib.contextmanager
    def snapshot(self):
        """Meanwhile, deleting what the state directory has now frees nothing, as with a file system's snapshot."""
        with contextlib.ExitStack() as stack:
            for path in self.state.rglob("*"):
                stack.callback(os.close, os.open(path, os.O_RDONLY))
            yield

    def trainer(self, name=NAME, schedule="constant:decay=0.5", **options):
        return self.client.trainer(name, weights(0), profiles={"ema": schedule}, **options)

    def checkpoint(self):
        return self.client.show(NAME)["checkpoint"]

    def score(self, trainer, step, **scores):
        trainer.push(step, weights(step), wait=True)
        with self.client.view(trainer.model) as view:
            view.score(scores, lower=False)

    def versions(self, name=NAME):
        return sorted(int(path.name.split("@")[1]) for path in self.state.glob(f"checkpoints/{name}@*"))

    def checkpoints(self):
        return sorted(int(path.name[:20]) for path in self.state.glob(f"checkpoints/{NAME}/0*"))

    def snapshots(self, profile="ema"):
        return sorted({int(path.stem) for path in self.state.glob(f"snapshots/{NAME}/{profile}/0*")} - {0})

    def settle(self):
        """Waits until the daemon has nothing left to write or delete."""
        deadline = time.monotonic() + WAIT_SECONDS
        while True:
            self.client.history(NAME)  # This waits for the disk jobs before it.
            shown = self.client.show(NAME)
            if not (shown["lag"] or shown["checkpoint"]["writing"] or shown["snapshot_pending"]):
                self.client.history(NAME)
                return
            assert time.monotonic() < deadline

    def best(self, metric="accuracy"):
        with self.client.view(NAME, best=metric) as view:
            step = view.step
        # The daemon closes the reader's file in the background. Until then, deleting the file frees nothing.
        deadline, opened = time.monotonic() + WAIT_SECONDS, f"/proc/{self.process.process.pid}/fd"
        while subprocess.run(["find", opened, "-lname", "*.safetensors*"], capture_output=True, check=False).stdout:
            assert time.monotonic() < deadline
        return step

    def close(self):
        if self.client:
            self.client.close()
            self.process.kill()
        subprocess.run(["umount", "-l", self.path], check=True)
