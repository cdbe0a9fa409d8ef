"""Each class continues an import with its values and its count, or raises at its start and leaves it as it is."""

import copy
from collections import OrderedDict

import emad
import emad.migrate
import pytest
import torch
from ema_classes import KINDS
from pages import upgrade_step

safetensors = pytest.importorskip("safetensors.torch")

COUNT = 5000
# The weight of the EMA in the next update of each class, after COUNT updates.
DECAYS = {"ModelEMA": 0.9, **dict.fromkeys(KINDS.keys() - {"ModelEMA"}, 0.8)}
LISTS = ("ExponentialMovingAverage", "EMAModel")


def network():
    return torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.Linear(3, 1))


def holding(model):
    return torch.nn.Sequential(OrderedDict(model=model))


@pytest.fixture
def start(daemon, name):
    def make(kind, model, **options):
        more = {"module": model} if kind in LISTS else {}
        return KINDS[kind].make(model, name=name, url=daemon.url, **{**more, **options})

    return make


@pytest.fixture
def imported(run, name, tmp_path):
    def import_file(state, *arguments):
        safetensors.save_file(state, tmp_path / "ema.safetensors")
        done = run("import", name, tmp_path / "ema.safetensors", *arguments)
        assert done.returncode == 0, done.stderr

    return import_file


def assert_stored(client, name, state, updates):
    with client.view(name) as view:
        torch.testing.assert_close(dict(view.state_dict()), dict(state))
        assert view.updates == updates


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("difference", ["none", "profile", "prefix in the job", "prefix in the file"])
def test_an_import_is_continued_with_its_count(client, name, start, imported, kind, difference):
    average, model = network(), network()
    in_file = holding(average) if difference == "prefix in the file" else average
    imported(
        in_file.state_dict(), "--updates", COUNT, "--profile", "slow=swa" if difference == "profile" else "ema=swa"
    )
    if difference == "prefix in the job":
        average, model = holding(average), holding(model)
    ema = start(kind, model, resume="adapt")
    KINDS[kind].update(ema, model)
    ema.close()
    decay, raw = DECAYS[kind], model.state_dict()
    assert_stored(
        client,
        name,
        {key: decay * one + (1 - decay) * raw[key] for key, one in average.state_dict().items()},
        COUNT + 1,
    )


@pytest.mark.parametrize("kind", KINDS)
@pytest.mark.parametrize("resume", [None, "adapt"])
@pytest.mark.parametrize("fault", ["no count", "other model", "two candidates"])
def test_an_import_is_never_replaced_by_raw_weights(client, name, start, imported, kind, resume, fault):
    state, model = network().state_dict(), network()
    imported(state, "--profile", "ema=constant:decay=0.8", *(["--updates", COUNT] * (fault != "no count")))
    if fault == "other model":
        model = torch.nn.Sequential(OrderedDict(other=torch.nn.Linear(5, 5)))
    if fault == "two candidates":
        model = torch.nn.Sequential(OrderedDict(student=model, teacher=copy.deepcopy(model)))
    try:
        ema = start(kind, model, resume=resume)
        KINDS[kind].update(ema, model)  # EMAModel starts here.
    except emad.Error:
        assert_stored(client, name, state, 0 if fault == "no count" else COUNT)
        return
    ema.close()
    assert fault == "no count"
    assert_stored(client, name, {key: 0.8 * one + 0.2 * model.state_dict()[key] for key, one in state.items()}, 1)


def test_a_plain_trainer_needs_the_count_only_for_a_warm_up(client, name, imported):
    state = network().state_dict()
    imported(state)
    for schedule in ("yolo", "swa", "torch-ema:decay=0.99", "ema-pytorch"):
        with pytest.raises(emad.ArgumentError, match="--updates"):
            client.trainer(name, state, profiles={"ema": schedule}, resume="adapt")
    with client.trainer(name, state, profiles={"ema": "constant:decay=0.5"}, resume="adapt") as trainer:
        trainer.push(1, {key: 3 * one for key, one in state.items()}, wait=True)
    assert_stored(client, name, {key: 2 * one for key, one in state.items()}, 1)


