#!/usr/bin/env python3
"""
Measures emad against its peers and against what the hardware allows, with the goals beside it.

    .venv/bin/python tests/bench/bench.py [--quick] [--rows GROUP,...] [--output FILE]
    .venv/bin/python tests/bench/bench.py --write-results [--output FILE]

Every group of rows runs on a daemon of its own; `make bench` runs all. The table is printed and kept as JSON, from
which --write-results writes RESULTS.md without measuring anything: the rows that have a goal, and of the groups where none
has one all of them. Groups that were not measured stay, if they are from the same machine and release.
"""

import argparse
import dataclasses
import itertools
import json
import os
import platform
import re
import signal
import subprocess
import sys
import time
import traceback
import warnings
from pathlib import Path
from typing import Callable, Dict, List

ROOT = Path(__file__).resolve().parents[2]
sys.path.insert(0, str(ROOT / "client" / "python"))

import emad  # noqa: E402
import torch  # noqa: E402

import rows_c  # noqa: E402
import rows_calls  # noqa: E402
import rows_history  # noqa: E402
import rows_http  # noqa: E402
import rows_lightning  # noqa: E402
import rows_memory  # noqa: E402
import rows_publish  # noqa: E402
import rows_ranks  # noqa: E402
import rows_readers  # noqa: E402
import rows_service  # noqa: E402
import rows_shared  # noqa: E402
import rows_steps  # noqa: E402
import rows_sweep  # noqa: E402
import rows_teacher  # noqa: E402
import rows_tensors  # noqa: E402
import rows_trainer  # noqa: E402
import rows_updates  # noqa: E402
import rows_whole_run  # noqa: E402
import rows_workers  # noqa: E402
from stand import RESULTS, Daemon, Row, processor_name  # noqa: E402


def wide_rows(quick: bool) -> List[Row]:
    """The worst ratios come first. They are for finding what is slow, and are not on the page."""
    command = [ROOT / "build/frameworks/bin/python", ROOT / "tests/bench/wide.py", *["--quick"] * quick]
    return [Row(**fields) for fields in json.loads(subprocess.run(command, stdout=subprocess.PIPE, check=True).stdout)]


GROUPS: Dict[str, Callable[[bool], List[Row]]] = {
    "wide": wide_rows,
    "steps": rows_steps.rows,
    "readers": rows_readers.rows,
    "lightning": rows_lightning.rows,
    "run": rows_whole_run.rows,
    "trainer": rows_trainer.rows,
    "c": rows_c.rows,
    "teacher": rows_teacher.rows,
    "calls": rows_calls.rows,
    "tensors": rows_tensors.rows,
    "throughput": rows_updates.throughput,
    "workers": rows_workers.rows,
    "visible": rows_updates.visible,
    "checkpoints": rows_updates.checkpoints,
    "views": rows_service.views,
    "recovery": rows_service.recovery,
    "memory": rows_service.memory,
    "fair": rows_updates.fair,
    "shared": rows_shared.rows,
    "flat": rows_updates.flat,
    "ranks": rows_ranks.rows,
    "publish": rows_publish.rows,
    "requests": rows_service.requests,
    "history": rows_history.rows,
    "sweep": rows_sweep.rows,
    "network": rows_service.network,
    "http": rows_http.rows,
    "host": rows_memory.rows,
}

TITLES = {
    "steps": "Whole training steps", "trainer": "What a training step pays", "host": "Host memory",
    "readers": "Whole training steps beside readers",
    "lightning": "Whole training steps under Lightning", "run": "A whole run under Lightning",
    "c": "A training loop in C",
    "teacher": "A training that needs the average in each step", "tensors": "Processor time with many tensors",
    "calls": "Processor time of the calls around training",
    "throughput": "Updates", "workers": "Idle CPUs", "visible": "Until readers see it",
    "checkpoints": "Checkpoints", "views": "Views", "recovery": "Starts", "memory": "Memory", "fair": "Several models",
    "shared": "Several users",
    "flat": "By size", "ranks": "Processor time of sharded models",
    "publish": "Averages for inference engines", "requests": "Requests",
    "history": "The daemon's processor time after a long history", "network": "Network", "http": "HTTP",
    "sweep": "The runs of a sweep",
}  # fmt: skip
IN_FULL = ("steps", "run", "host", "c")  # groups whose rows without a goal are on the page, too
MARKS = ("<!-- measured: begin -->\n", "<!-- measured: end -->\n")
SECTION = re.compile(r"^\| \*\*(.+?)\*\* .*\n((?:\| [^*].*\n)*)", re.MULTILINE)  # a group's title on the page, and its rows

