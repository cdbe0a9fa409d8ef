"""Changes of an EMA's settings take effect or are reported, and a call that raises changes nothing."""

import copy
import functools
import warnings

import emad
import emad.torch
import peers
import pytest
import torch
import zoo
from conftest import WAIT_SECONDS
from ema_classes import KINDS, Training, plain
from emad._adapters.for_callbacks import CallbackEMA
from emad._ema.schedules import decay_of
from models import assert_same

pytestmark = [
    pytest.mark.filterwarnings("error::emad.EmadWarning"),
]
EARLY = {"update_after_step": 1, "update_every": 2, "beta": 0.9}


def assert_unharmed(training, name, **options):
    with training.ema, (alone := Training(name, **options).train(training.steps)).ema:
        assert plain(training.saved()) == plain(alone.saved()) and training.shown() == alone.shown()
        assert plain(training.train(2).saved()) == plain(alone.train(2).saved())


@pytest.mark.parametrize("updates", [0, 3])
@pytest.mark.parametrize(
    "mistake",
    [{"profiles": {"slow": "constnt:decay=0.9"}}, {"profiles": {"slow": "swa"}, "resume": "must"}],
    ids=["before-registering", "after-registering"],
)
@pytest.mark.parametrize(
    "kind", [pytest.param(kind, marks=[] if kind == "AveragedModel" else [pytest.mark.long]) for kind in KINDS]
)
def test_a_constructor_that_raises_leaves_the_name(client, name, kind, mistake, updates):
    training = Training(kind, client=client, name=name).train(updates)
    with pytest.raises(emad.Error):
        training.make(**mistake)
    assert_unharmed(training, kind, client=client)
    assert training.ema.name == name and not client.history(name).get("archived")


def test_a_constructor_that_has_replaced_the_run_before_it_raises_gives_it_back(client, name):
    training = Training("EMA", client=client, name=name).train(3)
    training.ema.score(loss=1.0, lower=True)
    with pytest.raises(emad.ManifestError):
        training.make(resume="never", schedule="swa", ema_model=torch.nn.Linear(1, 1))
    assert_unharmed(training, "EMA", client=client)
    assert training.ema.name == name and [row["step"] for row in client.scores(name)["loss"]["scores"]] == [3]


def test_a_callback_keeps_its_ema_if_the_successor_for_a_changed_model_is_refused(client, name):
    model = torch.nn.Linear(1, 1, bias=False)
    torch.nn.init.zeros_(model.weight)
    with CallbackEMA(model, schedule="constant:decay=0.5", client=client, name=name) as ema:
        torch.nn.init.ones_(model.weight)
        ema.update(model)
        model.bias = torch.nn.Parameter(torch.zeros(1))
        with pytest.warns(emad.ModelWarning, match="removed or changed"), pytest.raises(TypeError):
            ema.following(model, "no optimizer")
        model.bias = None
        ema.following(model, None).update(model)
        assert (ema.name, ema.updates, ema.ema.weight.item()) == (name, 2, 0.75)


def first_weight(state):
    inner = state.get("ema", state.get("shadow_params", state))
    return (
        (inner, 0)
        if isinstance(inner, list)
        else (inner, next(key for key in inner if key.endswith("0.weight") and "online" not in key))
    )


@pytest.mark.parametrize("spoiled", [torch.full((3, 3), float("nan")), torch.ones(2, 3)], ids=["nan", "shape"])
@pytest.mark.parametrize("kind", KINDS)
def test_a_load_that_raises_changes_nothing(client, kind, spoiled):
    options = {"client": client, **({"include_online_model": False} if kind == "EMA" else {})}
    training = Training(kind, **options).train(2)
    state = training.saved()
    training.train(2).shown()
    where, key = first_weight(state)
    where[key] = spoiled
    if "decay" in state:
        state["decay"] = 0.2
    with pytest.raises((emad.Error, RuntimeError)):
        training.ema.load_state_dict(state)
    assert_unharmed(training, kind, **options)


