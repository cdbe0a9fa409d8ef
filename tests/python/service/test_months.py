"""Time alone breaks nothing: a cleaner of /tmp, and a log that grows for months.

Every cleaner here runs on a directory of the test's own, and only the test's mount namespace has that at /tmp.
"""

import json
import os
import shutil
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest
from batch_node import BatchNode, end_of, line_of, slurm
from conftest import BUILD, WAIT_SECONDS, wait_gone
from test_shared_state import until

pytestmark = [pytest.mark.long, pytest.mark.skipif(os.geteuid() != 0, reason="a mount namespace needs root")]

DAY = 24 * 3600
LOG_BYTES_MAX = 4 << 20
KINDS = ["on demand", "started", "job", "user service"]
READER = "import emad; client = emad.Client(); print(client.view('net').step)"


class Site(BatchNode):
    """A node with a /tmp of its own, on which a daemon of one kind serves a training and a watch."""

    def __init__(self, directory, kind):
        (directory / "home").mkdir()
        self.tmp = directory / "tmp"
        self.tmp.mkdir()
        super().__init__(directory / "home")
        self.directory = self.tmp / self.directory.name
        self.job = slurm(1, 0) if kind == "job" else {}
        self.runtime = self.directory / "job-1.0" if kind == "job" else self.directory
        self.kind = kind
        # The home, the interpreter and the tree may lie in the real /tmp, and stay visible.
        places = (directory, BUILD, Path(sys.prefix), Path(sys.executable).resolve(), Path(__file__).resolve())
        self.kept = {place.parts[2] for place in places if place.parts[1] == "tmp"}
        script = 'tmp=$0; for name; do mkdir "$tmp/$name"; mount --bind "/tmp/$name" "$tmp/$name"; done'
        script += '; mount --rbind "$tmp" /tmp; echo; read -r _'
        self.namespace = super().start({}, "unshare", "--mount", "sh", "-ec", script, self.tmp, *self.kept)
        line_of(self.namespace)

    def start(self, job, *command):
        return super().start(job, "nsenter", f"--target={self.namespace.pid}", "--mount", f"--wd={self.home}", *command)

    def begin(self):
        if self.kind == "started":
            self.emactl({}, "start")
        if self.kind == "user service":
            self.service = self.start({}, BUILD / "emactl", "start", "--foreground")
            until((self.runtime / "emad.sock").exists)
        self.training = self.train(self.job, "net")
        self.daemon = self.training.daemon
        self.start({}, BUILD / "emactl", "watch", "net", "--every", 1, "--exec", "touch seen{step}")
        self.advance()
        self.files = self.present()

    def present(self):
        """The runtime files of the daemon, and its link to the run."""
        return {path for path in self.runtime.iterdir() if not path.is_dir()} | set(self.directory.glob("@*"))

    def advance(self):
        assert self.training.push().daemon == self.daemon
        until((self.home / f"seen{self.training.step}").exists)

    def check_clients(self):
        """New clients reach the same daemon, in the job and outside of it."""
        for job in [self.job, {}] if self.job else [{}]:
            assert int(end_of(self.python(job, READER))) == self.training.step
        assert self.emactl(self.job, "ping")[0]["pid"] == self.daemon
        with socket.socket(socket.AF_UNIX) as page:
            page.settimeout(WAIT_SECONDS)
            page.connect(f"/proc/{self.namespace.pid}/root/tmp/{self.runtime.relative_to(self.tmp)}/http.sock")
            page.sendall(b"GET /v1/models HTTP/1.0\r\nHost: localhost\r\n\r\n")
            answer = page.makefile("rb").read().partition(b"\r\n\r\n")[2]
        assert [row["step"] for row in json.loads(answer)["models"]] == [self.training.step]

    def check_log(self):
        """SIGHUP makes the daemon write a line. That of the user service goes to the journal."""
        if self.kind == "user service":
            return
        log = self.runtime / "emad.log"
        until(log.exists)
        before = log.read_bytes().count(b"was reloaded")
        os.kill(self.daemon, 1)
        until(lambda: log.read_bytes().count(b"was reloaded") > before)

    def stop(self):
        assert self.emactl(self.job, "stop")[0]["pid"] == self.daemon
        if self.kind == "user service":
            assert self.service.wait(WAIT_SECONDS) == 0
        wait_gone(self.daemon)

    def age(self, days):
        for path in [self.directory, *self.directory.rglob("*")]:
            status = path.lstat()
            os.utime(path, (status.st_atime - days * DAY, status.st_mtime - days * DAY), follow_symlinks=False)

    def clean(self):
        """Upstream's rule is `q /tmp 1777 root root 10d`. The times of creation and change cannot be set back."""
        rules = self.home / "tmp.conf"
        rules.write_text(f"q {self.tmp} 1777 root root amAM:10d\n")
        subprocess.run(["systemd-tmpfiles", "--clean", rules], check=True)


