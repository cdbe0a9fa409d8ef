"""best= gives the version that was asked for, whatever the metric, the profile and the run are called."""

from __future__ import annotations

import json
import logging
from pathlib import Path
from typing import Any

import emad
import numpy as np
import pytest
from conftest import DaemonProcess
from safetensors.numpy import load_file

PROFILES = {"ema": "constant:decay=0", "raw": "raw"}


def filled(value: float) -> dict[str, Any]:
    return {"w": np.full(2, value, np.float32)}


def train(client: emad.Client, name: str, scores: list[dict[str, float]], offset: int = 0, **options: Any) -> None:
    """Validates after each step. The EMA is offset + step."""
    with client.trainer(name, filled(0), profiles=PROFILES, **options) as trainer:
        for step, values in enumerate(scores, 1):
            trainer.push(step, filled(offset + step), wait=True)
            with client.view(name) as view:
                view.score(values)


def value(client: emad.Client, name: str, profile: str | None = None, **options: Any) -> float:
    with client.view(name, profile, **options) as view:
        return float(view["w"][0])


@pytest.mark.parametrize("metric", ["abs_rel", "neg_log_loss", "accuracy_drop"])
def test_a_metric_without_a_direction_keeps_both_extremes(
    own_daemon: DaemonProcess, run: Any, tmp_path: Path, metric: str
) -> None:
    scores = [{metric: score} for score in (5, 1, 9, 4, 5, 6, 5, 4, 5, 6, 5, 4)]
    with emad.Client(own_daemon.url) as client:
        train(client, "net", scores)
        archived = client.history("net")["run"]["id"]
        train(client, "net", scores, 100, resume="anew")
    own_daemon.stop()
    own_daemon.start()
    places = (
        (own_daemon.url, None, 100),
        (own_daemon.url, archived, 0),
        (f"dir://{own_daemon.directory}/state", None, 100),
    )
    for url, which, offset in places:
        with emad.Client(url) as client:
            with pytest.raises(emad.ArgumentError, match=f"{metric}=min"):
                value(client, "net", best=metric, run=which)
            found = [value(client, "net", best=f"{metric}={end}", run=which) for end in ("min", "max")]
        assert found == [offset + 2, offset + 3]
    export = ("export", "net", "-o", tmp_path / "best.safetensors", "--best")
    asked = run(*export, metric, url=own_daemon.url)
    assert asked.returncode == 64 and f"{metric}=max" in asked.stderr
    assert run(*export, f"{metric}=max", url=own_daemon.url).returncode == 0
    assert load_file(tmp_path / "best.safetensors")["w"][0] == 103


@pytest.mark.parametrize("command", ["watch", "tune"])
def test_a_command_asks_for_the_direction_before_it_evaluates(run: Any, tmp_path: Path, command: str) -> None:
    done = run(command, "net", "--score", "neg_log_loss", "--exec", "touch begun {file}", cwd=tmp_path)
    assert done.returncode == 64 and "neg_log_loss=min" in done.stderr and not list(tmp_path.iterdir())


@pytest.mark.parametrize("pattern", ["AP/class_{}", "val_{}_iou", "f1.{}"])
def test_summaries_are_not_crowded_out_by_classes(client: emad.Client, name: str, pattern: str) -> None:
    classes = [pattern.format(f"c{number}x") for number in range(100)]
    with pytest.warns(emad.MetricWarning):
        train(client, name, [{**dict.fromkeys(classes, 0.5), "mAP": mean, "val_loss": mean} for mean in (2, 4, 1, 3)])
    assert [value(client, name, best=metric) for metric in ("mAP", "val_loss")] == [2, 3]


def test_each_profile_has_its_own_best(client: emad.Client, run: Any, name: str, tmp_path: Path) -> None:
    with client.trainer(name, filled(0), profiles=PROFILES) as trainer:
        for step, scores in enumerate([(0.6, 0.95), (0.94, 0.9), *[(0.5, 0.5)] * 8], 1):
            trainer.push(step, filled(step), wait=True)
            for profile, accuracy in zip(PROFILES, scores):
                with client.view(name, profile) as view:
                    view.score(accuracy=accuracy)
    for profile, step in ((None, 1), ("raw", 1), ("ema", 2)):
        assert value(client, name, profile, best="accuracy") == step
        done = run("export", name, *[profile] * bool(profile), "--best", "accuracy", "-o", tmp_path / f"{profile}")
        assert done.returncode == 0 and load_file(tmp_path / f"{profile}")["w"][0] == step


def test_a_better_abandoned_version_is_named_and_can_be_read(
    daemon: DaemonProcess, client: emad.Client, run: Any, name: str, caplog: pytest.LogCaptureFixture
) -> None:
    train(client, name, [{"loss": 5}])
    with client.trainer(name, filled(0), profiles=PROFILES) as trainer:
        trainer.push(2, filled(2), wait=True)
        with client.view(name) as view:
            view.score(loss=1)
    client.rollback(name, 1)
    (abandoned,) = (row["id"] for row in client.history(name)["archived"])
    with caplog.at_level(logging.WARNING, "emad"):
        assert value(client, name, best="loss") == 1
    assert abandoned in caplog.text and abandoned in run("scores", name).stderr
    assert value(client, name, best="loss", run=abandoned) == 2
    caplog.clear()
    with caplog.at_level(logging.WARNING, "emad"), emad.Client(f"dir://{daemon.directory}/state") as stored:
        assert value(stored, name, best="loss") == 1
    assert abandoned in caplog.text and abandoned in run("scores", name, "--from", daemon.directory / "state").stderr