def test_an_ema_model_keeps_its_run_when_its_schedule_changes(own_daemon):
    with emad.Client(own_daemon.url, WAIT_SECONDS) as client:
        training = Training("EMAModel", client=client).train(3)
        ema, kept = training.ema, training.ema.shadow_params
        expected, name = [tensor.clone() for tensor in kept], ema.name
        ema.score(loss=1.0, lower=True)
        ema.decay = 1.5
        with pytest.raises(emad.ScheduleError):
            training.update()
        for decay in (0.6, 0.7, 0.8, 0.8):
            ema.decay = ema.min_decay = decay
            training.model[1].requires_grad_(decay != 0.7)
            training.train(1)
            for average, weight in zip(expected, training.model.parameters()):
                average.copy_(average - (1 - decay) * (average - weight.detach()) if weight.requires_grad else weight)
        assert plain(list(kept)) == plain(expected) and ema.optimization_step == 7
        assert (
            ema.name == name
            and ema.new_scores() == []
            and [row["unnamed"] for row in client.list()["models"]] == [True]
        )
        own_daemon.kill()
        ema.decay, client.timeout = 0.9, 0.2
        with pytest.warns(emad.DaemonWarning):
            training.train(2)
        assert ema.optimization_step == 9


def test_an_assigned_decay_keeps_the_registration_and_binds_no_later_job(own_daemon, name):
    def decay():
        return decay_of(client.show(name)["profiles"][0]["specification"])

    with emad.Client(own_daemon.url, WAIT_SECONDS) as client:
        training = Training("EMAModel", client=client, name=name).train(2)
        client.checkpoint(name)
        epoch, training.ema.decay = client.show(name)["ranks"][0]["epoch"], 0.7
        training.train(1).ema.flush()
        assert (decay(), client.show(name)["ranks"][0]["epoch"]) == (0.7, epoch)
        own_daemon.kill()
        own_daemon.start()
        with warnings.catch_warnings():
            warnings.simplefilter("ignore")  # the daemon has lost the last update
            training.train(3).ema.flush()
        assert decay() == 0.7
        training.ema.close()
        training.ema = training.make()
        training.optimizer.load_state_dict(training.optimizer.state_dict())
        training.train(1).ema.close()
        assert decay() == 0.8


@pytest.mark.parametrize("is_subclass", [True, False])
@pytest.mark.parametrize(("kind", "member"), [("ModelEmaV3", "apply_update_"), ("EMA", "update_moving_average")])
def test_an_override_raises_unless_a_schedule_replaces_it(client, monkeypatch, kind, member, is_subclass):
    def overridden(**options):
        training = Training(kind, client=client, **options)
        if not is_subclass:
            setattr(training.train(11).ema, member, lambda *_: 0.99)
            training.train(1)
        return training

    if is_subclass:
        monkeypatch.setattr(emad.torch, kind, type("Own", (getattr(emad.torch, kind),), {member: lambda *_: 0.99}))
    with pytest.raises(TypeError, match=member):
        overridden()
    with pytest.warns(emad.UsageWarning, match=member) as told:
        overridden(schedule="constant:decay=0.99").train(3).ema.close()
    assert len(told) == 1


DECAYS = {"ModelEMA": "decay", "EMAModel": "get_decay", "ModelEmaV3": "get_decay", "EMA": "get_current_decay"}


@pytest.mark.parametrize("start", [0, 11])
@pytest.mark.parametrize(("kind", "member"), DECAYS.items())
def test_an_overridden_decay_raises_once_it_differs(client, kind, member, start):
    training, logged = Training(kind, client=client).train(start), []
    inner = getattr(training.ema, member)

    def logging(*arguments):
        logged.append(inner(*arguments))
        return logged[-1] + 1e-4 * (len(logged) > 3)

    setattr(training.ema, member, logging)
    with training.ema:
        before = training.train(3).shown()
        with pytest.raises(TypeError, match=f"{member} is overridden and gives .* for update {start + 4}.*schedule="):
            training.train(1)
        assert training.shown() == before


@pytest.mark.parametrize(("kind", "member"), DECAYS.items())
def test_an_overridden_decay_is_accepted_with_the_same_schedule(client, monkeypatch, kind, member):
    warnings.filterwarnings("ignore", "emad: ignoring decay")
    monkeypatch.setattr(emad.torch, kind, type("Own", (getattr(emad.torch, kind),), {member: lambda *_: 0.99}))
    Training(kind, client=client, schedule="constant:decay=0.99").train(12).ema.close()
    for options in ({}, {"schedule": "constant:decay=0.98"}):
        with (training := Training(kind, client=client, **options)).ema, pytest.raises(TypeError, match=member):
            training.train(1)


