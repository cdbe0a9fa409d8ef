"""The end of `make coverage`: writes pages with the lines that the tests have not run, and prints a table by folder."""

from __future__ import annotations

import json
import subprocess
import sys
from collections import Counter
from collections.abc import Iterable, Iterator
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
REPORT = Path("build/coverage/report")

Lines = tuple[str, int, int]
"""A file, the number of its lines that ran, and the number of those that can run."""


def run_module(*arguments: str | Path) -> None:
    """Shows the output only if the tool fails, because both warn of every count that a killed process has damaged."""
    done = subprocess.run([sys.executable, "-m", *arguments], cwd=ROOT, capture_output=True, text=True, check=False)
    if done.returncode:
        sys.exit(f"{arguments[0]} has failed:\n{done.stdout}{done.stderr}")


def c_lines() -> Iterator[Lines]:
    folders = [f"build/coverage/{name}" for name in ("proto", "daemon", "client")]
    pages, sums = f"--html-nested={REPORT}/c/index.html", f"--json-summary={REPORT}/c.json"
    (ROOT / REPORT / "c").mkdir(parents=True, exist_ok=True)
    # Threads share the counters without a lock, so some counts are implausible. Only zero or not matters here.
    run_module("gcovr", "-j", "--gcov-ignore-parse-errors=all", pages, sums, *folders)
    for file in json.loads((ROOT / REPORT / "c.json").read_text())["files"]:
        yield file["filename"], file["line_covered"], file["line_total"]


def python_lines() -> Iterator[Lines]:
    settings = "--quiet", "--rcfile=tests/coverage/coverage.ini"
    run_module("coverage", "combine", *settings, "--append")
    run_module("coverage", "html", *settings, "--directory", REPORT / "python")
    run_module("coverage", "json", *settings, "-o", REPORT / "python.json")
    for name, file in json.loads((ROOT / REPORT / "python.json").read_text())["files"].items():
        yield name, file["summary"]["covered_lines"], file["summary"]["num_statements"]


def print_table(language: str, files: Iterable[Lines]) -> None:
    run: Counter[str] = Counter()
    total: Counter[str] = Counter()
    for name, run_count, line_count in sorted(files, key=lambda file: Path(file[0]).parent):
        run[str(Path(name).parent)] += run_count
        total[str(Path(name).parent)] += line_count
    rows = [(folder, run[folder], total[folder]) for folder in total if total[folder]]
    print(f"\n{language:40} {'lines':>7} {'not run':>7} {'run':>5}")
    for folder, run_count, line_count in [*rows, ("all", sum(run.values()), sum(total.values()))]:
        print(f"{folder:40} {line_count:7} {line_count - run_count:7} {run_count / line_count:5.0%}")


if __name__ == "__main__":
    print("Collecting the counts, and writing the pages.", flush=True)
    print_table("C", c_lines())
    print_table("Python", python_lines())
    print("\nA process that a test kills writes no counts, so some lines run although they are not counted.")
    print(f"The pages with the lines are {REPORT}/c/index.html and {REPORT}/python/index.html.")
