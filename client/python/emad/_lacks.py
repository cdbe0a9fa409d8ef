"""Reports which entries of the model's state_dict an EMA lacks, and why."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Mapping
from typing import Any

from . import _library
from ._base.safetensors import LACKS
from ._warn import ModelWarning, warn

# The schedules that drop buffers by default. Keep this in sync with proto/schedule/schedule_table.c.
_WITHOUT_BUFFERS = ("tf", "torch-ema", "diffusers", "torchtitan")
# The explanation that warn_lacking() gives if none was stored with the EMA, as with EMAs from older releases.
_WHY = "they are not averaged; ema.save() in the training script writes them, too"


def drops_buffers(specification: str) -> bool:
    """Returns whether a schedule drops buffers by default."""
    return _library.schedule(specification.partition(";")[0]).partition(":")[0] in _WITHOUT_BUFFERS


def lacks_of(metadata: Mapping[str, str], show: Callable[[], Mapping[str, Any]]) -> list[dict[str, Any]]:
    """Summarizes the entries of the model's state_dict that an EMA lacks.

    An entry is lacking if it was never sent to the daemon, or if the schedule drops it. The result has at most one dict
    for each of these causes, such as {"count": 3, "first": "bn.running_mean", "why": "..."}.

    Args:
        metadata: The safetensors metadata that was read along with the EMA's tensors.
        show: Returns the result of Client.show(). It makes the daemon load the run, so it is called only if necessary.
    """
    found = [json.loads(metadata.get("emad.attributes") or "{}").get(LACKS)]
    specification = ";".join(filter(None, (metadata.get("emad.schedule"), metadata.get("emad.rules"))))
    has_no_buffers = bool(specification) and drops_buffers(specification)
    if has_no_buffers or ";drop=" in specification:
        names = [row["name"] for row in show()["tensors"] if row["entries"].get(metadata["emad.profile"]) == "drop"]
        why = (
            f"the EMA's schedule '{specification}' excludes those entries"
        ) + ", because it does not keep buffers" * has_no_buffers
        found += [{"count": len(names), "first": name, "why": why} for name in names[:1]]
    return list(filter(None, found))


def warn_lacking(lacks: Mapping[str, Any], path: str | os.PathLike[str]) -> None:
    """Warns if an exported file lacks state_dict entries. `lacks` has the format of the ``emad.lacks`` attribute."""
    if lacks.get("count"):
        text = f"lacks {lacks['count']} entries of the model's state_dict, such as '{lacks['first']}'"
        warn(f"{os.fspath(path)!r} {text}: {lacks.get('why', _WHY)}. Load this file with strict=False", ModelWarning)
