"""The help of `emactl list` names everything that the command prints."""

import json
import re
from typing import Any

import emad
import numpy as np
from conftest import ROOT

WEIGHTS = {"w": np.ones(4, np.float32)}


def definition(path: str, name: str) -> str:
    """The source of a function or a table in C."""
    found = re.search(rf"^\w.*\b{name}\b(?s:.*?)^\}}", (ROOT / path).read_text(), re.MULTILINE)
    assert found, f"{path} has no {name}"
    return found.group()


def members_of_rare_states() -> set[str]:
    """Some members appear only for a moment, so they are taken from the functions that make the rows."""
    functions = {
        "report_models.c": ("model_members", "memory_rows"),
        "report_runs.c": ("stored_row", "report_disk_members"),
    }
    sources = [definition(f"daemon/core/report/{file}", name) for file, names in functions.items() for name in names]
    return set(re.findall(r'report_put\(whole, row, "(\w+)"', "".join(sources)))


def columns_of_terminals() -> list[str]:
    return re.findall(r'\{"(\w+)"', definition("client/emactl/commands/list_terminal.c", "COLUMNS"))


def test_every_member_and_column_is_in_the_help(own_daemon: Any, run: Any) -> None:
    with emad.Client(own_daemon.url) as client, client.trainer("on-disk", WEIGHTS) as trainer:
        trainer.push(1, WEIGHTS, wait=True)
        client.checkpoint("on-disk")
    own_daemon.kill()
    own_daemon.start()
    with emad.Client(own_daemon.url) as client, client.trainer("in-memory", WEIGHTS) as trainer:
        trainer.push(1, WEIGHTS, wait=True)
        rows = [json.loads(line) for line in run("list", "--json", url=own_daemon.url).stdout.splitlines()]
        columns = run("list", url=own_daemon.url).stdout.splitlines()[0].split() + columns_of_terminals()
    assert {row["state"] for row in rows} == {"disk", "memory"}

    text, _, members = run("list", "--help").stdout.partition("\nJSON:")
    # A word in another member's explanation does not count.
    named = set(re.findall(r"\w+", re.sub(r"\([^)]*\)", "", members.partition("\n\n")[0])))
    assert members_of_rare_states().union(*rows) - named == set()
    assert set(columns) - set(re.findall(r"\w+", text)) == {"MODEL", "TENSORS", "PARAMETERS"}  # these need no words
