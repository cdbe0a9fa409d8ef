"""An average that has given way to another one stays on disk, and comes back by a command or with its training."""

import copy
import json
import os
import subprocess

import emad
import pytest
import torch
from conftest import BUILD
from emad._ema import first_step
from users_script import HALF, Script, bring_back, reasons, same, whole

# It has no state, so only its load_state_dict() shows that a job resumes.
PLAIN_SGD = {"optimizer": torch.optim.SGD, "loads_late": True}


def test_a_training_that_ends_before_its_first_update_leaves_the_run_as_it_is(client, name):
    script = Script(client, name)
    script.train(1, 5)
    average = script.end()
    for seed in (1, 2, 3):
        Script(client, name, seed=seed).end()
    with client.view(name) as view:
        assert same(average, view.state_dict())


@pytest.mark.parametrize("options", [{}, {"loads_late": True}, {"gives": False, "loads_late": True}, PLAIN_SGD])
@pytest.mark.parametrize("is_written", [False, True])
def test_an_average_comes_back_to_a_training_that_was_once_started_without_its_checkpoint(
    client, name, caplog, options, is_written
):
    """is_written: the average of the mistaken start has a checkpoint, and has taken the place of the right one on disk."""
    kind = {"optimizer": options.get("optimizer", torch.optim.Adam)}
    script = Script(client, name, **kind)
    checkpoint = script.train(1, 8)
    script.end()
    script = Script(client, name, **kind)
    script.train(1, 2)
    script.end()
    if is_written:
        client.checkpoint(name)
    script = Script(client, name, seed=1, checkpoint=checkpoint, **options)
    script.train(9, 12)
    assert script.ema.updates == 12
    assert same(script.end(), whole(client, name, **kind))
    assert reasons(caplog)[-2:] == ["archived_run", "newest_weights"]


@pytest.mark.parametrize("schedules", [(HALF, HALF), (HALF, "constant:decay=0.75")])
def test_two_trainings_that_take_turns_under_one_name_keep_their_averages(client, name, schedules):
    checkpoints, averages = {}, {}
    for first in (1, 5, 9):
        for seed in (0, 1):
            script = Script(client, name, seed=seed, checkpoint=checkpoints.get(seed), schedule=schedules[seed])
            checkpoints[seed] = script.train(first, first + 3)
            averages[seed] = script.end()
    assert all(
        same(averages[seed], whole(client, f"{name}/{seed}", seed=seed, schedule=schedules[seed])) for seed in (0, 1)
    )


def test_an_average_that_comes_back_goes_back_with_its_training(client, name):
    script = Script(client, name)
    checkpoint = script.train(1, 5)
    script.ema.flush()
    # Of the checkpoints of an archived run, only the newest and the marked ones stay.
    subprocess.run([BUILD / "emactl", "checkpoint", name, "--keep", "--socket", client.url], check=True)
    script.train(6, 8)
    script.end()
    script = Script(client, name, seed=1)
    script.train(1, 2)
    script.end()
    script = Script(client, name, checkpoint=checkpoint)
    script.train(6, 12)
    assert same(script.end(), whole(client, name))


def test_a_loaded_state_finds_its_scores_in_the_average_that_was_set_aside(client, name):
    script = Script(client, name)
    script.train(1, 3)
    best = script.average()
    script.ema.score(accuracy=0.9)
    checkpoint, state = script.train(4, 5), copy.deepcopy(script.ema.state_dict())
    script.end()
    script = Script(client, name, seed=1)
    script.train(1, 2)
    script.end()
    script = Script(client, name, checkpoint=checkpoint)
    script.ema.load_state_dict(state)
    script.train(6, 12)
    assert same(script.end(), whole(client, name))
    with client.view(name, best="accuracy") as view:
        assert view.step == 3 and same(best, view.state_dict())


