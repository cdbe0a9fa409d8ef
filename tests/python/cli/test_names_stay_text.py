"""Odd names of tensors and metrics reach the command that gets them unchanged, and nothing in them runs."""

import json
import shlex

import numpy as np
import pytest
from test_top import COMPLETION, shell

NAMES = ["$(touch ran)", "`touch ran`", ";touch ran", "['params']['kernel']", 'a "b" \\ c', "*", "~", "{a,b}", "größe!"]


@pytest.mark.parametrize("typed", ["t", "t\\ "])
def test_bash_completes_a_name_as_one_literal_word(emactl, daemon, client, name, tmp_path, typed):
    names = [f"t {odd}" for odd in NAMES]
    client.trainer(name, {one: np.ones(1, "f4") for one in names}).close()
    line = f"emactl get {name} {typed}"
    script = f"""cd {tmp_path}; source {COMPLETION}/emactl.bash; COMP_LINE={shlex.quote(line)} COMP_POINT={len(line)}
        _emactl; for word in "${{COMPREPLY[@]}}"; do eval "printf '%s\\n' $word"; done"""
    assert sorted(shell("bash", script, emactl, daemon)) == sorted(names)
    assert not (tmp_path / "ran").exists()


@pytest.mark.parametrize(
    ("metric", "printed"),
    [
        ("précision", {"précision": 0.25, "rappel": 0.5}),
        ("准确率", {"损失": 0.5, "准确率": 0.25}),
        ("acc↑", {"acc↑": 0.25, "acc": 0.5}),
        ("🎯", {"🎯": 0.25, "🎲": 0.5}),
        ("val/précision", {"val": {"précision": 0.25}, "train": {"précision": 0.5}}),
    ],
)
def test_watch_finds_a_metric_that_json_has_escaped(run, client, name, tmp_path, metric, printed):
    weights = {"w": np.ones(1, "f4")}
    with client.trainer(name, weights) as trainer:
        trainer.push(1, weights)
    (tmp_path / "printed").write_text(json.dumps(printed) + "\n")
    result = run("watch", name, "--until-end", "--score", f"{metric}=max", "--exec", "cat printed", cwd=tmp_path)
    assert [score["value"] for score in client.scores(name)[metric]["scores"]] == [0.25], result.stderr
