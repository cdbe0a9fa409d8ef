"""Averages for inference engines: `emactl publish` beside the training, and a thread that hears what it says."""

from __future__ import annotations

import json
import os
import shutil
import subprocess
import threading
import warnings
from pathlib import Path
from typing import TYPE_CHECKING

from ._warn import EmadWarning

if TYPE_CHECKING:
    from collections.abc import Iterable, Sequence
    from types import TracebackType

    from typing_extensions import Self

    PathLike = str | os.PathLike[str]


class Publisher:
    """Returned by `publish`. It runs until close(), the end of a `with` block, or the end of the program.

    number, step: of the newest version that was published, or None.
    engines: for each URL that was notified, the step that it has loaded.
    """

    def __init__(self, command: list[str]) -> None:
        self.number: int | None = None
        self.step: int | None = None
        self.engines: dict[str, int] = {}
        self._is_closed = False
        # A group of its own: an interrupt is for the training, which may want to save first.
        self._process = subprocess.Popen(
            command,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            stdin=subprocess.DEVNULL,
            text=True,
            start_new_session=True,
        )
        self._thread = threading.Thread(target=self._hear, name="emad-publish", daemon=True)
        self._thread.start()

    def _hear(self) -> None:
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
                        f"emad: the EMA of step {event['step']} was not published: {event['error']}; the next one is tried",
                        EmadWarning, stacklevel=1,
                    )  # fmt: skip
                is_failing = True
            elif event["is_loaded"]:
                self.engines[event["url"]] = event["step"]
                behind.discard(event["url"])
            elif event["url"] not in behind:
                behind.add(event["url"])
                warnings.warn(
                    f"emad: an inference engine has not loaded the EMA of step {event['step']}: {event['error']}; it is "
                    "notified again", EmadWarning, stacklevel=1,
                )  # fmt: skip
        complaint = self._process.stderr.read()
        if self._process.wait() and not self._is_closed:
            try:
                complaint = json.loads(complaint.splitlines()[-1])["error"]["message"]
            except (ValueError, LookupError, TypeError):
                complaint = complaint.strip() or f"emactl exited with status {self._process.returncode}"
            warnings.warn(f"emad: publishing has stopped: {complaint}", EmadWarning, stacklevel=1)

    def wait(self, timeout: float | None = None) -> bool:
        """Waits until the version of until_step is published and every engine has loaded it. Returns False on timeout or failure."""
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
    """The program that belongs to this package, else the one on the PATH."""
    here = Path(__file__).resolve()
    own = [here.with_name("bin") / "emactl"]
    if len(here.parents) > 3:
        own.append(here.parents[3] / "build" / os.environ.get("BUILD", "release") / "emactl")
    found = next((str(path) for path in own if path.exists()), None) or shutil.which("emactl")
    if found is None:
        raise FileNotFoundError("emactl is neither in this package nor on the PATH: install emad's programs")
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
    notify: Iterable[str] = (),
    notify_timeout: float | None = None,
    token_file: PathLike | None = None,
    url: str | Sequence[str] | None = None,
) -> Publisher:
    """Sends new versions of an EMA to inference engines during training, as `emactl publish` does.

    model: "run42/net", or "run42/net:slow" for one of its profiles; it need not exist yet.
    like: a Hugging Face directory of the same model. to: the directory that engines read.
    url: the daemon's, or those of all nodes, as for Client.
    The other arguments are those options of `emactl publish`.
    Call it on rank 0. It runs in a separate process. If it fails, a warning says why, and training continues.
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
    return Publisher(command)
