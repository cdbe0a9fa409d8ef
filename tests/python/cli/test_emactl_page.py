"""emactl page, with a daemon for everybody. test_own_daemon.py has it with a user's own daemon."""

from __future__ import annotations

import subprocess
from pathlib import Path

from conftest import DaemonProcess, Web


def page(emactl: Path, url: str) -> subprocess.CompletedProcess[str]:
    return subprocess.run([emactl, "--socket", url, "page"], capture_output=True, text=True, check=False)


def test_emactl_page_prints_where_the_page_is(emactl: Path, served: DaemonProcess, web: Web) -> None:
    shown = page(emactl, served.url)
    assert (shown.returncode, shown.stdout) == (0, f"http://127.0.0.1:{web.port}/\n")


def test_emactl_page_says_how_to_get_a_page_where_there_is_none(emactl: Path, daemon: DaemonProcess) -> None:
    refused = page(emactl, daemon.url)
    assert (refused.returncode, refused.stdout) == (69, "") and "http-listen=127.0.0.1:9464" in refused.stderr