EDITS = {
    "is_frozen": lambda ema, step: setattr(ema, "is_frozen", step == 5),
    "step.data": lambda ema, step: ema.step.data.fill_(10 * step),
    "initted": lambda ema, step: ema.initted.data.fill_(False),
}


@pytest.mark.parametrize("edit", EDITS.values(), ids=EDITS)
def test_what_a_script_sets_in_ema_pytorch_s_class_takes_effect(client, edit):
    model = zoo.build("batch-norm")
    theirs = peers.ema_pytorch_class()(model, **EARLY)
    with emad.torch.EMA(model, client=client, **EARLY) as ours:
        for step in zoo.steps(model, 13):
            for ema in (theirs, ours):
                ema.update()
                if step in (5, 8):
                    edit(ema, step)
        assert_same(ours.state_dict(), theirs.state_dict())


def layers(count, seed=0):
    torch.manual_seed(seed)
    return torch.nn.Sequential(*(torch.nn.Linear(8, 8) for _ in range(count)))


@pytest.mark.parametrize("way", ["inference-mode", "meta", "fewer-layers", "more-layers"])
def test_ema_pytorch_s_ways_of_loading_work(client, way):
    saved = peers.ema_pytorch_class()(layers(2), **EARLY)
    for _ in zoo.steps(saved.model, 7):
        saved.update()
    found = []
    for kind, options in ((peers.ema_pytorch_class(), {}), (emad.torch.EMA, {"client": client})):
        with torch.inference_mode(way == "inference-mode"):
            ema = kind(
                layers({"fewer-layers": 1, "more-layers": 3}.get(way, 2), 1).to("meta" if way == "meta" else "cpu"),
                **EARLY,
                **options,
            )
            if way == "meta":
                for weight in ema.to_empty(device="cpu").model.parameters():
                    weight.data.fill_(torch.nan)  # as new memory may be
            for _ in zoo.steps(ema.model, 5 * way.endswith("layers")):
                ema.update()
            keys = ema.load_state_dict(copy.deepcopy(saved.state_dict()), strict=not way.endswith("layers"))
            found.append((sorted(keys.missing_keys), sorted(keys.unexpected_keys), plain(ema.state_dict())))
    assert found[0] == found[1]


class Holding(torch.nn.Sequential):
    def __init__(self, make):
        super().__init__(layers(1))
        self.ema = make(self)

    def forward(self, batch):
        return self[0](batch)


def test_a_module_may_have_its_own_ema_as_a_child(client):
    found = []
    for kind in (peers.ema_pytorch_class(), functools.partial(emad.torch.EMA, client=client)):
        make = functools.partial(kind, include_online_model=False, **EARLY)
        model = Holding(make)
        for seed in range(2):
            for _ in zoo.steps(model[0], 5, seed):
                model.ema.update()
            state, model = copy.deepcopy(model.state_dict()), Holding(make)
            model.load_state_dict(state)
        found.append(plain(model.state_dict()))
    assert found[0] == found[1]


def test_a_state_inside_average_parameters_has_the_raw_weights(client):
    training, resumed = (Training("ExponentialMovingAverage", seed, client=client).train(3) for seed in (0, 1))
    raw = plain(list(training.model.parameters()))
    with training.ema, resumed.ema:
        with training.ema.average_parameters():
            state = training.ema.state_dict()
        resumed.ema.load_state_dict(state)
        resumed.ema.restore()
        assert plain(list(resumed.model.parameters())) == raw
        assert training.ema.state_dict()["collected_params"] is None


def test_an_ema_model_copies_unseen_by_autograd_and_into_inference_tensors(client):
    training = Training("EMAModel", client=client).train(2)
    with training.ema as ema:
        loss = training.model(torch.randn(4, 3, requires_grad=True)).square().sum()
        ema.copy_to(training.model.parameters())
        loss.backward()
        with torch.inference_mode():
            others = [torch.zeros(parameter.shape) for parameter in training.model.parameters()]
        ema.copy_to(others)
        assert plain(others) == training.shown()
