"""What a state_dict() holds, who can load it, and when it may be taken."""

import copy
import inspect
import signal
import sys

import emad
import emad.torch
import pytest
import torch
from ema_classes import Training
from emad._ema import state as states
from emad._ema.record import Phase
from ranks import need_gloo, run_ranks
from resume_cases import through_file
from users_script import Script, reasons, same

pytestmark = pytest.mark.filterwarnings("error::emad.EmadWarning")


def profiles_of(client, name):
    found = {}
    for row in client.show(name)["profiles"]:
        with client.view(name, row["name"]) as view:
            found[row["name"]] = {key: value.tolist() for key, value in view.state_dict().items()}
    return found


SCHEDULES = [
    "swa",
    "yolo:decay=0.9,tau=3,cadence=2",
    "constant:decay=0.9,begin=7",
    "edm",
    "bema:update_freq=2",
    "ema-pytorch:update_every=2,update_after_step=2",
]


@pytest.mark.parametrize("schedule", SCHEDULES)
@pytest.mark.parametrize("options", [{}, {"precision": "f64"}])
def test_any_schedule_resumes_exactly_on_another_daemon(client, name, schedule, options):
    whole = Script(client, f"{name}/whole", schedule=schedule, **options)
    checkpoint, state = whole.train(1, 5), through_file(whole.ema.state_dict())
    whole.train(6, 12)
    whole.end()
    script = Script(client, name, checkpoint=checkpoint, schedule=schedule, **options)
    script.ema.load_state_dict(state)
    script.train(6, 12)
    script.end()
    assert profiles_of(client, name) == profiles_of(client, f"{name}/whole")


@pytest.mark.parametrize("weight", [3, 0.75])
def test_weighted_updates_resume_exactly_between_two_copies(client, name, weight):
    model = torch.nn.Linear(2, 2)

    def train(ema, steps):
        for step in steps:
            torch.nn.init.constant_(model.weight, step)
            ema.update(model, weight=weight)
        return copy.deepcopy(ema.state_dict())

    with emad.torch.ModelEMA(model, schedule="swa", every=4, client=client) as ema:
        state, expected = train(ema, range(6)), train(ema, range(6, 12))
    with emad.torch.ModelEMA(model, schedule="swa", every=4, client=client) as ema:
        ema.load_state_dict(state)
        found = train(ema, range(6, 12))
    assert found["updates"] == expected["updates"] and same(found["ema"], expected["ema"])


def test_a_state_of_an_earlier_release_leaves_other_profiles_alone_and_says_so(client, name):
    options = {"profiles": {"slow": "constant:decay=0.99"}}
    script = Script(client, name, **options)
    checkpoint, state = script.train(1, 5), {"ema": script.average(), "updates": 5}
    script.train(6, 9)
    script.end()
    slow = profiles_of(client, name)["slow"]
    script = Script(client, name, checkpoint=checkpoint, **options)
    with pytest.warns(emad.ResumeWarning, match="slow"):
        script.ema.load_state_dict(state)
    assert same(script.end(), state["ema"]) and profiles_of(client, name)["slow"] == slow


def test_a_state_without_further_profiles_has_the_keys_of_earlier_releases(client, name):
    """torch.distributed.checkpoint refuses a checkpoint that lacks a key of the template."""
    script = Script(client, name, every=4)
    script.train(1, 5)
    assert list(script.ema.state_dict()) == ["ema", "updates"]
    script.end()


@pytest.mark.parametrize("header", [None, states.Header(states.Count(3), 3, 1, "ema", {})])
def test_the_placement_of_a_megatron_model_adds_no_key_beside_further_profiles(header):
    extras = states.extras_of(states.State({}, 3, None, header, {"slow": {}}, placement="stage 1"))
    assert extras.keys() == {"updates", "header", "profiles"}
    assert states.with_extras({}, 3, None, extras).placement == ("" if header is None else "stage 1")
    assert states.with_extras({}, 3, None, {**extras, "placement": "stage 2"}).placement == "stage 2"


