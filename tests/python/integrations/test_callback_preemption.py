"""All processes of a job get SIGTERM. Each framework then validates and saves with its callback, and the EMA is of all steps."""

import signal
import sys

import pytest
import torch
from batch_node import BatchNode, end_of, line_of, slurm
from peers import library
from test_callback_interrupts import with_lightning, with_trainer
from test_callbacks_zoo import Net
from test_shared_state import until


def train(framework):
    """Runs in the job. It waits for the signal in the second step, after which both frameworks validate and save."""

    def before_step(*_):
        if net.training:
            weights.append(parameter.detach().clone())
        if net.training and len(weights) == 2:
            print("waiting", flush=True)
            input()

    signal.signal(signal.SIGTERM, lambda *_: None)
    net, weights = Net("batch-norm"), []
    key, parameter = next(net.named_parameters())
    net.register_forward_pre_hook(before_step)
    fit, _ = {"lightning": with_lightning, "transformers": with_trainer}[framework](
        net, "out", name="net", profiles={"raw": "raw"}
    )
    try:
        fit()
    except SystemExit as error:  # Lightning ends the training in this way.
        assert not error.code
    with library("emad").Client() as client, client.view("net") as view, client.view("net", "raw") as raw:
        (name,) = (name for name in view.state_dict() if name in (key, f"net.{key}"))
        expected = weights[0]
        for weight in (*weights[1:], raw.state_dict()[name]):
            expected = expected.lerp(weight, 0.5)
        assert view.step == len(weights)
        torch.testing.assert_close(view.state_dict()[name], expected)


@pytest.mark.long
@pytest.mark.parametrize(
    ("framework", "saved"), [("lightning", "*step=2.ckpt"), ("transformers", "checkpoint-2/*ema*")]
)
def test_a_preempted_job_validates_and_saves(tmp_path, framework, saved):
    with BatchNode(tmp_path) as node:
        job = node.python(
            slurm(1), f"import sys; sys.path = {sys.path}; import {__name__} as job; job.train({framework!r})"
        )
        until(lambda: line_of(job) == "waiting\n")
        node.signal(slurm(1), signal.SIGTERM)
        until(lambda: "SIGTERM" in (node.directory / "job-1/emad.log").read_text())
        print(file=job.stdin, flush=True)
        end_of(job)
    assert list((tmp_path / "out").glob(saved))
