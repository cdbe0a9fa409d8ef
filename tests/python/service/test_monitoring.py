"""The alerts and the Grafana dashboard: right by Prometheus' own tools, and about metrics that there are."""

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from conftest import ROOT, WAIT_SECONDS, Web

FOLDER = ROOT / "daemon" / "monitoring"
needs_promtool = pytest.mark.skipif(not shutil.which("promtool"), reason="promtool is not installed (Debian: prometheus)")


def names_in(text: str) -> set:
    return set(re.findall(r"\bemad_[a-z_]+\b", text))


@pytest.mark.long
@needs_promtool
def test_the_rules_are_valid_and_fire_when_they_should():
    for command in (
        ["check", "rules", FOLDER / "emad.rules.yml"],
        ["test", "rules", ROOT / "tests" / "monitoring" / "emad.rules.test.yml"],
    ):
        done = subprocess.run(["promtool", *command], capture_output=True, text=True, timeout=WAIT_SECONDS)
        assert done.returncode == 0, done.stdout + done.stderr


def test_what_they_name_is_among_the_metrics(web: Web):
    text = web.request("/metrics", Accept="text/plain").text.decode()
    there = set(re.findall(r"^# TYPE (\S+) ", text, re.M))
    rules = "\n".join(
        line for line in (FOLDER / "emad.rules.yml").read_text().splitlines() if line.strip().startswith("expr:")
    )
    dashboard = json.loads((FOLDER / "grafana.json").read_text())
    expressions = [target["expr"] for panel in dashboard["panels"] for target in panel["targets"]]
    expressions += [variable["query"]["query"] for variable in dashboard["templating"]["list"][1:]]
    named = names_in(rules) | names_in("\n".join(expressions))
    assert len(named) > 20
    assert {re.sub(r"_bucket$", "", name) for name in named} <= there


def test_panels_have_a_place_of_their_own():
    taken = set()
    for panel in json.loads((FOLDER / "grafana.json").read_text())["panels"]:
        place = panel["gridPos"]
        cells = {(x, y) for x in range(place["x"], place["x"] + place["w"]) for y in range(place["y"], place["y"] + place["h"])}
        assert not cells & taken and max(x for x, _ in cells) < 24, panel["title"]
        taken |= cells


def process_facts(pid: int) -> dict[str, float]:
    """What /proc says, under the names that clients of Prometheus have for it."""
    proc = Path(f"/proc/{pid}")
    fields = (proc / "stat").read_text().rpartition(")")[2].split()  # from the third, its state
    ticks, booted = os.sysconf("SC_CLK_TCK"), re.search(r"^btime (\d+)", Path("/proc/stat").read_text(), re.M)
    return {
        "process_cpu_seconds_total": (int(fields[11]) + int(fields[12])) / ticks,
        "process_start_time_seconds": int(booted[1]) + int(fields[19]) / ticks,
        "process_resident_memory_bytes": int(fields[21]) * os.sysconf("SC_PAGESIZE"),
        "process_virtual_memory_bytes": int(fields[20]),
        "process_open_fds": len(os.listdir(proc / "fd")),
        "process_max_fds": int(re.search(r"^Max open files +(\d+)", (proc / "limits").read_text(), re.M)[1]),
        "process_threads": int(fields[17]),
    }


def test_the_process_is_shown_as_the_kernel_has_it(web: Web):
    """The daemon goes on meanwhile: what moves may lie a little beside what it was before and after."""
    parser = pytest.importorskip("prometheus_client.parser")
    moves = {
        "process_cpu_seconds_total": 0.1, "process_start_time_seconds": 2, "process_resident_memory_bytes": 2**24,
        "process_virtual_memory_bytes": 2**28, "process_open_fds": 4, "process_max_fds": 0, "process_threads": 4,
    }  # fmt: skip
    pid = web.json("/v1/status")["pid"]
    before = process_facts(pid)
    scrapes = [web.request("/metrics", Accept="text/plain").text.decode() for _ in range(2)]
    after = process_facts(pid)
    first, second = (
        {sample.name: sample.value for family in parser.text_string_to_metric_families(text) for sample in family.samples}
        for text in scrapes
    )
    for name, slack in moves.items():
        low, high = sorted((before[name], after[name]))
        assert low - slack <= first[name] <= high + slack, name
    # Whoever watches it for restarts sees none.
    for name in ("process_start_time_seconds", "emad_start_time_seconds"):
        assert first[name] == second[name]