def test_torch_s_class_loads_a_state_with_further_profiles(client):
    model = torch.nn.Linear(2, 2).bfloat16()
    with emad.torch.AveragedModel(model, client=client, profiles={"fast": "constant:decay=0.5"}) as averaged:
        averaged.update_parameters(model)
        state = through_file(averaged.state_dict())
    original = torch.optim.swa_utils.AveragedModel(model)
    original.load_state_dict(state)
    assert state["module.weight"].dtype is torch.float32 and int(original.n_averaged) == 1


@pytest.mark.parametrize("mistake", ["from scratch", "an older checkpoint"])
def test_a_checkpoint_finds_its_scores_after_false_starts_while_an_evaluator_reads(client, name, caplog, mistake):
    script = Script(client, name)
    older = script.train(1, 2), copy.deepcopy(script.ema.state_dict())
    script.train(3, 4)
    script.ema.score(accuracy=0.9)
    newer = script.train(5, 6), copy.deepcopy(script.ema.state_dict())
    script.end()
    for seed in (1, 2):
        script = Script(client, name, seed=seed, checkpoint=older[0] if mistake == "an older checkpoint" else None)
        if mistake == "an older checkpoint":
            script.ema.load_state_dict(older[1])
        script.train(30, 31)
        script.end()
    with client.view(name):
        script = Script(client, name, seed=3)
        script.ema.load_state_dict(newer[1])  # before the model's weights, which a state with ids does not need
    script.train(7, 7)
    script.end()
    assert reasons(caplog)[-2:] == ["archived_run", "own_state"]
    with client.view(name, best="accuracy") as view:
        assert view.step == 4


def test_a_job_that_has_rolled_itself_back_resumes_the_steps_that_it_kept(client, name):
    script = Script(client, name)
    checkpoint, state = script.train(1, 2), copy.deepcopy(script.ema.state_dict())
    script.train(3, 8)
    script.ema.score(accuracy=0.1)
    script.load(checkpoint)
    script.ema.load_state_dict(state)
    script.train(13, 14)
    script.ema.score(accuracy=0.9)
    state = copy.deepcopy(script.ema.state_dict())
    script.end()
    script = Script(client, name, seed=1)
    script.ema.load_state_dict(state)
    script.end()
    assert [(row["step"], row["value"]) for row in client.scores(name)["accuracy"]["scores"]] == [(4, 0.9)]


@pytest.mark.parametrize("options", [{}, {"resume": "never"}, {"schedule": "swa"}])
def test_nothing_is_replaced_before_the_first_update(client, name, options):
    script = Script(client, name)
    script.train(1, 5)
    script.end()
    script = Script(client, name, seed=1, **options)
    assert same(script.average(), script.model.state_dict())
    script.model(torch.ones(4)).sum().backward()
    script.optimizer.step()
    script.ema.close()
    assert client.show(name)["step"] == 5 and client.history(name)["archived"] == []


def test_steps_without_an_ema_are_one_warning(client, name):
    script = Script(client, f"{name}/lost")
    checkpoint = script.train(1, 5)
    script.end()
    script = Script(client, name, checkpoint=checkpoint)
    with pytest.warns(emad.ResumeWarning, match="5 steps") as told:
        script.train(6, 8)
    assert len(told) == 1
    script.end()


@pytest.mark.parametrize("gives", [True, False])
@pytest.mark.long
@pytest.mark.quick("False")
def test_a_state_can_be_taken_in_a_signal_handler_at_any_line(client, name, gives):
    """The handler runs at the n-th line of the package that a step executes, for growing n, also inside the library's callbacks."""
    script, saved = Script(client, name, gives=gives), []
    expected = [copy.deepcopy(script.model.state_dict())]

    def step():
        weights = script.train(len(expected), len(expected))["model"]
        expected.append({key: expected[-1][key] + 0.5 * (weights[key] - expected[-1][key]) for key in weights})

    def trace(frame, event, _argument):
        nonlocal lines
        if not frame.f_globals.get("__name__", "").startswith("emad."):
            return None
        lines -= event == "line"
        if lines == 0 and event == "line":
            signal.raise_signal(signal.SIGUSR1)
        return trace

    step()
    before = signal.signal(signal.SIGUSR1, lambda *_: saved.append(script.ema.state_dict()))
    try:
        for first in range(1, 2000, 3):
            lines = first
            sys.settrace(trace)
            step()
            sys.settrace(None)
            if lines > 0:
                break
    finally:
        sys.settrace(None)
        signal.signal(signal.SIGUSR1, before)
    assert len(saved) > 20
    for state in saved:
        torch.testing.assert_close(dict(state["ema"]), dict(expected[state["updates"]]), rtol=0, atol=1e-6)
    torch.testing.assert_close(script.end(), expected[-1], rtol=0, atol=1e-6)


