"""A command that a message prints restores what the message names, also after further runs were archived."""

import copy
import re
import shlex

import emad.torch
import numpy as np
import pytest
import torch

pytestmark = pytest.mark.long


def job(client, seed, step_count, checkpoint=None):
    """Returns a checkpoint of step 2."""
    torch.manual_seed(seed)
    model = torch.nn.Linear(4, 1)
    optimizer = torch.optim.Adam(model.parameters())
    with emad.torch.ModelEMA(model, decay=0.9, tau=2, optimizer=optimizer, name="net", client=client) as ema:
        if checkpoint is not None:
            model.load_state_dict(checkpoint[0])
            ema.load_state_dict(checkpoint[1])
            ema.score(loss=1)  # only a change by other means than an update prints a command
        while ema.updates < step_count:
            model(torch.ones(4)).sum().backward()
            optimizer.step()
            ema.update(model)
            if ema.updates == 2:
                checkpoint = copy.deepcopy((model.state_dict(), ema.state_dict()))
    return checkpoint


def restored_by(text, run, client, url):
    address, command = re.search(r"`EMAD_SOCKET=(\S+) emactl (rollback .*?)` restores", text).groups()
    assert address == url
    done = run(*shlex.split(command), url=address)
    assert done.returncode == 0, done.stderr
    with client.view("net") as view:
        return view.step


def test_the_run_that_a_new_experiment_has_replaced(own_daemon, run, caplog):
    with emad.Client(own_daemon.url) as client:
        job(client, 1, 5)
        job(client, 2, 9)
        caplog.clear()
        job(client, 3, 4)
        text = caplog.text
        job(client, 4, 3)
        assert restored_by(text, run, client, own_daemon.url) == 9


def test_the_steps_that_a_resume_has_abandoned(own_daemon, run):
    with emad.Client(own_daemon.url) as client:
        checkpoint = job(client, 1, 9)
        with pytest.warns(emad.ResumeWarning, match="rollback") as warned:
            job(client, 1, 4, checkpoint)
        job(client, 2, 3)
        assert restored_by(str(warned[0].message), run, client, own_daemon.url) == 9


def test_the_report_of_a_trainer(own_daemon, run):
    weights, reports = {"w": np.ones(2, np.float32)}, []
    with emad.Client(own_daemon.url) as client:
        for step in (9, 4, 3):
            with client.trainer("net", weights, resume="never") as trainer:
                trainer.push(step, weights, wait=True)
                reports.append(trainer.report)
        # The daemon cannot know how the reader reaches it, so it names only the run.
        archived = re.search(r"archived as run (\w+)", reports[1])[1]
        assert run("rollback", "net", "--run", archived, url=own_daemon.url).returncode == 0
        assert client.show("net")["step"] == 9
