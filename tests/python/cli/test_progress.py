"""Progress bars of what takes long: how much, how fast, how long still; and nothing of them where nobody looks."""

import itertools
import re
import subprocess
import time

import numpy
import pytest
from conftest import WAIT_SECONDS, DaemonProcess, on_terminal
from ports import free_port
from proxy import Proxy

import emad

# On a slow machine a new model's memory gets a bar of its own first, of another size.
BAR = re.compile(
    r"\r\x1b\[K\[=*>? *\] +(\d+) %  (\S+ \S+) of (\S+ \S+)  \S+ \S+/s  \S+ \S+ left(?!  allocating memory)"
)
ELEMENTS = 4_000_000


@pytest.fixture
def slow(tmp_path):
    """A daemon whose disk is slow, and a slow way to it; a model of 15 MiB in it, of which push() makes another step."""
    port = free_port()
    process = DaemonProcess(
        tmp_path, f"[checkpoint]\ncheckpoint-bandwidth=16M\n[network]\nlisten=tcp://127.0.0.1:{port}\nanonymous=push\n"
    )
    process.start()
    proxy = Proxy(port, pause_s=0.02)
    process.far = proxy.url
    with emad.Client(process.url) as client:
        tensors = {"w": numpy.arange(ELEMENTS, dtype=numpy.float32)}
        with client.trainer("net", tensors, profiles={"ema": "constant:decay=0.5"}) as trainer:
            steps = itertools.count(1)
            process.push = lambda: trainer.push(next(steps), tensors, wait=True).step
            process.push()
            yield process
    proxy.close()
    process.kill()


def left_behind_a_bar(command) -> str:
    """What stays on the screen when the command() has shown how far it is. A busy machine may draw that too seldom: then again."""
    due = time.monotonic() + WAIT_SECONDS
    while True:
        printed, code = on_terminal(*command())
        assert code == 0, printed
        bars = BAR.findall(printed)
        assert all(whole.startswith("15.") for _, _, whole in bars), printed
        shares = [int(share) for share, _, _ in bars]
        if any(earlier < later for earlier, later in zip(shares, shares[1:])):
            return printed.rsplit("\r\x1b[K", 1)[-1]
        assert time.monotonic() < due, printed


def test_checkpoints_show_how_far_they_are(slow, emactl):
    """All together are one bar."""
    def of_one():
        slow.step = slow.push()
        return emactl, "--socket", slow.url, "checkpoint", "net"

    assert left_behind_a_bar(of_one) == f"net is on disk as of step {slow.step}\r\n"
    assert left_behind_a_bar(lambda: of_one()[:-1]) == "all models are on disk\r\n"


@pytest.mark.long
def test_what_comes_over_a_network_shows_how_far_it_is(slow, emactl, tmp_path):
    file = tmp_path / "net.safetensors"
    far = [emactl, "--socket", slow.far, "--timeout", WAIT_SECONDS]
    assert left_behind_a_bar(lambda: [*far, "export", "net", "-o", file]).startswith(f"{file}: ")
    for command in (["get", "net", "w"], ["diff", "net", file]):
        left_behind_a_bar(lambda command=command: [*far, *command])


@pytest.mark.long
def test_an_import_over_a_network_shows_how_far_it_is(slow, emactl, tmp_path):
    file = tmp_path / "net.safetensors"
    subprocess.run([emactl, "--socket", slow.url, "export", "net", "-o", file], check=True, capture_output=True)
    names = (f"other{number}" for number in itertools.count())
    left = left_behind_a_bar(lambda: [emactl, "--socket", slow.far, "--timeout", WAIT_SECONDS, "import", next(names), file])
    assert ": 1 tensor," in left


@pytest.mark.long
def test_nothing_is_drawn_where_it_is_not_wanted(slow, emactl):
    for options in (["--quiet"], ["--json"]):
        assert "\x1b" not in on_terminal(emactl, "--socket", slow.far, "get", "net", "w", *options)[0]
