"""The page compares the runs of a sweep, in a real browser that is clicked and typed into."""

from __future__ import annotations

import base64
import contextlib
import json
import os
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import emad
import numpy as np
import pytest
from conftest import HTTP_SETTINGS, WAIT_SECONDS, DaemonProcess, port_of
from test_page import BROWSER, HOSTILE

pytestmark = [pytest.mark.long, pytest.mark.skipif(not BROWSER, reason="no chromium is installed")]

NAMES = "[...document.querySelectorAll('#models th')].map(cell => cell.textContent)"
RATES = {"sweep/a": 0.1, "sweep/b": 0.01, "sweep/c": 0.03}


class Tab:
    """Speaks Chromium's DevTools protocol over the descriptors 3 and 4."""

    def __init__(self, browser: subprocess.Popen[bytes]) -> None:
        self._browser, self._count, self._session, self._rest = browser, 0, {}, b""
        target = self.call("Target.createTarget", url="about:blank")["targetId"]
        self._session = self.call("Target.attachToTarget", targetId=target, flatten=True)

    def call(self, method: str, **parameters: Any) -> Any:
        assert self._browser.stdin and self._browser.stdout
        self._count += 1
        request = {"id": self._count, "method": method, "params": parameters, **self._session}
        self._browser.stdin.write(json.dumps(request).encode() + b"\0")
        while True:
            while b"\0" not in self._rest:
                piece = self._browser.stdout.read(1 << 20)
                assert piece, "the browser has ended"
                self._rest += piece
            message, _, self._rest = self._rest.partition(b"\0")
            if (answer := json.loads(message)).get("id") == self._count:
                return answer["result"]

    def value(self, script: str) -> Any:
        return self.call("Runtime.evaluate", expression=script, returnByValue=True)["result"].get("value")

    def expect(self, script: str, wanted: Any) -> None:
        due = time.monotonic() + WAIT_SECONDS
        while (found := self.value(script)) != wanted:
            assert time.monotonic() < due, found
            time.sleep(0.1)

    def click(self, selector: str) -> None:
        self.value(f"document.querySelector({json.dumps(selector)}).click()")


@pytest.fixture
def tab(tmp_path: Path) -> Iterator[Tab]:
    daemon = DaemonProcess(tmp_path, HTTP_SETTINGS)
    daemon.start()
    weights = {"w": np.ones(4, np.float32)}
    with emad.Client(daemon.url) as client:
        for name, rate in RATES.items():
            with client.trainer(name, weights, attributes={"lr": rate, "note": HOSTILE}) as trainer:
                for step in range(130, 1300, 130):
                    trainer.push(step, weights, wait=True)
                    with client.view(name) as view:
                        view.score(loss=0.31 + rate + 71 / step, accuracy=0.87 - abs(rate - 0.03) - 9 / step)
        with client.trainer("other", weights) as trainer:
            trainer.push(1, weights, wait=True)
    daemon.stop()
    daemon.start()
    options = "--headless=new --no-sandbox --disable-gpu --disable-dev-shm-usage --window-size=1280,1500"
    command = f'exec "$0" {options} --user-data-dir="$1" --remote-debugging-pipe 3<&0 4>&1 >/dev/null 2>&1'
    pipes: dict[str, Any] = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE, "bufsize": 0}
    with subprocess.Popen(
        ["sh", "-c", command, str(BROWSER), tmp_path / "browser"], start_new_session=True, **pipes
    ) as browser:
        try:
            opened = Tab(browser)
            opened.call("Page.navigate", url=f"http://127.0.0.1:{port_of(daemon)}/#sweep/b")
            yield opened
        finally:
            with contextlib.suppress(ProcessLookupError):
                os.killpg(browser.pid, signal.SIGKILL)
            daemon.kill()


def test_runs_are_sorted_filtered_and_plotted_together(tab: Tab, tmp_path: Path) -> None:
    tab.expect(NAMES, ["other", "sweep/c", "sweep/b", "sweep/a"])
    for order in ("bca", "acb"):
        tab.click("#all thead th:nth-child(3) button")
        tab.expect(NAMES, [*(f"sweep/{letter}" for letter in order), "other"])
    tab.value("const select = at('metric'); select.value = 'accuracy'; select.dispatchEvent(new Event('change'))")
    tab.value("at('filter').focus()")
    tab.call("Input.insertText", text="SWEEP lr=0.0")
    tab.expect(NAMES, ["sweep/c", "sweep/b"])
    tab.click("#compare-all")
    tab.call("Page.reload")
    texts = "[...document.querySelectorAll('#compared .card:first-child {}')].map(node => node.textContent)"
    tab.expect(texts.format("li"), ["sweep/c lr=0.03", "sweep/b lr=0.01"])
    assert tab.value(texts.format("text")) == ["0.2", "0.4", "0.6", "0.8", "1", "step 500", "1,000"]
    assert tab.value(texts.format("p span")) == ["Best: 0.3807, sweep/b at step 1,170"]
    assert tab.value("document.querySelectorAll('#compared .card > svg > path').length") == 4
    tab.value("at('details').open = true")
    empty = (
        "[...document.querySelectorAll('tbody, .empty')].filter(node => node.checkVisibility() && !node.rows?.length)"
    )
    tab.expect(f"[at('one').hidden, {empty}.length, document.title]", [False, 0, "emad"])
    (tmp_path / "page.png").write_bytes(base64.b64decode(tab.call("Page.captureScreenshot")["data"]))
    tab.click("#models input")
    tab.expect(texts.format("li"), ["sweep/b"])