HEADINGS = ("what", "emad", "peer", "", "ratio", "quartiles", "goal", "")


def figure(number) -> str:
    if number is None:
        return ""
    return f"{number:,.0f}" if abs(number) >= 1000 else f"{number:.3g}"


def cells(row: Row) -> List[str]:
    low, high = row.quartiles or (None, None)
    return [
        row.row, f"{figure(row.value)} {row.unit}", row.peer, figure(row.peer_value), figure(row.ratio),
        "" if low is None else f"{figure(low)} to {figure(high)}", row.goal, row.verdict,
    ]  # fmt: skip


def table(rows: List[Row]) -> str:
    lines = [list(HEADINGS)] + [cells(row) for row in rows]
    widths = [max(len(line[i]) for line in lines) for i in range(len(HEADINGS))]
    text = ["  ".join(cell.ljust(width) for cell, width in zip(line, widths)).rstrip() for line in lines]
    return "\n".join(text + [f"({row.row}: {row.note})" for row in rows if row.note])


def folded(rows: List[Row]) -> List[Row]:
    """Joins rows that follow one another and differ only behind a colon ("update: 5 M parameters"): the worst one stays."""
    kept = []
    for (what, _, goal), series in itertools.groupby(rows, lambda row: (*row.row.partition(": ")[:2], row.goal)):
        series = list(series)
        if len(series) > 1:
            first, last = (row.row.partition(": ")[2] for row in (series[0], series[-1]))
            pick = min if goal.startswith("at least") else max
            worst = pick(series, key=lambda row: row.ratio)
            series = [dataclasses.replace(worst, row=f"{what}, {first} to {last}: worst at {worst.row.partition(': ')[2]}")]
        kept += series
    return kept


def line(row: Row) -> str:
    """Without the peer's figure: a median of ratios is not the ratio of two medians, and would seem to be wrong."""
    what, value, peer, _, ratio, spread, goal, verdict = cells(row)
    if row.reached is False:
        goal = f"**{goal}: {verdict}**"
    elif "noisy" in verdict:
        goal += " (noisy)"
    return f"| {what} | {value} | {peer} | {ratio}{f' ({spread})' if spread else ''} | {goal} |"


def described(machine: dict) -> str:
    return (
        f"{machine['processor']}, {machine['processors']} processors, Linux {machine['linux']}, PyTorch "
        f"{machine['torch']} on {machine['torch_threads']} threads, emad {machine['emad']}."
    )


def markdown(kept: dict, before: str) -> str:
    """The page's new part. before: the present one, from which groups that were not measured are taken."""
    all_rows = [Row(**fields) for fields in kept["rows"]]
    with_goals = {row.group for row in all_rows if row.goal}
    rows = folded([row for row in all_rows if row.goal or row.group in IN_FULL or row.group not in with_goals])
    machine = described(kept["machine"])
    about = "emad and its peer take turns. Figures and ratios are medians over those rounds."
    lines = ["| what | emad | peer | ratio (quartiles) | goal |", "|---|---|---|---|---|"]
    notes = []
    standing = {title: text.splitlines() for title, text in SECTION.findall(before)}
    for group, title in TITLES.items():
        measured = [row for row in rows if row.group == group]
        section = [line(row) for row in measured] or standing.get(title, [])
        lines += [f"| **{title}** | | | | |", *section] if section else []
        notes += [f"- {row.row}: {row.note}." for row in measured if row.note]
        if not measured:
            if section and not before.startswith(machine):
                sys.exit(f"bench: the page has '{group}' from another machine or release: measure all groups")
            names = tuple("- " + text.split(" | ")[0].removeprefix("| ") + ": " for text in section)
            notes += [text for text in before.splitlines() if names and text.startswith(names)]
    return "\n".join([machine, about, "", *lines, "", *notes]).rstrip() + "\n"


