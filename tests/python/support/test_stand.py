"""The stand that the other tests stand on: a daemon that does not become ready is told of, with its log."""

import sys

import pytest

import conftest
from conftest import DaemonProcess

# It is started in place of a daemon, and says that it is busy as often as it shall.
BUSY = """
import itertools, os, socket, sys, time
with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
    manager.connect(os.environ["NOTIFY_SOCKET"])
    for _ in range(int(sys.argv[1])) if sys.argv[1] != "for ever" else itertools.count():
        manager.send(b"STATUS=reading\\nWATCHDOG=1")
        time.sleep(0.01)
"""


@pytest.mark.parametrize("times, said", [("for ever", r"was not ready in 1 s: still reading"), ("3", "ended: still reading")])
def test_a_daemon_that_notifies_but_is_not_ready_is_not_waited_for_for_ever(tmp_path, monkeypatch, times, said):
    process = DaemonProcess(tmp_path)
    (tmp_path / "log").write_text("still reading")
    if times == "for ever":
        monkeypatch.setattr(conftest, "WAIT_SECONDS", 1)
    with pytest.raises(RuntimeError, match=said):
        process.start(under=[sys.executable, "-c", BUSY, times])
    assert process.process.returncode is not None
