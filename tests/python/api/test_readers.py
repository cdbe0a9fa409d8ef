"""Readers cost a training memory where there is some to spare, and time where there is none, but never an update."""

from __future__ import annotations

import itertools
import random
import subprocess
import warnings
from pathlib import Path

import emad
import pytest
from conftest import SUPPORT
from holders import HOLDERS, Run, checkpoint, view

pytestmark = pytest.mark.filterwarnings("ignore::emad.MetricWarning")

GROUPS = [
    *itertools.product(HOLDERS, repeat=2),
    *(random.Random(seed).sample(HOLDERS, 3) for seed in range(12)),
]
QUICK = [(checkpoint, view), (view, view)]


@pytest.fixture(scope="module")
def gate_library(tmp_path_factory: pytest.TempPathFactory) -> Path:
    library = tmp_path_factory.mktemp("gate") / "write_gate.so"
    subprocess.run(["cc", "-shared", "-fPIC", SUPPORT / "write_gate.c", "-o", library], check=True)
    return library


@pytest.mark.parametrize("has_memory", [True, False], ids=["memory", "no_memory"])
@pytest.mark.parametrize(("world", "is_node"), [(1, False), (2, False), (2, True)], ids=["whole", "shards", "node"])
@pytest.mark.parametrize(
    "holders",
    [pytest.param(group, marks=[] if group in QUICK else [pytest.mark.long]) for group in GROUPS],
    ids=lambda group: "+".join(holder.__name__ for holder in group),
)
def test_holders_of_versions_cost_no_update(tmp_path, gate_library, holders, world, is_node, has_memory) -> None:
    run = Run(tmp_path, gate_library, world, is_node, has_memory)
    try:
        with warnings.catch_warnings(record=True) as said:
            warnings.simplefilter("always", emad.DaemonWarning)
            holding = []
            for holder in holders:
                run.train()
                holding.append(holder(run))
                next(holding[-1])
            run.train(4)
        shown, counters = run.client.show("net"), run.client.status()["counters"]
        slot_count = sum(slot["state"] != "unused" for slot in shown["slots"])
        assert (shown["step"], shown["updates"], shown["lost"]) == (run.step, run.step, 0)
        assert counters["versions_published"] == run.step + 1
        if has_memory:
            assert slot_count <= 2 + is_node + len(holders)
            assert (shown["reader_wait_ms"], counters["leases_revoked"], said) == (None, 0, [])
        else:
            assert slot_count <= 3 and len(said) <= 1
        run.open_gates()
        for each in holding:
            assert next(each, "ended") == "ended"
        with run.client.view("net") as last:
            run.check(last["w"], run.step)
    finally:
        run.end()
