"""The subprocess that emactl runs to convert and merge torch.save() files. See emactl/files/torch_file.c.

It prints lines of JSON: [bytes done, bytes total] for progress, and finally a result or an object with "code" and
"error".
"""

from __future__ import annotations

import errno
import importlib.util
import json
import os
import re
import shutil
import signal
import sys
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, NoReturn

from ._errors import Error
from ._files.torch_files import convert, replacing

_PROGRESS_SECONDS = 0.05


def _check() -> dict[str, Any]:
    if importlib.util.find_spec("torch") is None:  # Importing torch would take seconds.
        raise ModuleNotFoundError("No module named 'torch'")
    return {}


def _convert(written: str, target: str) -> dict[str, Any]:
    convert(Path(written), Path(target))
    return {"file_bytes": os.path.getsize(target)}


def _progress_printer() -> Callable[[int, int], None]:
    shown = 0.0

    def on_progress(done: int, total: int) -> None:
        nonlocal shown
        if time.monotonic() > shown + _PROGRESS_SECONDS:
            shown = time.monotonic()
            print(json.dumps([done, total]), flush=True)

    return on_progress


def _fill(base: str, weights: str, output: str, skipped: str) -> dict[str, Any]:
    from ._files.merged_files import Fill  # Import late, because it needs NumPy.

    fill = Fill(Path(base), Path(weights), Path(output), json.loads(skipped))
    return {"file_bytes": fill.write("", _progress_printer()), "note": _printable("\n".join(fill.warnings))}


def _merge(mode: str, output: str, shape: str, dtype: str, key: str, *paths: str) -> dict[str, Any]:
    from ._files.merged_files import Merge  # Import late, because it needs NumPy.
    from ._files.weight_parts import Checkpoint

    if mode == "write-or-copy" and not Checkpoint(Path(paths[-1])).has_tensors():
        with open(paths[-1], "rb") as source, replacing(Path(output)) as copy:
            shutil.copyfileobj(source, copy)
        return {}
    merged = Merge(paths, Path(output) if output else None, shape, dtype or None, key)
    size = merged.write("merged", _progress_printer()) if mode != "dry" else 0
    return {
        "steps": merged.sort_keys,
        "shown_steps": [share.step for share in merged.shares],
        "averaged": [{"key": _printable(key), "tensors": count} for key, count in merged.selection.counts.items()],
        "warnings": list(map(_printable, merged.warnings)),
        "file_bytes": size,
    }


def _failure(error: Error | OSError) -> dict[str, Any]:
    if isinstance(error, Error):
        return {"code": error.code, "error": _printable(str(error))}
    return {"code": -(error.errno or errno.EIO), "error": _printable(f"{error.filename}: {error.strerror}")}


def _on_terminate(number: int, _frame: Any) -> NoReturn:
    signal.signal(number, signal.SIG_IGN)  # A second signal must not interrupt the removal of temporary files.
    sys.exit(128 + number)


def _printable(text: str) -> str:
    """Removes what JSON cannot have, and emactl's temporary directories from paths, as temporary_shown() does."""
    return re.sub(r"[^'\s]*\.emad-export-[-\w]+\.tmp/", "", text.encode(errors="replace").decode())


def main() -> int:
    """Runs the function that the first argument names, with the other arguments."""
    signal.signal(signal.SIGINT, signal.SIG_IGN)
    signal.signal(signal.SIGHUP, signal.SIG_IGN)
    signal.signal(signal.SIGTERM, _on_terminate)
    os.environ["OPENBLAS_NUM_THREADS"] = "1"  # NumPy would otherwise start an unused thread for each core.
    functions: dict[str, Any] = {"check": _check, "convert": _convert, "fill": _fill, "merge": _merge}
    try:
        answer = functions[sys.argv[1]](*sys.argv[2:])
    except (Error, OSError) as error:
        answer = _failure(error)
    print(json.dumps(answer), flush=True)
    return 0
