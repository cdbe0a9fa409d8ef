"""The work on files of torch.save that emactl leaves to this package. The other side is emactl/files/torch_file.c.

It prints lines of JSON: [bytes done, bytes in all] now and then, and at last an answer, or "code" and "error".
"""

from __future__ import annotations

import errno
import importlib.util
import json
import os
import signal
import sys
from pathlib import Path
from typing import Any, NoReturn

from ._errors import Error
from ._files.torch_files import convert


def _check() -> dict[str, Any]:
    if importlib.util.find_spec("torch") is None:  # an import would take seconds
        raise ModuleNotFoundError("No module named 'torch'")
    return {}


def _convert(written: str, target: str) -> dict[str, Any]:
    try:
        convert(Path(written), Path(target))
    except (OSError, RuntimeError) as error:
        cause = error if isinstance(error, OSError) else error.__context__  # torch.save hides the error of a write
        if not isinstance(cause, OSError):
            raise
        raise OSError(cause.errno, cause.strerror, target) from error
    return {"file_bytes": os.path.getsize(target)}


def _on_terminate(number: int, _frame: Any) -> NoReturn:
    signal.signal(number, signal.SIG_IGN)  # a second signal must not interrupt the removal of temporary files
    sys.exit(128 + number)


def _printable(text: str) -> str:
    return os.fsencode(text).decode(errors="replace")


def main() -> int:
    """Runs the function that the first argument names, with the other arguments."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, _on_terminate)
    functions: dict[str, Any] = {"check": _check, "convert": _convert}
    try:
        answer = functions[sys.argv[1]](*sys.argv[2:])
    except Error as error:
        answer = {"code": error.code, "error": _printable(str(error))}
    except OSError as error:
        answer = {"code": -(error.errno or errno.EIO), "error": _printable(f"{error.filename}: {error.strerror}")}
    print(json.dumps(answer), flush=True)
    return 0
