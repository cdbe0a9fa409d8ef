"""A job that loads an old checkpoint, and does not train, leaves the run as it was."""

import copy
import gc
import itertools
import signal
import subprocess

import emad.torch
import pytest
import torch
from batch_node import BatchNode, line_of, slurm
from conftest import WAIT_SECONDS, wait_gone
from ema_classes import KINDS, Training, plain
from warm_python import warm_python

PROFILES = {"slow": "power:std=0.1,snapshot=2"}


def finished(kind, client, name):
    """Returns the states of the steps 3, 6 and 9. One score is best at the first, and one at the last."""
    training, states = Training(kind, name=name, client=client, profiles=PROFILES), []
    with training.ema:
        for epoch in range(3):
            states.append(training.train(3).saved())
            training.ema.score(accuracy=epoch, loss=epoch)
            client.checkpoint(name)
    return states


def specifications(client, name):
    return [row["specification"] for row in client.show(name)["profiles"]]


def stored(client, name, is_loaded=False):
    """is_loaded: a job holds a loaded state, so evaluators wait for its training."""
    if is_loaded:
        assert not client.show(name)["closed"]
    else:
        gc.collect()
        assert len(list(client.watch(name, until_end=True, timeout=WAIT_SECONDS))) == 1
    history, versions = client.history(name), specifications(client, name)
    for best in (None, "accuracy", "loss"):
        with client.view(name, best=best) as view:
            versions.append((view.step, plain(dict(view.state_dict()))))
    return (
        versions,
        history["run"]["id"],
        history["archived"],
        sorted(row["step"] for row in history["snapshots"]),
        client.scores(name),
    )


@pytest.mark.parametrize(
    "kind", [pytest.param(kind, marks=[pytest.mark.long] * (kind != "ModelEMA")) for kind in KINDS]
)
@pytest.mark.parametrize("way", ["one EMA", "an EMA for each", "collected", "never"])
def test_the_run_is_the_finished_one_again(client, name, kind, way):
    states, training = finished(kind, client, name), None
    before = stored(client, name)
    for index in (1, 0, 2, 0):
        if training is None or way == "an EMA for each":
            training = Training(
                kind, 1, name=name, client=client, profiles=PROFILES, resume="never" if way == "never" else None
            )
        training.ema.load_state_dict(copy.deepcopy(states[index]))
        training.shown()
    assert stored(client, name, is_loaded=True) == before
    if way == "collected":
        del training
    else:
        training.ema.close()
    assert stored(client, name) == before


SERVED = [{}, {"schedule": "constant:decay=0.5"}, {"profiles": {"slow": "constant:decay=0.5"}}]
STORED_OTHERWISE = [
    {"profiles": {**PROFILES, "fast": "constant:decay=0.5"}},
    {"profiles": {"fast": "constant:decay=0.5"}},
    {"precision": "f64"},
    {"schedule": "constant:decay=0.5;copy=*.bias"},
]


@pytest.mark.parametrize(
    ("index", "options"), [*itertools.product((0, 2), SERVED), *itertools.product((0, 1), STORED_OTHERWISE)]
)
@pytest.mark.parametrize("has_header", [True, False])
@pytest.mark.filterwarnings("ignore:.*lacks the profiles")
@pytest.mark.long
@pytest.mark.quick("True-0-options2", "True-1-options10", "False-2-options5", "False-0-options7", "False-1-options12")
def test_a_script_with_other_profiles_changes_them_only_when_it_trains(client, name, index, has_header, options):
    def loaded(name):
        model = torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.BatchNorm1d(3))
        model.load_state_dict({key: 2 * value for key, value in state["ema"].items()})
        ema = emad.torch.ModelEMA(model, name=name, client=client, **options)
        ema.load_state_dict(state if has_header else {"ema": dict(state["ema"]), "updates": state["updates"]})
        return model, ema

    state, trained = finished("ModelEMA", client, name)[index], []
    before = stored(client, name)
    with loaded(name)[1] as ema:
        torch.testing.assert_close(
            ema.state_dict()["ema"], state["ema"], rtol=0, atol=0, check_dtype="precision" not in options
        )
    assert stored(client, name) == before
    for model, ema in map(loaded, (name, f"{name}/new")):
        with ema:
            ema.update(model)
            trained.append((plain(dict(ema.state_dict()["ema"])), specifications(client, ema.name)))
    assert trained[0] == trained[1]


KILLED = f"""
import sys, torch, emad.torch
model = torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.BatchNorm1d(3))
ema = emad.torch.ModelEMA(model, 0.9, tau=2, profiles={PROFILES}, name="net", timeout={WAIT_SECONDS})
states = []
for step in range(9):
    ema.update(model)
    ema.score(accuracy=step)
    states.append(ema.state_dict())
ema.close()
ema = emad.torch.ModelEMA(model, 0.9, tau=2, profiles={PROFILES}, name="net", timeout={WAIT_SECONDS})
for index in (5, 7, 2):
    ema.load_state_dict(states[index])
exec(sys.argv[1])
ema.state_dict()
print(emad.Client().ping().pid, flush=True)
input()
"""


@pytest.mark.long
@pytest.mark.parametrize("death", ["preempted", "killed", "killed with its daemon"])
@pytest.mark.parametrize(
    ("use", "steps"),
    [("", [9, 9]), ("ema.update(model)", [4]), ("ema.score(loss=1)", [3]), ("ema.ema[0].bias.zero_()", [3])],
)
def test_the_run_comes_back_if_a_job_dies_that_has_changed_nothing(tmp_path, death, use, steps):
    with BatchNode(tmp_path) as node:
        job = node.python(slurm(1), KILLED, use)
        daemon = int(line_of(job))
        if death == "killed with its daemon":
            node.emactl(slurm(1), "checkpoint", "net")
            node.kill(slurm(1))
        elif death == "preempted":
            node.signal(slurm(1), signal.SIGTERM)
        else:
            job.kill()
        wait_gone(daemon)
        exports = ([], ["--best", "accuracy"]) if not use else ([],)
        assert [
            node.emactl({}, "export", "net", "-o", "net.safetensors", *more)[0]["step"] for more in exports
        ] == steps


@pytest.mark.long
def test_the_script_need_not_close_its_ema(client, daemon, name, tmp_path):
    torch.save(finished("ModelEMA", client, name)[0], tmp_path / "early.pt")
    before = stored(client, name)
    program = (
        "import sys, torch, emad.torch\n"
        "model = torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.BatchNorm1d(3))\n"
        f"ema = emad.torch.ModelEMA(model, 0.9, tau=2, profiles={PROFILES}, name=sys.argv[1], url=sys.argv[2], timeout={WAIT_SECONDS})\n"
        "ema.load_state_dict(torch.load(sys.argv[3]))\n"
    )
    subprocess.run([warm_python(), "-c", program, name, daemon.url, tmp_path / "early.pt"], check=True)
    assert stored(client, name) == before


@pytest.mark.parametrize(
    "use", [Training.update, lambda training: training.ema.score(accuracy=0), lambda training: training.ema.ema[0].bias.zero_()],
    ids=["update", "score", "edit"],
)  # fmt: skip
def test_a_job_that_changes_the_loaded_ema_keeps_it(client, name, use):
    early = finished("ModelEMA", client, name)[0]
    training = Training("ModelEMA", name=name, client=client, profiles=PROFILES)
    with training.ema:
        training.ema.load_state_dict(early)
        use(training)
    with client.view(name) as view:
        assert view.step <= 4
