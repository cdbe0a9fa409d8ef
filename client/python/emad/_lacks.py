"""Tells a reader which entries of the model's state_dict an EMA does not have, and why."""

from __future__ import annotations

import json
import os
from collections.abc import Callable, Mapping
from typing import Any

from . import _library
from ._base.safetensors import LACKS
from ._warn import ModelWarning, warn

_WITHOUT_BUFFERS = ("tf", "torch-ema", "diffusers", "torchtitan")  # as in proto/schedule/schedule_table.c
_WHY = "they are not averaged; ema.save() in the training script writes them, too"  # earlier releases gave no reason


def drops_buffers(specification: str) -> bool:
    """Whether a schedule holds no buffers, unless a rule says otherwise."""
    return _library.schedule(specification.partition(";")[0]).partition(":")[0] in _WITHOUT_BUFFERS


def lacks_of(metadata: Mapping[str, str], show: Callable[[], Mapping[str, Any]]) -> list[dict[str, Any]]:
    """What the trainer has not registered, and what the profile drops, each as the attribute ``emad.lacks``.

    metadata: of a view's image. show: asks the daemon. That loads the run, so it is called only if necessary.
    """
    found = [json.loads(metadata.get("emad.attributes") or "{}").get(LACKS)]
    specification = ";".join(filter(None, (metadata.get("emad.schedule"), metadata.get("emad.rules"))))
    has_no_buffers = bool(specification) and drops_buffers(specification)
    if has_no_buffers or ";drop=" in specification:
        names = [row["name"] for row in show()["tensors"] if row["entries"].get(metadata["emad.profile"]) == "drop"]
        why = f"the profile '{specification}' drops them" + ", and its schedule holds no buffers" * has_no_buffers
        found += [{"count": len(names), "first": name, "why": why} for name in names[:1]]
    return list(filter(None, found))


def tell_lacking(lacks: Mapping[str, Any], path: str | os.PathLike[str]) -> None:
    """Warns of entries that a file does not have, if there are any. lacks: as the attribute ``emad.lacks``."""
    if lacks.get("count"):
        text = f"lacks {lacks['count']} entries of the model's state_dict, such as '{lacks['first']}'"
        warn(f"{os.fspath(path)!r} {text}: {lacks.get('why', _WHY)}", ModelWarning)
