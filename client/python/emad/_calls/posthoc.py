"""Implements posthoc=, which keeps two extra EMAs. `emactl tune` reconstructs any EMA length from their snapshots."""

from __future__ import annotations

import contextlib
import logging
import re
from collections.abc import Mapping
from typing import Any

from .._connection import Connection
from .._errors import Error
from .._push.arguments import whole_number
from .._ranks.node_boxes import MARK
from .._warn import UsageWarning, warn

_log = logging.getLogger("emad")

LENGTHS = {"posthoc-short": 0.05, "posthoc-long": 0.1}
"""The length of each extra EMA (profile), as a relative standard deviation. See EDM2 (Karras et al., 2024)."""

_NOTABLE_BYTES = 2**20  # for snapshots this large, report_cost() logs a warning instead of info
_SNAPSHOTS = 20  # the snapshot count that `emactl tune` recommends; disk estimates assume it
_CHECKPOINT_KEEP = 2  # the default of checkpoint-keep=, for a daemon that does not report it
_SHARD_EXTRA = 4  # the checkpoints that a shard may keep beyond that; see daemon/core/store/common_steps.c
# How many evaluated versions of the EMA the daemon keeps in addition to the best-scoring ones. This is
# EVALUATED_COUNT_MAX + FORMER_BEST_COUNT_MAX in daemon/core/model/scores.h.
_OTHER_SCORED = 7


def check_interval(posthoc: int | None) -> int | None:
    """Returns `posthoc`. Raises TypeError or ValueError unless it is None or a positive number of steps."""
    if posthoc is None:
        return None
    if isinstance(posthoc, bool) or whole_number(posthoc, "posthoc") < 1:
        raise ValueError(f"posthoc is {posthoc}; it must be the number of steps between two snapshots, such as 1000")
    return whole_number(posthoc, "posthoc")


def profiles(interval: int | None, main_schedule: str) -> dict[str, str]:
    """Returns the schedules of the two extra EMAs that posthoc= keeps, by name, or {} if `interval` is None.

    They inherit the main EMA's per-tensor rules, such as "drop=head.*", but not its per-tensor decays:
    "average@0.99=lora_*" becomes "average=lora_*".
    """
    if interval is None:
        return {}
    rules = "".join(
        ";" + re.sub(r"^\s*average@[^=]*", "average", rule) for rule in main_schedule.split(";")[1:] if rule.strip()
    )
    # "average=*" averages the buffers too, because the latest batch norm statistics do not match a long EMA's weights.
    return {name: f"power:std={std},snapshot={interval}{rules};average=*" for name, std in LENGTHS.items()}


def is_shard(shown: Mapping[str, Any]) -> bool:
    """Returns whether a run is sharded across several nodes, given the result of show() at one of their daemons."""
    return bool(shown.get("attributes", {}).get(MARK, {}).get("nodes", 1) > 1)


def report_cost(client: Connection, model: str, interval: int, factors: tuple[float, float] = (1, 1)) -> None:
    """Logs how much memory and disk space the post-hoc profiles cost.

    `factors` say how many times as much all nodes store as this one: of checkpoints, and of other versions.
    """
    with contextlib.suppress(Error):  # if the daemon fails, the next update reports it
        shown = client.show(model)
        if any(";copy=*;" in profile["specification"] for profile in shown["profiles"] if profile["name"] in LENGTHS):
            warn(
                f"'{model}': posthoc= cannot be used with a custom avg_fn, or with a schedule that only copies the "
                "weights: omit posthoc=, or use a schedule that averages",
                UsageWarning,
            )
        size = sum(profile["image_bytes"] for profile in shown["profiles"] if profile["name"] in LENGTHS)
        # A checkpoint, or a version that is kept because it was scored, contains all profiles.
        version = sum(profile["image_bytes"] for profile in shown["profiles"])
        # The last checkpoint of a finished run is kept in addition to those that checkpoint-keep= counts.
        count = (shown.get("checkpoint") or {}).get("keep", _CHECKPOINT_KEEP) + 1 + _SHARD_EXTRA * is_shard(shown)
        checkpoints, snapshot, best = version * count * factors[0], size * factors[1], version * factors[1]
        sizes = {
            "memory": 2 * size, "peak": 3 * size, "disk": snapshot, "total": _SNAPSHOTS * snapshot + checkpoints,
            "checkpoints": checkpoints, "best": best, "scored": _OTHER_SCORED * best,
        }  # fmt: skip
        others = {"model": model, "count": _SNAPSHOTS, "interval": interval, "directory": shown["snapshot_dir"]}
        others.update(each=" on each node" * (factors[0] > 1), all=" for all nodes" * (factors[0] > 1))
        _log.log(
            logging.WARNING if size >= _NOTABLE_BYTES else logging.INFO,
            "%(model)s: posthoc= takes %(memory)s more CPU memory%(each)s (%(peak)s while a snapshot is written). "
            "With %(count)d snapshots the run takes up to %(total)s of disk%(all)s. That includes %(checkpoints)s "
            "of checkpoints, and a snapshot of %(disk)s every %(interval)d steps in %(directory)s. Scores add "
            "%(best)s per metric, and up to %(scored)s for other evaluated versions",
            {**others, **{key: _size(round(count)) for key, count in sizes.items()}},
        )


def _size(count: int) -> str:
    power = min(4, max(1, (count.bit_length() - 1) // 10))
    return f"{count / 1024**power:.1f} {'KMGT'[power - 1]}iB"
