"""Each class against its original, over the zoo and through every way of reading, bit for bit."""

import copy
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

pytestmark = pytest.mark.skipif(not hasattr(swa_utils, "get_ema_avg_fn"), reason="the originals need PyTorch 2")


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


AVERAGE = {"multi_avg_fn": swa_utils.get_ema_multi_avg_fn(0.8)} if hasattr(swa_utils, "get_ema_multi_avg_fn") else {}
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
    state.update((key, value) for key, value in model.state_dict().items() if re.search("fake_quant|activation_post_process|_val$", key))
    return state


def assert_agrees(way, state, expected):
    assert state.keys() == expected.keys(), way
    for key, value in expected.items():
        if not isinstance(value, torch.Tensor):
            assert state[key] == value, f"{way}: {key}"
        elif not key.endswith("_extra_state"):
            assert torch.equal(state[key], value), f"{way}: {key}"


@pytest.mark.parametrize("kind", zoo.ZOO)
@pytest.mark.parametrize("case", CASES.values(), ids=CASES)
def test_every_way_of_reading_gives_the_original_s_values(client, name, tmp_path, case, kind):
    model = zoo.build(kind)
    original = case.make(case.original(), model)
    if case.name == "ModelEMA" and kind in ("extra-state", "tied", "shared-layer"):  # YOLO's loop fails at the one, and averages the others twice
        original.ema.state_dict = lambda: dict([*original.ema.named_parameters(), *original.ema.named_buffers()])
    ema = case.make(getattr(emad.torch, case.name), model, name=name, client=client)
    for step in zoo.steps(model, 8):
        case.update(original, model, step)
        case.update(ema, model, step)
    vars(getattr(original, "ema", original)).pop("state_dict", None)
    expected, raw = expected_of(case, original, model), copy.deepcopy(model.state_dict())

    assert_agrees("the module", case.module(ema, model).state_dict(), expected)
    if case.state is not None:
        assert_agrees("state_dict", loaded(kind, case.state(ema)).state_dict(), expected)
    if case.has_buffers:
        ema.save(tmp_path / "ema.pt")
        assert_agrees("a .pt file", loaded(kind, torch.load(tmp_path / "ema.pt", weights_only=True)).state_dict(), expected)
        with warnings.catch_warnings(record=True) as heard:
            warnings.simplefilter("always", emad.ModelWarning)
            ema.save(tmp_path / "ema.safetensors")
        tensors = {key: value for key, value in expected.items() if isinstance(value, torch.Tensor)}
        assert_agrees("safetensors", peers.library("safetensors.torch").load_file(tmp_path / "ema.safetensors"), tensors)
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
    expected.update((key, value) for key, value in raw.items() if isinstance(value, torch.Tensor) and not value.is_floating_point())  # counters stay
    assert_agrees("copy_to", model.state_dict(), expected)
    ema.close()


@pytest.mark.parametrize("case", [case for case in CASES.values() if case.has_buffers], ids=lambda case: case.name)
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