PREEMPTED = """
import signal, sys, warnings
import torch, torch.distributed as dist, torch.distributed.fsdp
import emad.torch

warnings.simplefilter("error", emad.EmadWarning)
dist.init_process_group("gloo")
name, layout, ahead = sys.argv[1], sys.argv[2], int(sys.argv[3])
model = torch.nn.Linear(4, 4)
model = torch.distributed.fsdp.fully_shard(model) if layout == "fsdp2" else torch.nn.parallel.DistributedDataParallel(model)
ema = emad.torch.ModelEMA(model, name=name, schedule="constant:decay=0.5", profiles={"slow": "constant:decay=0.9"}, timeout=240)


def update():
    with torch.no_grad():
        for parameter in model.parameters():
            parameter.add_(1)
    ema.update(model)


def local(state):
    return state["updates"], [getattr(value, "to_local", value.detach)().tolist() for value in state["ema"].values()]


update()
expected, saved = local(ema.state_dict()), []
dist.barrier()
if dist.get_rank() == ahead:
    update()
signal.signal(signal.SIGTERM, lambda *_: saved.append(local(ema.state_dict())))
signal.raise_signal(signal.SIGTERM)
assert saved == [expected], (saved, expected)
dist.barrier()
"""


@need_gloo
@pytest.mark.parametrize(("layout", "ahead"), [("fsdp2", 0), ("ddp", 1)])
@pytest.mark.long
@pytest.mark.quick("ddp-1")
def test_a_signal_handler_does_not_wait_for_a_rank_that_the_signal_has_stopped(daemon, name, layout, ahead):
    run_ranks(daemon, ["-c", PREEMPTED, name, layout, str(ahead)])


@pytest.mark.parametrize(("dtype", "is_told"), [(torch.float32, False), (torch.bfloat16, True)])
def test_the_log_says_when_an_ema_resumes_from_16_bits(client, name, caplog, dtype, is_told):
    model = torch.nn.Linear(4, 4).to(dtype)
    with emad.torch.ModelEMA(model, name=name, client=client) as ema:
        ema.load_state_dict({"ema": model.state_dict(), "updates": 5})
    assert any("16 bits" in record.getMessage() for record in caplog.records) == is_told


@pytest.mark.parametrize("kind", ["AveragedModel", "ModelEmaV3", "ExponentialMovingAverage"])
def test_all_classes_take_the_same_options(kind):
    def names(kind):
        return set(inspect.signature(getattr(emad.torch, kind)).parameters)

    assert names("ModelEMA") - {"model", "decay", "tau"} <= names(kind)


def test_each_decision_is_logged_with_its_facts(client, name, caplog):
    training = Training("ModelEMA", client=client, name=name).train(3)
    training.ema.close()
    with caplog.at_level("DEBUG", "emad"):
        training.ema = training.make(resume="must")
        training.train(1)
    logged = [record.args for record in caplog.records if record.levelname == "DEBUG"]
    found = [(action, reason, updates, facts.occasion) for _, action, reason, updates, facts in logged]
    assert found == [("WAIT", "UNDECIDED", 3, "construction"), ("CONTINUE", "ASKED", 3, "use")]


def test_an_open_run_cannot_become_undecided_again(client, name):
    session = Training("ModelEMA", client=client, name=name).train(1).ema._engine.session
    with pytest.raises(AssertionError):
        session.commit(phase=Phase.PENDING)
    assert session.record.phase is Phase.OPEN