@pytest.mark.parametrize(
    "options", [{"schedule": "constant:decay=0.75"}, {"schedule": "constant:decay=0.75", "profiles": {"slow": "swa"}}]
)
@pytest.mark.parametrize("last", [5, 8])
def test_a_loaded_state_keeps_its_scores_under_other_schedules(client, name, options, last):
    script = Script(client, name)
    checkpoint, state = script.train(1, 5), copy.deepcopy(script.ema.state_dict())
    script.ema.score(accuracy=0.9)
    script.train(6, last)
    script.end()
    script = Script(client, name, checkpoint=checkpoint, **options)
    script.ema.load_state_dict(state)
    weights = script.train(6, 6)["model"]
    torch.testing.assert_close(script.end(), {key: 0.75 * state["ema"][key] + 0.25 * weights[key] for key in weights})
    with client.view(name, best="accuracy") as view:
        assert view.step == 5 and same(state["ema"], view.state_dict())
    if last > 5:
        assert bring_back(client, name) == last


def test_a_loaded_state_of_another_training_sets_the_average_aside_and_says_so(client, name, caplog):
    other = Script(client, f"{name}/other", seed=1)
    checkpoint, state = other.train(1, 3), copy.deepcopy(other.ema.state_dict())
    other.end()
    script = Script(client, name)
    script.train(1, 5)
    script.end()
    script = Script(client, name, checkpoint=checkpoint)
    script.ema.load_state_dict(state)
    assert same(script.end(), state["ema"])
    assert reasons(caplog) == ["other_state"]
    assert bring_back(client, name) == 5


@pytest.mark.parametrize("optimizer", [torch.optim.Adam, torch.optim.SGD])
def test_an_archived_run_comes_back_while_an_evaluator_reads(client, name, optimizer):
    script = Script(client, name, optimizer=optimizer)
    checkpoint = script.train(1, 8)
    script.end()
    script = Script(client, name, seed=1, optimizer=optimizer)
    script.train(1, 2)
    script.end()
    script = Script(client, name, checkpoint=checkpoint, optimizer=optimizer, loads_late=True)
    with client.view(name) as view:
        script.train(9, 12)
        assert view.step == 2
    assert same(script.end(), whole(client, name, optimizer=optimizer))


def test_training_goes_on_while_there_is_no_room_for_the_average_that_has_come_back(client, name, monkeypatch):
    script = Script(client, name)
    checkpoint = script.train(1, 8)
    script.end()
    script = Script(client, name, seed=1)
    script.train(1, 2)
    script.end()
    script = Script(client, name, checkpoint=checkpoint)

    def refuse(*_arguments, **_options):
        raise emad.OutOfMemoryError("9 bytes are needed and 3 are available")

    monkeypatch.setattr(first_step, "EngineTrainer", refuse)
    with pytest.warns(RuntimeWarning, match="9 bytes are needed.*averaging resumes once the problem is gone"):
        script.train(9, 10)
    monkeypatch.undo()
    script.train(11, 12)
    assert script.ema.updates == 12
    script.end()


def test_rollback_aside_exchanges_the_average_and_the_one_set_aside(client, name):
    script = Script(client, name)
    script.train(1, 5)
    first = script.end()
    script = Script(client, name, seed=1)
    script.train(1, 3)
    second = script.end()
    for average in (first, second):
        done = subprocess.run(
            [BUILD / "emactl", "rollback", name, "--aside", "--json"],
            env={**os.environ, "EMAD_SOCKET": client.url}, capture_output=True, text=True, check=False,
        )  # fmt: skip
        assert done.returncode == 0, done.stderr
        assert json.loads(done.stdout)["step"] == (5 if average is first else 3)
        with client.view(name) as view:
            assert same(average, {key: value.clone() for key, value in view.state_dict().items()})
    assert bring_back(client, name) == 5
    with pytest.raises(TypeError, match="exactly one of step="):
        client.rollback(name)
    with pytest.raises(emad.ArgumentError, match="dry_run"):
        client.rollback(name, aside=True, dry_run=True)
    with pytest.raises(emad.NoVersionError):
        client.rollback(f"{name}/none", aside=True)