def results_write(kept: dict) -> None:
    if kept["quick"]:
        sys.exit("bench: the kept figures are of --quick and mean nothing: measure without it first")
    text = RESULTS.read_text()
    if any(text.count(mark) != 1 for mark in MARKS):
        sys.exit(f"bench: {RESULTS} does not have the lines '{MARKS[0].strip()}' and '{MARKS[1].strip()}' once each")
    head, rest = text.split(MARKS[0])
    before, tail = rest.split(MARKS[1])
    RESULTS.write_text(f"{head}{MARKS[0]}{markdown(kept, before)}{MARKS[1]}{tail}")


def machine() -> dict:
    return {
        "processor": processor_name(),
        "processors": os.cpu_count(),
        "linux": platform.release(),
        "torch": torch.__version__,
        "emad": emad.__version__,
        "torch_threads": torch.get_num_threads(),
        "load": round(os.getloadavg()[0], 2),
    }


def measure(names: List[str], quick: bool):
    """The rows of the groups, and how many of the groups failed."""
    rows: List[Row] = []
    failed = 0
    for name in names:
        begun = time.monotonic()
        try:
            rows += GROUPS[name](quick)
        except Exception:  # the other groups are measured nevertheless
            failed += 1
            traceback.print_exc()
        print(f"bench: {name}: {time.monotonic() - begun:.0f} s", file=sys.stderr, flush=True)
    return rows, failed


def others_kept(given) -> List[dict]:
    """The rows kept in the output file of groups that are not measured now. Figures of --quick do not mix with others."""
    kept = json.loads(given.output.read_text()) if given.output.exists() else {"quick": None}
    return [row for row in kept["rows"] if row["group"] not in given.names] if kept["quick"] == given.quick else []


def arguments():
    parser = argparse.ArgumentParser(description=__doc__.split("\n\n")[0].strip())
    parser.add_argument("--quick", action="store_true", help="tries whether everything runs; the figures mean nothing")
    parser.add_argument("--rows", metavar="GROUP,...", help=f"some groups anew, of {', '.join(GROUPS)}")
    parser.add_argument("--output", metavar="FILE", type=Path, default=ROOT / "build" / "bench" / "bench.json")
    parser.add_argument("--write-results", action="store_true", help="writes the kept figures into RESULTS.md")
    given = parser.parse_args()
    given.names = given.rows.split(",") if given.rows else list(GROUPS)
    for name in given.names:
        if name not in GROUPS:
            parser.error(f"'{name}' is not a group; there are {', '.join(GROUPS)}")
    return given


def main() -> int:
    given = arguments()
    if given.write_results:
        results_write(json.loads(given.output.read_text()))
        return 0
    warnings.simplefilter("error", RuntimeWarning)  # how ModelEMA tells that an update went wrong
    warnings.simplefilter("ignore", emad.PerformanceWarning)  # the rows say that more exactly
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("bench: terminated"))  # no daemon stays behind
    facts = machine()
    if given.quick:
        Daemon.quiet_seconds = 0.03
    rows, failed = measure(given.names, given.quick)
    given.output.parent.mkdir(parents=True, exist_ok=True)
    all_rows = others_kept(given) + [dataclasses.asdict(row) for row in rows]
    all_rows.sort(key=lambda row: list(GROUPS).index(row["group"]))
    kept = {"machine": facts, "quick": given.quick, "rows": all_rows}
    given.output.write_text(json.dumps(kept, indent=1) + "\n")
    print(described(facts), table(rows), sep="\n")
    reached = sum(row.reached is True for row in rows)
    missed = sum(row.reached is False for row in rows)
    if given.quick:
        print("\nTried only: these figures mean nothing.")
    print(f"\n{reached} goals reached, {missed} missed; load at the start {facts['load']}; kept in {given.output}")
    return 1 if failed else 0


if __name__ == "__main__":
    sys.exit(main())