@pytest.fixture(params=KINDS)
def site(tmp_path, request):
    with Site(tmp_path, request.param) as made:
        made.begin()
        yield made


@pytest.mark.skipif(not shutil.which("systemd-tmpfiles"), reason="needs systemd-tmpfiles")
def test_sixty_days_under_the_cleaner_of_tmp(site):
    inodes = {path: path.lstat().st_ino for path in site.files if path.name != "emad.log"}
    bystander = site.directory / "bystander"
    bystander.touch()
    log = site.runtime / "emad.log"
    for day in range(6, 61, 6):
        site.age(6)
        # A real daemon has had days for this.
        until(lambda: all(path.lstat().st_mtime > time.time() - DAY for path in site.files))
        site.clean()
        assert bystander.exists() == (day < 10)
        assert {path: path.lstat().st_ino for path in inodes} == inodes
        site.advance()
        if log in site.files:
            with log.open("a") as file:
                file.write("a line of the last six days\n" * (LOG_BYTES_MAX // 50))
            until(lambda: log.exists() and log.stat().st_size <= LOG_BYTES_MAX and site.files <= site.present())
            assert sum(path.stat().st_size for path in site.runtime.glob("emad.log*")) < 3 * LOG_BYTES_MAX
    site.check_clients()
    site.check_log()
    site.stop()


def test_each_runtime_file_that_is_removed_comes_back(site):
    for path in [*sorted(site.files), site.directory]:
        if path == site.directory:
            path.rename(site.tmp / "removed")
            shutil.rmtree(site.tmp / "removed")
        else:
            path.unlink()
        until(lambda: all(os.path.lexists(file) for file in site.files))
        site.advance()
    site.check_clients()
    site.check_log()
    site.stop()


def test_a_daemon_knows_its_users_after_their_file_was_removed(tmp_path):
    with Site(tmp_path, "on demand") as site:
        idle = site.python({}, "import emad; emad.Client().close(); print(flush=True); input()")
        line_of(idle)
        training = site.train({}, "net")
        users = site.runtime / "emad.users"
        for _ in range(2):
            users.unlink()
            until(users.exists)
        training.push().end()
        assert list(site.home.glob(".local/state/emad/checkpoints/net/*2-*/manifest.json"))
        time.sleep(1)  # A daemon that has forgotten the idle process ends meanwhile.
        assert site.emactl({}, "ping")[0]["pid"] == training.daemon
        idle.communicate("\n", WAIT_SECONDS)
        wait_gone(training.daemon)


def test_a_daemon_that_was_to_stay_stays_after_its_file_was_removed(tmp_path):
    with Site(tmp_path, "started") as site:
        (started,) = site.emactl({}, "start")
        users = site.runtime / "emad.users"
        users.unlink()
        until(lambda: users.exists() and users.stat().st_size)
        assert site.train(slurm(1), "net").daemon == started["pid"]
