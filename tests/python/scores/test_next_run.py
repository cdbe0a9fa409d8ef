"""An evaluator that starts before the second experiment under a name."""

import types

import emad
import pytest
import torch
from pages import examples


def experiment(client, value):
    weights = {"w": torch.full((4,), value)}
    with client.trainer("run42/net", weights, resume="never") as trainer:
        trainer.push(10, weights, wait=True)


@pytest.mark.long
def test_a_watch_tells_of_a_finished_run_and_the_guide_s_loop_waits_for_the_next(own_daemon, caplog, monkeypatch):
    monkeypatch.setenv("EMAD_SOCKET", own_daemon.url)
    with emad.Client(own_daemon.url) as client:
        experiment(client, 1.0)
        assert [float(view["w"][0]) for view in client.watch("run42/net", until_step=10)] == [1]
        assert [record.funcName for record in caplog.records] == ["_tell_past"]

        ((_, text),) = examples("client/docs/evaluation.md", "## Wait for the next run")
        waits = []
        clock = types.SimpleNamespace(sleep=lambda _: waits.append(len(waits) == 2 and experiment(client, 2.0)))
        exec(text.replace("import time\n", ""), {"time": clock})  # noqa: S102
        assert len(waits) == 3
