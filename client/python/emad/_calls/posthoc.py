"""The option posthoc=: two more profiles whose snapshots let `emactl tune` reconstruct any EMA length after the run."""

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
"""The profiles and their std, as in EDM2 (Karras et al., 2024)."""

_NOTABLE_BYTES = 2**20  # of one snapshot
_SNAPSHOTS = 20  # as many as tune asks for; emad does not know how long the run will be
_CHECKPOINT_KEEP = 2  # the default, for a daemon that does not say
_OTHER_SCORED = 7  # EVALUATED_COUNT_MAX and FORMER_BEST_COUNT_MAX of the daemon


def check_interval(posthoc: int | None) -> int | None:
    """Raises TypeError or ValueError unless it is None or a number of steps."""
    if posthoc is None:
        return None
    if isinstance(posthoc, bool) or whole_number(posthoc, "posthoc") < 1:
        raise ValueError(f"posthoc is {posthoc}; it must be the number of steps between two snapshots, such as 1000")
    return whole_number(posthoc, "posthoc")


def profiles(interval: int | None, main_schedule: str) -> dict[str, str]:
    """The profiles to add. They copy, freeze and drop what the rules of the main profile do."""
    if interval is None:
        return {}
    rules = "".join(
        ";" + re.sub(r"^\s*average@[^=]*", "average", rule) for rule in main_schedule.split(";")[1:] if rule.strip()
    )
    # Batch norm's statistics of the last step do not fit the weights of a long EMA, so buffers are averaged, too.
    return {name: f"power:std={std},snapshot={interval}{rules};average=*" for name, std in LENGTHS.items()}


def is_shard(shown: Mapping[str, Any]) -> bool:
    """Whether the daemons of several nodes keep a run together. shown: what one of them says of it."""
    return bool(shown.get("attributes", {}).get(MARK, {}).get("nodes", 1) > 1)


def report_cost(client: Connection, model: str, interval: int) -> None:
    """Tells the user what the profiles take of the daemon's memory and disk."""
    with contextlib.suppress(Error):  # updates report the daemon's trouble
        shown = client.show(model)
        if any(";copy=*;" in profile["specification"] for profile in shown["profiles"] if profile["name"] in LENGTHS):
            warn(
                f"'{model}': posthoc= has nothing to tune: the daemon only copies, as with an avg_fn of your own",
                UsageWarning,
            )
        size = sum(profile["image_bytes"] for profile in shown["profiles"] if profile["name"] in LENGTHS)
        # A checkpoint and a version that is kept for a score have all profiles.
        version = sum(profile["image_bytes"] for profile in shown["profiles"])
        # The last checkpoint of a finished run stays beside those that checkpoint-keep= counts.
        checkpoints = version * ((shown.get("checkpoint") or {}).get("keep", _CHECKPOINT_KEEP) + 1)
        sizes = {
            "memory": 2 * size, "peak": 3 * size, "disk": size, "total": _SNAPSHOTS * size + checkpoints,
            "checkpoints": checkpoints, "best": version, "scored": _OTHER_SCORED * version,
        }  # fmt: skip
        others = {"model": model, "count": _SNAPSHOTS, "interval": interval, "directory": shown["snapshot_dir"]}
        _log.log(
            logging.WARNING if size >= _NOTABLE_BYTES else logging.INFO,
            "%(model)s: posthoc= takes %(memory)s more CPU memory (%(peak)s while a snapshot is written). With "
            "%(count)d snapshots the run takes up to %(total)s of disk: %(disk)s every %(interval)d steps in "
            "%(directory)s, and %(checkpoints)s for checkpoints. Scores add %(best)s for the best version of each "
            "metric, and up to %(scored)s for other evaluated versions. After the run: emactl tune --help",
            {**others, **{key: _size(count) for key, count in sizes.items()}},
        )


def _size(count: int) -> str:
    power = min(4, max(1, (count.bit_length() - 1) // 10))
    return f"{count / 1024**power:.1f} {'KMGT'[power - 1]}iB"
