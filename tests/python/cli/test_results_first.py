"""emactl shows people their results: in list on a terminal, in the plots of scores, and in the totals of diff."""

import json
import re

import emad
import numpy as np
import pytest
from conftest import on_terminal
from safetensors.numpy import save_file

WEIGHTS = {"w": np.ones(4, np.float32)}


def score(client, trainer, step, **scores):
    if step:
        trainer.push(step, WEIGHTS, wait=True)
    with client.view(trainer.model) as view:
        view.score(**scores)


def test_list_fits_a_terminal_and_has_the_best_score(own_daemon, emactl, run):
    ended = "a/" + "long-name-" * 12
    with emad.Client(own_daemon.url) as client, client.trainer(ended, WEIGHTS) as trainer:
        for step, accuracy in ((1, 0.875), (2, 0.75)):
            score(client, trainer, step, accuracy=accuracy)
    own_daemon.kill()
    own_daemon.start()
    with emad.Client(own_daemon.url) as client, client.trainer("b", WEIGHTS) as trainer:
        score(client, trainer, 7, loss=0.25)
        assert {row["model"]: row["best"] for row in client.list()["models"]} == {
            ended: {"name": "accuracy", "value": 0.875, "step": 1, "profile": "ema"},
            "b": {"name": "loss", "value": 0.25, "step": 7, "profile": "ema"},
        }
        for width in (60, 80, 200):
            script = f"stty cols {width}; {emactl} list --socket {own_daemon.url}"
            printed, status = on_terminal("sh", "-c", script, environment={"NO_COLOR": "1"})
            _, first, second, _total = lines = printed.splitlines()
            assert status == 0 and max(map(len, lines)) <= width
            assert re.match(r"b +loss 0.25 +7  training", first)
            assert re.search(r"  accuracy 0.875 +2  (finished|interrupted)", second)  # the kill may precede the close
        assert run("list", url=own_daemon.url).stdout.splitlines()[0].split()[-2:] == ["STATE", "BEST"]
        assert re.search(r"^models +2$", run("status", url=own_daemon.url).stdout, re.MULTILINE)


def test_the_untrained_step_0_does_not_flatten_a_plot(client, run, name):
    with client.trainer(name, WEIGHTS) as trainer:
        for step, loss in enumerate((99, 0.5, 0.25)):
            score(client, trainer, step, loss=loss)
    plot, table = run("scores", name).stdout.split("STEP")
    assert "99" not in plot.partition("\n")[2] and "0.5" in plot and "99" in table


@pytest.mark.parametrize(("factor", "relative", "cosine"), [(-1, 2, -1), (1, 0, 1)])
def test_diff_totals_only_floating_point_tensors(run, tmp_path, factor, relative, cosine):
    save_file({**WEIGHTS, "count": np.array([100_000])}, tmp_path / "a.safetensors")
    save_file({"w": factor * WEIGHTS["w"], "count": np.array([200_000])}, tmp_path / "b.safetensors")
    done = run("diff", tmp_path / "a.safetensors", tmp_path / "b.safetensors", "--json")
    total = json.loads(done.stdout)
    assert (done.returncode, total["relative"], total["cosine"]) == (1, relative, cosine)
