"""Metrics as other programs name and print them: watch --score, directions, and scores --csv."""

import csv
import io
import json
import logging
import math
import warnings

import emad
import numpy as np
import pytest

NAMES = ["metrics/mAP50-95(B)", "acc,none", "val acc", '"<b>\\', "../précision", "x" * 128]


@pytest.fixture
def push(client, name):
    with client.trainer(name, {"w": np.zeros(2)}, profiles={"ema": "constant:decay=0.5", "-raw": "raw"}) as trainer:
        trainer.push(1, {"w": np.ones(2)}, wait=True)
        yield lambda step: trainer.push(step, {"w": np.ones(2)}, wait=True)


@pytest.fixture
def score(client, name, push):
    def give(scores, profile=None, lower=None):
        with client.view(name, profile) as view:
            view.score(scores, lower=lower)

    return give


@pytest.fixture
def watch(run, name, push, tmp_path):
    def run_watch(command, *arguments):
        return run("watch", name, "-u", 1, "-C", tmp_path, "-x", command, *arguments)

    return run_watch


def latest(client, name):
    return {key: (row["scores"][-1]["value"], row["lower"]) for key, row in client.scores(name).items()}


def test_one_run_gives_several_metrics_each_with_its_direction(watch, client, name):
    command = """echo '{"acc,none": 0.5, "crps": 2, "n": 9}'; echo 'INFO skill = 7' >&2; echo Done in 3 s"""
    done = watch(
        command, "--json", "--score", "acc,none", "--score", "crps", "--score", "skill=min", "--score", "absent=max"
    )
    answer = json.loads(done.stdout)
    assert (answer["value"], answer["scores"], len(answer["warnings"])) == (
        0.5,
        {"acc,none": 0.5, "crps": 2, "skill": 7},
        1,
    )
    assert latest(client, name) == {"acc,none": (0.5, False), "crps": (2, True), "skill": (7, True)}
    assert done.returncode == 0 and "INFO skill = 7" in done.stderr


@pytest.mark.parametrize(
    ("command", "shown"),
    [
        ("echo 0.9134", "accuracy: VALUE"),
        ("echo 0.9134; echo Done in 12.3 s", "accuracy: VALUE"),
        ("echo eval_accuracy: 0.9", "'eval_accuracy: 0.9'"),
    ],
)
def test_a_guess_is_not_stored(watch, client, name, command, shown):
    done = watch(command, "--score", "accuracy=max")
    assert done.returncode == 1 and shown in done.stderr
    assert not any(row["scores"] for row in client.scores(name).values())


def test_a_metric_is_found_far_from_the_end_of_a_long_output(watch, client, name):
    assert watch("seq 2000000; echo accuracy: 0.25; seq 300000", "--score", "accuracy", "-q").returncode == 0
    assert latest(client, name) == {"accuracy": (0.25, False)}


def test_watch_rejects_a_name_before_it_evaluates(watch, tmp_path):
    assert watch(f"touch {tmp_path}/ran", "--score", "a\tb").returncode == 64 and not (tmp_path / "ran").exists()


def test_a_guessed_direction_is_announced_once_per_run(score, push, client, name, caplog):
    with caplog.at_level(logging.INFO, "emad"), warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        for step in (2, 3):
            push(step)
            score(
                {"bits_per_byte": 1, "accuracy": 1, "skill": 1, "rank": 1}, lower={"rank": True} if step == 2 else None
            )
    record, warning = caplog.records
    assert not caught and (record.levelno, warning.levelno) == (logging.INFO, logging.WARNING)
    assert [key in warning.getMessage() for key in ("skill", "accuracy", "rank")] == [True, False, False]
    assert [key in record.getMessage() for key in ("bits_per_byte", "accuracy", "rank")] == [True, True, False]
    assert {key for key, (_, lower) in latest(client, name).items() if lower} == {"bits_per_byte", "rank"}


def test_a_bad_name_or_value_costs_no_other_metric(score, client, name):
    bad = {
        "a\nb": 1,
        "": 1,
        "x" * 129: 1,
        "a\0": 1,
        "\udce9": 1,
        7: 1,
        "alias": "hellaswag",
        "matrix": np.eye(2),
        "nothing": None,
    }
    with pytest.warns(emad.MetricWarning) as caught:
        score({**bad, **dict.fromkeys(NAMES, 0.5)}, lower=False)
    assert (len(caught), list(client.scores(name))) == (len(bad), NAMES)


def test_names_stay_text_through_a_restart_and_in_every_output(own_daemon, run, name, tmp_path):
    with emad.Client(own_daemon.url) as client, client.trainer(name, {"w": np.zeros(2)}) as trainer:
        trainer.push(1, {"w": np.ones(2)}, wait=True)
        with client.view(name) as view:
            view.score(dict.fromkeys(NAMES, 0.5), lower=False)
    own_daemon.kill()
    own_daemon.start()
    assert [
        json.loads(line)["name"] for line in run("scores", name, "--json", url=own_daemon.url).stdout.splitlines()
    ] == NAMES
    assert next(csv.reader(io.StringIO(run("scores", name, "--csv", url=own_daemon.url).stdout)))[2:] == NAMES
    shown = run("show", name, url=own_daemon.url).stdout
    for key in NAMES:
        assert (
            key in shown
            and run("export", name, "--best", key, "-o", tmp_path / "best", url=own_daemon.url).returncode == 0
        )


def test_csv_has_a_row_per_step_and_profile_and_no_formula(score, push, run, name):
    score({"=1+1": -0.1, "a;@b": 1e-9, " -x": math.nan}, lower=False)
    push(2)
    score({"a;@b": 3}, lower=False)
    score({"=1+1": 4}, "-raw", lower=False)
    assert list(csv.reader(io.StringIO(run("scores", name, "--csv").stdout))) == [
        ["step", "profile", "'=1+1", "a;'@b", "' -x"],
        ["1", "ema", "-0.1", "1e-09", "NaN"],
        ["2", "'-raw", "4.0", "", ""],
        ["2", "ema", "", "3.0", ""],
    ]
    assert run("scores", name, "=1+1", "--csv").stdout == "step,profile,'=1+1\n1,ema,-0.1\n2,'-raw,4.0\n"
    assert run("scores", name, "--csv", "--json").returncode == 64
