"""Publishes an EMA to inference engines, by running `emactl publish` as a subprocess and following its output."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import threading
import warnings
from pathlib import Path
from typing import TYPE_CHECKING, Self

from ._warn import EmadWarning

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence
    from types import TracebackType

    PathLike = str | os.PathLike[str]


class Publisher:
    """The handle that `publish` returns. Publishing runs until close(), the end of a `with` block, or program exit.

    Attributes:
        number: The number of the newest published version, or None.
        step: The training step of that version, or None.
        engines: The step that each notified engine has loaded, by its URL.
    """

    def __init__(self, command: list[str]) -> None:
        self.number: int | None = None
        self.step: int | None = None
        self.engines: dict[str, int] = {}
        self._is_closed = False
        # Use a new session, so that Ctrl-C reaches only the training script, which may want to save first.
        self._process = subprocess.Popen(
            command,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            stdin=subprocess.DEVNULL,
            text=True,
            start_new_session=True,
        )
        self._thread = threading.Thread(target=self._read_events, name="emad-publish", daemon=True)
        self._thread.start()

    def _read_events(self) -> None:
        assert self._process.stdout is not None and self._process.stderr is not None
        is_failing = False
        behind: set[str] = set()
        warned: set[str] = set()
        for line in self._process.stdout:
            event = json.loads(line)
            if event["event"] == "published":
                self.number, self.step, is_failing = event["number"], event["step"], False
                for text in set(event.get("warnings", ())) - warned:
                    warned.add(text)
                    warnings.warn(f"emad: {text}", EmadWarning, stacklevel=1)
            elif event["event"] == "failed":
                if not is_failing:
                    warnings.warn(
                        f"emad: the EMA of step {event['step']} was not published for serving: {event['error']}; "
                        "publish() will try again with the next version",
                        EmadWarning, stacklevel=1,
                    )  # fmt: skip
                is_failing = True
            elif event["is_loaded"]:
                self.engines[event["url"]] = event["step"]
                behind.discard(event["url"])
            elif event["url"] not in behind:
                behind.add(event["url"])
                warnings.warn(
                    f"emad: an inference engine has not loaded the EMA of step {event['step']}: {event['error']}; "
                    "emad will ask the engine again", EmadWarning, stacklevel=1,
                )  # fmt: skip
        complaint = self._process.stderr.read()
        if self._process.wait() and not self._is_closed:
            try:
                complaint = json.loads(complaint.splitlines()[-1])["error"]["message"]
            except (ValueError, LookupError, TypeError):
                complaint = complaint.strip() or f"emactl exited with status {self._process.returncode}"
            warnings.warn(f"emad: publishing has stopped: {complaint}", EmadWarning, stacklevel=1)

    def wait(self, timeout: float | None = None) -> bool:
        """Waits until `until_step` is published and every engine has loaded it. Returns False on timeout or failure."""
        self._thread.join(timeout)
        return not self._thread.is_alive() and self._process.returncode == 0

    def close(self) -> None:
        """Stops publishing. Published versions stay."""
        self._is_closed = True
        self._process.terminate()
        self._thread.join()

    def __enter__(self) -> Self:
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()


def _emactl() -> str:
    """Returns the path of this package's emactl, or else of the one on the PATH."""
    here = Path(__file__).resolve()
    own = [here.with_name("bin") / "emactl"]
    if len(here.parents) > 3:
        own.append(here.parents[3] / "build" / os.environ.get("BUILD", "release") / "emactl")
    found = next((str(path) for path in own if path.exists()), None) or shutil.which("emactl")
    if found is None:
        raise FileNotFoundError(
            "emactl is neither in this package nor on the PATH: install the wheel that `make wheel` builds"
        )
    return found


def publish(
    model: str,
    like: PathLike,
    to: PathLike,
    *,
    every: int = 1,
    until_step: int | None = None,
    keep: int | None = None,
    whole_every: int | None = None,
    checksum: str | None = None,
    skip: Iterable[str] = (),
    notify: Iterable[str] = (),
    notify_timeout: float | None = None,
    token_file: PathLike | None = None,
    url: str | Sequence[str] | None = None,
) -> Publisher:
    """Sends new versions of an EMA to inference engines during training, as `emactl publish` does.

    Call it on rank 0. It runs in a separate process. If it fails, a warning says why, and training continues. The
    arguments that are not listed here are the options of `emactl publish` with the same names.

    Args:
        model: The EMA's name, such as "run42/net", or "run42/net:slow" for one of its profiles. It need not exist yet.
        like: A Hugging Face directory of the same model.
        to: The directory that the engines read.
        url: The URL of the daemon, or the URLs of all nodes' daemons, as for Client.
    """
    command = [
        _emactl(),
        "publish",
        model,
        "--json",
        f"--like={os.fspath(like)}",
        f"--to={os.fspath(to)}",
        f"--every={every}",
    ]
    options = {
        "until-step": until_step, "keep": keep, "whole-every": whole_every, "checksum": checksum,
        "notify-timeout": notify_timeout,
        "token-file": token_file if token_file is None else os.fspath(token_file),
        "socket": url if url is None or isinstance(url, str) else ",".join(url),
    }  # fmt: skip
    command += [f"--{name}={value}" for name, value in options.items() if value is not None]
    command += [f"--notify={engine}" for engine in ([notify] if isinstance(notify, str) else notify)]
    command += [f"--skip={pattern}" for pattern in ([skip] if isinstance(skip, str) else skip)]
    return Publisher(command)
