"""Implements posthoc=, which keeps two extra EMAs. `emactl tune` reconstructs any EMA length from their snapshots."""

from __future__ import annotations

import contextlib
import re
from collections.abc import Mapping
from typing import Any

from .._base.disk_usage import Client, Preface, log_start, size
from .._errors import Error
from .._push.arguments import whole_number
from .._ranks.node_boxes import MARK
from .._warn import UsageWarning, warn

LENGTHS = {"posthoc-short": 0.05, "posthoc-long": 0.1}
"""The length of each extra EMA (profile), as a relative standard deviation. See EDM2 (Karras et al., 2024)."""

_NOTABLE_BYTES = 2**20  # for snapshots this large, report_cost() logs a warning instead of info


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


def report_cost(
    client: Client, model: str, interval: int, factors: tuple[float, float] = (1, 1), is_scored: bool = False
) -> None:
    """Logs how much memory and disk space the post-hoc profiles cost. See disk_usage.log_start() for the arguments."""
    with contextlib.suppress(Error):  # if the daemon fails, the next update reports it
        rows = [profile for profile in client.show(model)["profiles"] if profile["name"] in LENGTHS]
        if any(";copy=*;" in profile["specification"] for profile in rows):
            warn(
                f"'{model}': posthoc= cannot be used with a custom avg_fn, or with a schedule that only copies the "
                "weights: omit posthoc=, or use a schedule that averages",
                UsageWarning,
            )
        count = sum(profile["image_bytes"] for profile in rows)
        preface = Preface(
            "posthoc= takes %(memory)s more CPU memory%(each)s (%(peak)s while a snapshot is written), and writes a "
            "snapshot every %(interval)d steps. ",
            {
                "memory": size(2 * count),
                "peak": size(3 * count),
                "each": " on each node" if factors[0] > 1 else "",
                "interval": interval,
            },
            is_notable=count >= _NOTABLE_BYTES,
        )
        log_start(client, model, factors, is_scored, preface)