def test_rules_and_attributes_pass_through_a_file_of_torch_save(client, name, tmp_path):
    state, profile = network().state_dict(), "slow=constant:decay=0.5;copy=1.*"
    with client.trainer(name, state, profiles=[profile], attributes={"classes": ["cat"]}) as trainer:
        trainer.push(1, state, wait=True)
    client.export(name, None, tmp_path / "ema.pt")
    emad.migrate.start(client, f"{name}-again", emad.migrate.load(tmp_path / "ema.pt"))
    with client.view(f"{name}-again", "slow") as view:
        assert (view.attributes, view.image_metadata["emad.rules"]) == ({"classes": ["cat"]}, "copy=1.*")


def normed(seed, norm):
    torch.manual_seed(seed)
    return torch.nn.Sequential(norm(torch.nn.Linear(3, 3)), torch.nn.Linear(3, 1))


@pytest.mark.filterwarnings("ignore::FutureWarning")
@pytest.mark.parametrize("spelling", ["weight_g", "no dots", "underscores"])
def test_names_that_a_loader_or_an_ema_class_has_changed_are_continued(client, name, start, imported, spelling):
    average, model = (normed(seed, torch.nn.utils.parametrizations.weight_norm) for seed in (1, 2))
    if spelling == "weight_g":
        state = normed(1, torch.nn.utils.weight_norm).state_dict()
        average.load_state_dict(state)
    else:
        state = {key.replace(".", "_" * (spelling != "no dots")): one for key, one in average.state_dict().items()}
    imported(state, "--updates", COUNT, "--profile", "ema=swa")
    with start("ModelEMA", model, resume="adapt") as ema:
        ema.update(model)
    raw = model.state_dict()
    assert_stored(
        client, name, {key: 0.9 * one + 0.1 * raw[key] for key, one in average.state_dict().items()}, COUNT + 1
    )


@pytest.mark.parametrize(
    "layer",
    [
        {"old.weight": (3, 3), "old.bias": (3,), "gone.bias": (7,)},
        {"0.experts.0.w": (1, 3), "0.experts.1.w": (2, 3), "0.bias": (3,), "gone.bias": (7,)},
        {"0.weight": (3, 3), "0.beta": (3,)},
    ],
    ids=["renamed", "stacked", "vector"],
)
def test_a_converted_layer_is_refused_until_it_is_dropped(client, name, start, imported, layer):
    model = network()
    head = {key: one + 1 for key, one in model.state_dict().items() if key.startswith("1.")}
    state = head | {key: torch.ones(shape) for key, shape in layer.items()}
    imported(state, "--updates", COUNT, "--profile", "ema=swa")
    with pytest.raises(emad.ManifestError, match=";drop="):
        start("ModelEMA", model, resume="adapt")
    assert_stored(client, name, state, COUNT)
    _, rule, option = upgrade_step("whose layers a loader would rename")
    rules = "".join(rule.replace("NAME", key) for key in layer)
    imported(state, "--replace", "--updates", COUNT, option, "ema=swa" + rules)
    with pytest.warns(emad.ResumeWarning, match="'0.bias'"):
        ema = start("ModelEMA", model, resume="adapt")
    with ema:
        ema.update(model)
        torch.testing.assert_close(ema.ema[1].bias, model[1].bias + 0.9)


def test_added_and_removed_tensors_need_adapt_and_are_named(name, start, imported):
    model = network()
    state = {key: one + 1 for key, one in model.state_dict().items()} | {"aux.weight": torch.ones(5, 3)}
    model.append(torch.nn.Linear(1, 2))
    imported(state, "--updates", COUNT, "--profile", "ema=swa")
    with pytest.raises(emad.ManifestError, match="adapt"):
        start("ModelEMA", model)
    with pytest.warns(emad.ResumeWarning, match="'2.weight', '2.bias'.*'aux.weight'"):
        ema = start("ModelEMA", model, resume="adapt")
    with ema:
        ema.update(model)
        torch.testing.assert_close((ema.ema[0].bias, ema.ema[2].bias), (model[0].bias + 0.9, model[2].bias))


@pytest.mark.long
@pytest.mark.parametrize("has_weights", [True, False])
def test_names_without_dots_under_a_key_are_restored_or_warned_of(caplog, has_weights):
    state = network().state_dict()
    tracker = {"decay": 0.9, "shadow_values": {key.replace(".", ""): one for key, one in state.items()}}
    checkpoint = {"tracker": tracker, "training": {"weights": network().state_dict()} if has_weights else {}}
    loaded = emad.migrate.load(checkpoint, key="tracker.shadow_values")
    assert (list(loaded.tensors) == list(state), "dots" in caplog.text) == (has_weights, not has_weights)
