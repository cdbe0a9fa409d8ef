"""Each class against its original, over the zoo and through every way of reading, bit for bit."""

import copy
import itertools
import re
import warnings

import emad
import emad.torch
import peers
import pytest
import torch
import zoo
from models import InProcess
from torch.optim import swa_utils


def loaded(kind, state):
    model = zoo.build(kind, seed=1)
    model.load_state_dict(state)
    return model


def with_parameters(model, values):
    made = copy.deepcopy(model)
    for parameter, value in zip(made.parameters(), values):
        parameter.data.copy_(value)
    return made


def below(prefix, state):
    return {key[len(prefix) :]: value for key, value in state.items() if key.startswith(prefix)}


class Case:
    """A class: `make` takes it or its original. `module` and `state` say how both show the EMA."""

    has_buffers = True

    def __init__(self, name, original, arguments=(), **keywords):
        self.name, self.original, self.arguments, self.keywords = name, original, arguments, keywords

    def make(self, kind, model, **options):
        return kind(model, *self.arguments, **self.keywords, **options)

    def update(self, ema, model, step):
        ema.update(model)

    def module(self, ema, model):
        return ema.module

    def state(self, ema):
        return below("module.", ema.state_dict())

    def swapped(self, ema, model):
        return ema.average_parameters(model)

    def copy_to(self, ema, model):
        ema.copy_to(model)


class Yolo(Case):
    def module(self, ema, model):
        return ema.ema

    def state(self, ema):
        return ema.state_dict()["ema"]


class Torch(Case):
    def update(self, ema, model, step):
        ema.update_parameters(model)


class Timm(Case):
    def update(self, ema, model, step):
        ema.update(model, step=step)


class EmaPytorch(Case):
    def update(self, ema, model, step):
        ema.update()

    def module(self, ema, model):
        return ema.ema_model

    def state(self, ema):
        return below("ema_model.", ema.state_dict())

    def swapped(self, ema, model):
        return ema.average_parameters()

    def copy_to(self, ema, model):
        ema.copy_params_from_ema_to_model()


class TorchEma(Case):
    has_buffers, state = False, None

    def make(self, kind, model, **options):
        return super().make(kind, model.parameters(), **options)

    def update(self, ema, model, step):
        ema.update()

    def module(self, ema, model):
        return with_parameters(model, ema.shadow_params)

    def swapped(self, ema, model):
        return ema.average_parameters()

    def copy_to(self, ema, model):
        ema.copy_to(model.parameters())


class Diffusers(TorchEma):
    swapped = None

    def update(self, ema, model, step):
        ema.step(model.parameters())


AVERAGE = {"multi_avg_fn": swa_utils.get_ema_multi_avg_fn(0.8)}
CASES = {
    "ModelEMA": Yolo("ModelEMA", lambda: InProcess, decay=0.9, tau=2),
    "AveragedModel": Torch("AveragedModel", lambda: swa_utils.AveragedModel, **AVERAGE),
    "ModelEmaV3": Timm("ModelEmaV3", peers.timm_class, decay=0.8, exclude_buffers=True),
    "ExponentialMovingAverage": TorchEma("ExponentialMovingAverage", peers.torch_ema_class, (0.8,)),
    "EMAModel": Diffusers("EMAModel", peers.diffusers_class, use_ema_warmup=True),
    "EMA": EmaPytorch("EMA", peers.ema_pytorch_class, update_after_step=1, update_every=2),
}


def expected_of(case, original, model):
    """The original's tensors by the names of a state_dict. Quantizers keep the model's ranges, which the originals may spoil."""
    state = dict(case.module(original, model).state_dict())
    state.update(
        (key, value)
        for key, value in model.state_dict().items()
        if re.search("fake_quant|activation_post_process|_val$", key)
    )
    state.update(
        (key, state[key].to(value.dtype))
        for key, value in model.state_dict().items()
        if "float8" in str(getattr(value, "dtype", ""))
    )
    return state


def is_equal(found, expected):
    """The EMA of a float8 tensor is kept in float32."""
    return (
        torch.equal(found.to(expected.dtype).float(), expected.float())
        if "float8" in str(expected.dtype)
        else torch.equal(found, expected)
    )


def assert_agrees(way, state, expected):
    assert state.keys() == expected.keys(), way
    for key, value in expected.items():
        if not isinstance(value, torch.Tensor):
            assert state[key] == value, f"{way}: {key}"
        elif not key.endswith("_extra_state"):
            assert is_equal(state[key], value), f"{way}: {key}"


def all_cases():
    """Each class with each model. In `make check` the classes take turns."""
    for (row, kind), (column, name) in itertools.product(enumerate(zoo.ZOO), enumerate(CASES)):
        yield pytest.param(
            CASES[name], kind, id=f"{name}-{kind}", marks=[pytest.mark.long] * (row % len(CASES) != column)
        )