def test_a_run_that_is_called_like_a_version_is_refused_only_if_that_exists(own_daemon: DaemonProcess) -> None:
    with emad.Client(own_daemon.url) as client:
        train(client, "vit@2", [{"loss": 1}], 100)
        train(client, "vit", [{"loss": loss} for loss in (3, 1, 2)])
        with pytest.raises(emad.NameError):
            train(client, "vit@1", [{"loss": 1}])
    for _ in ("memory", "disk"):
        with emad.Client(own_daemon.url) as client:
            found = value(client, "vit", best="loss"), value(client, "vit", step=2), value(client, "vit@2")
        assert found == (2, 2, 101)
        own_daemon.stop()
        own_daemon.start()
    with emad.Client(own_daemon.url) as client:
        client.remove("vit@2")
        assert value(client, "vit", best="loss") == 2


def test_the_longest_name_has_best_versions_also_when_it_is_archived(own_daemon: DaemonProcess) -> None:
    name = "n" * 200
    with emad.Client(own_daemon.url) as client:
        for offset in (0, 100):
            train(client, name, [{"loss": loss} for loss in (3, 1, 2)], offset, resume="anew")
        with pytest.raises(emad.NameError):
            train(client, f"{name}@7", [{}])
    own_daemon.stop()
    own_daemon.start()
    with emad.Client(own_daemon.url) as client:
        archived = client.history(name)["archived"][0]["id"]
        assert (value(client, name, best="loss"), value(client, name, best="loss", run=archived)) == (102, 2)


def test_512_scores_with_long_names_survive_a_kill(own_daemon: DaemonProcess, run: Any) -> None:
    names = ["metrics/mAP50-95(B)", "metrics/mAP50(B)", "metrics/precision(B)", "metrics/recall(B)"]
    names += [f"val/{part}_loss" for part in ("box", "cls", "dfl", "seg")]
    with emad.Client(own_daemon.url) as client:
        train(client, "net", [dict.fromkeys(names, 1 / 3 + 1e-9 / step) for step in range(1, 65)])
    own_daemon.kill()
    own_daemon.start()
    rows = map(json.loads, run("scores", "net", "--json", url=own_daemon.url).stdout.splitlines())
    assert sum(len(row["scores"]) for row in rows) == 512


READER = """
import sys, emad
for profile in ("ema", "raw"):
    try:
        with emad.Client().view(sys.argv[1], profile, timeout=float(sys.argv[2])) as view:
            print(view.step, float(view["w"][0]))
    except emad.TimeoutError:
        print("waits")
"""


def test_a_reader_gets_no_abandoned_values_in_a_resume(client: emad.Client, run_python: Any, name: str) -> None:
    train(client, name, [{}] * 20)
    options: dict[str, Any] = {"profiles": PROFILES, "rewind": "restore", "start_step": 10}
    with client.trainer(name, filled(0), **options) as trainer:
        trainer.seed("ema", filled(10), updates=10, step=10)
        assert run_python(READER, name, "1").stdout.splitlines()[1] == "waits"
        trainer.seed("raw", filled(10), updates=10, step=10)
        assert run_python(READER, name, "200").stdout.splitlines() == ["10 10.0"] * 2


@pytest.mark.parametrize("is_read", [True, False])
@pytest.mark.parametrize(("launches", "best"), [("aba", 8), ("baa", 16)])
def test_a_host_that_has_missed_a_launch_serves_no_abandoned_step(
    tmp_path: Path, launches: str, best: int, is_read: bool
) -> None:
    """Host b trains from step 12. If that was before all of a's launches, it is another job's.

    A job reads the EMA for its checkpoints. A seed that no host has served comes from a launch elsewhere.
    """
    plans = {"a": [(0, 18, {8: 5, 16: 1}), (24, 32, {32: 7})], "b": [(12, 26, {20: 6})]}
    for host in launches:
        first, last, losses = plans[host].pop(0)
        daemon = DaemonProcess(tmp_path)
        (tmp_path / "hosts" / host).mkdir(parents=True, exist_ok=True)
        daemon.start(tmp_path / "hosts" / host)
        options: dict[str, Any] = {"profiles": {"ema": PROFILES["ema"]}, "start_step": first, "rewind": "restore"}
        with emad.Client(daemon.url) as client, client.trainer("net", filled(first), **options) as trainer:
            trainer.seed("ema", filled(first), updates=first, step=first)
            for step in range(first + 1, last + 1):
                trainer.push(step, filled(step), wait=True)
                if step in losses:
                    client.view("net").score(loss=losses[step])
                if is_read and step in (12, 24):
                    client.view("net").close()
        assert daemon.stop() == 0
    with emad.Client(f"dir://{tmp_path}/hosts") as client:
        if is_read:
            assert value(client, "net", best="loss") == best
        else:
            with pytest.raises(emad.NoVersionError, match=f"'net@{best}', which the job may have abandoned"):
                value(client, "net", best="loss")
