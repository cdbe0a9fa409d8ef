"""On a terminal, emactl history has one line for the snapshots of each profile."""

import numpy as np
from conftest import on_terminal
from life_cycle_checks import wait_until

PROFILES = {"short": "power:std=0.05,snapshot=1", "long": "power:std=0.1,snapshot=1"}


def test_only_a_terminal_gets_the_summary(client, daemon, emactl, run, name):
    def is_written():
        return all(row["snapshot_step"] == step for row in client.show(name)["profiles"])

    with client.trainer(name, {"w": np.zeros(1, "f4")}, profiles=PROFILES) as trainer:
        for step in range(3, 8):
            trainer.push(step, {"w": np.full(1, step, "f4")}, wait=True)
            wait_until(is_written, "the snapshots")

    def rows_of(text):
        return [line.split() for line in text.splitlines() if "short" in line.split()]

    (summary,) = rows_of(on_terminal(emactl, "history", name, "-s", daemon.url)[0])
    assert summary[:4] == ["short", "5", "3", "7"]
    assert len(rows_of(on_terminal(emactl, "history", name, "--all", "-s", daemon.url)[0])) == 5
    assert len(rows_of(run("history", name).stdout)) == 5