@pytest.mark.parametrize(("case", "kind"), list(all_cases()))
def test_every_way_of_reading_gives_the_original_s_values(client, name, tmp_path, case, kind):
    model = zoo.build(kind)
    twin = zoo.without_float8(model)
    original = case.make(case.original(), twin)
    if case.name == "ModelEMA" and kind in (
        "extra-state",
        "tied",
        "shared-layer",
    ):  # YOLO's loop fails at the one, and averages the others twice
        original.ema.state_dict = lambda: dict([*original.ema.named_parameters(), *original.ema.named_buffers()])
    ema = case.make(getattr(emad.torch, case.name), model, name=name, client=client)
    for step in zoo.steps(model, 8):
        case.update(original, twin, step)
        case.update(ema, model, step)
    vars(getattr(original, "ema", original)).pop("state_dict", None)
    expected, raw = expected_of(case, original, model), copy.deepcopy(model.state_dict())

    assert_agrees("the module", case.module(ema, model).state_dict(), expected)
    if case.state is not None:
        assert_agrees("state_dict", loaded(kind, case.state(ema)).state_dict(), expected)
    if case.has_buffers:
        ema.save(tmp_path / "ema.pt")
        assert_agrees(
            "a .pt file", loaded(kind, torch.load(tmp_path / "ema.pt", weights_only=True)).state_dict(), expected
        )
        with warnings.catch_warnings(record=True) as heard:
            warnings.simplefilter("always", emad.ModelWarning)
            ema.save(tmp_path / "ema.safetensors")
        tensors = {key: value for key, value in expected.items() if isinstance(value, torch.Tensor)}
        assert_agrees(
            "safetensors", peers.library("safetensors.torch").load_file(tmp_path / "ema.safetensors"), tensors
        )
        assert any(one.category is emad.ModelWarning for one in heard) == (tensors.keys() != expected.keys())
    if case.swapped is not None:
        with case.swapped(ema, model):
            assert_agrees("average_parameters", model.state_dict(), expected)
    assert_agrees("the raw weights", model.state_dict(), raw)
    ema.load_state_dict(ema.state_dict())
    if case.has_buffers and case.name != "EMA":
        other = zoo.build(kind, seed=1)
        case.copy_to(ema, other)
        assert_agrees("copy_to another model", other.state_dict(), expected)
    case.copy_to(ema, model)
    expected.update(
        (key, value) for key, value in raw.items() if isinstance(value, torch.Tensor) and not value.is_floating_point()
    )  # counters stay
    assert_agrees("copy_to", model.state_dict(), expected)
    ema.close()


def add_hooks(model, calls):
    for layer in model.modules():
        layer.register_forward_hook(lambda *_: calls.append("after"))
    model.register_forward_pre_hook(lambda _, inputs: (calls.append("before"), inputs[0] * 2)[1])


def set_attributes(model, calls):
    for layer in model.modules():
        layer.eps, layer.note = 0.5, "later"


def replace_forward(model, calls):
    forward = model.forward
    model.forward = lambda x: forward(x) * 2


def add_layer(model, calls):
    model.extra = torch.nn.ReLU()  # a Sequential runs it


def freeze_one(model, calls):
    last = [*model.parameters()][-1]
    last.requires_grad_(not last.requires_grad or sum(one.requires_grad for one in model.parameters()) < 2)


def change_mode(model, calls):
    model.eval()


def rewrite_caches(model, calls):
    for layer in model.modules():
        layer.scratch = torch.ones(3)


AFTERWARDS = [add_hooks, set_attributes, replace_forward, add_layer, freeze_one, rewrite_caches, change_mode]
WITH_MODULES = [case for case in CASES.values() if case.has_buffers]
# YOLO's loop fails at extra state and averages tied weights twice, and the originals spoil the ranges of quantizers.
EXACT = [
    kind
    for kind in zoo.ZOO
    if kind not in ("extra-state", "tied", "shared-layer", "quantization-aware", "observed", "frozen-float8")
]


def traits(module):
    own = ("training", "eps", "note", "scratch", "forward")
    layers = {
        path: [type(layer).__name__, *(repr(vars(layer).get(key))[:20] for key in own)]
        for path, layer in module.named_modules()
    }
    return layers, [parameter.requires_grad for parameter in module.parameters()]


@pytest.mark.parametrize(
    ("case", "change", "kind"),
    [
        pytest.param(
            case,
            change,
            kind,
            marks=() if kind == "batch-norm" else pytest.mark.long,
            id=f"{case.name}-{change.__name__}-{kind}",
        )
        for row, change in enumerate(AFTERWARDS)
        for column, kind in enumerate(EXACT)
        for case in (WITH_MODULES if kind == "batch-norm" else [WITH_MODULES[(row + column) % len(WITH_MODULES)]])
    ],
)
def test_what_is_done_to_the_model_later_is_not_done_to_the_averaged_module(client, name, case, change, kind):
    model, calls, x = zoo.build(kind), [], torch.randn(4, 8)
    [*model.modules()][-1].eval()
    model.scratch = torch.zeros(3)
    original = case.make(case.original(), model)
    with case.make(getattr(emad.torch, case.name), model, name=name, client=client) as ema:
        change(model, calls)
        for step in zoo.steps(model, 4):
            case.update(original, model, step)
            case.update(ema, model, step)
        calls.clear()
        found, expected = case.module(ema, model), case.module(original, model)
        assert traits(found) == traits(expected)
        assert torch.equal(found(x), expected(x))
        assert calls == []


@pytest.mark.parametrize("case", WITH_MODULES, ids=lambda case: case.name)
def test_extra_state_is_the_model_s_latest(client, name, tmp_path, case):
    model, other = zoo.build("extra-state"), zoo.build("extra-state")
    with case.make(getattr(emad.torch, case.name), model, name=name, client=client) as ema:
        for step in zoo.steps(model, 3):
            model[0].extra = {"format": step}
            case.update(ema, model, step)
            case.copy_to(ema, other if case.name != "EMA" else model)
            assert case.module(ema, model)[0].extra == case.state(ema)["0._extra_state"] == {"format": step}
        assert case.name == "EMA" or other[0].extra == {"format": 3}
        with pytest.warns(emad.ModelWarning, match=r"lacks 2 entries .* '0\._extra_state'"):
            client.export(name, None, tmp_path / "ema.pt")
        with client.view(name) as view:
            with pytest.raises(emad.ManifestError, match=r"'0\._extra_state'.*strict=False"):
                view.load_into(other)
            view.load_into(other, strict=False)
