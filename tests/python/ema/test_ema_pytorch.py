"""emad.torch.EMA against ema_pytorch.EMA, in the ways that scripts use it."""

import copy
import io

import emad
import emad.torch
import peers
import pytest
import torch
import torchscript
import zoo
from models import assert_same

EARLY = {"update_after_step": 3, "update_every": 2}
SETTINGS = {
    "defaults": EARLY,
    "each-step": {"update_after_step": 0, "update_every": 1, "beta": 0.9, "min_value": 0.5, "use_foreach": True},
    "square-root": {**EARLY, "power": 0.5, "inv_gamma": 1.7},
    "frozen": {**EARLY, "beta": 1.0, "param_or_buffer_names_no_ema": {"0.bias"}},
    "names": {
        **EARLY,
        "ignore_names": {"0.weight"},
        "ignore_startswith_names": {"2."},
        "param_or_buffer_names_no_ema": {"1.running_mean"},
    },
    "switch": {**EARLY, "update_model_with_ema_every": 5},
    "hare-and-tortoise": {**EARLY, "update_model_with_ema_every": 4, "update_model_with_ema_beta": 0.3},
    "lazy": {**EARLY, "lazy_init_ema": True, "include_online_model": False},
}


def trained(kind, count, seed=0, ema=None, model_kind="batch-norm", **settings):
    ema = ema or kind(zoo.build(model_kind), **settings)
    for _ in zoo.steps(ema.model, count, seed):
        ema.update()
    return ema


def through_a_file(state):
    file = io.BytesIO()
    torch.save(state, file)
    return torch.load(io.BytesIO(file.getvalue()), weights_only=True)


@pytest.mark.parametrize("settings", SETTINGS.values(), ids=SETTINGS)
def test_values_are_equal_and_states_load_both_ways(client, name, settings):
    theirs = trained(peers.ema_pytorch_class(), 20, **settings)
    with trained(emad.torch.EMA, 20, client=client, name=name, **settings) as ours:
        assert list(ours.state_dict()) == list(theirs.state_dict())
        assert_same(ours.state_dict(), theirs.state_dict())
        assert ours.get_current_decay() == theirs.get_current_decay()
        states = through_a_file(ours.state_dict()), through_a_file(theirs.state_dict())
        weights = copy.deepcopy(theirs.model.state_dict())
    theirs.load_state_dict(states[0])
    trained(None, 7, 1, theirs)
    for state in states:
        with emad.torch.EMA(zoo.build("batch-norm", seed=5), client=client, name=name, **settings) as resumed:
            resumed.model.load_state_dict(weights)
            resumed.load_state_dict(state)
            assert_same(trained(None, 7, 1, resumed).state_dict(), theirs.state_dict())


def test_a_write_to_an_ignored_tensor_stays(client, name):
    theirs = trained(peers.ema_pytorch_class(), 8, **SETTINGS["names"])
    with trained(emad.torch.EMA, 8, client=client, name=name, **SETTINGS["names"]) as ours:
        for ema in (theirs, ours):
            torch.nn.init.constant_(ema.ema_model[0].weight, 7)
            trained(None, 6, 1, ema)
        assert_same(ours.state_dict(), theirs.state_dict())


def test_a_scripted_model_is_averaged(client, name):
    model = torchscript.script(zoo.build("batch-norm"))
    theirs = peers.ema_pytorch_class()(model, **EARLY)
    with emad.torch.EMA(model, client=client, name=name, **EARLY) as ours:
        for _ in zoo.steps(model, 7):
            ours.update()
            theirs.update()
        assert_same(ours.ema_model.state_dict(), theirs.ema_model.state_dict())


def test_a_state_with_the_nested_extras_of_an_earlier_release_has_all_profiles(client, name):
    options = {"client": client, "profiles": {"slow": "constant:decay=0.99"}, **EARLY}
    with (
        trained(emad.torch.EMA, 5, name=name, **options) as saved,
        emad.torch.EMA(zoo.build("batch-norm"), **options) as resumed,
    ):
        state = saved.state_dict()
        extras = {key: value for key, value in state._metadata[""]["emad"].items() if key != "fingerprint"}
        state._metadata[""]["emad"] = {"entries": {"updates": 5, "emad": extras}, "metadata": None}
        resumed.load_state_dict(state)
        assert_same(resumed.state_dict()._metadata[""]["emad"]["profiles"]["slow"], extras["profiles"]["slow"])


def test_any_number_of_names_is_copied(client, name):
    settings = {
        **EARLY,
        "model_kind": "many-buffers",
        "param_or_buffer_names_no_ema": {f"0.{a}{b}" for a in "abcdef" for b in "uwz"},
    }
    with trained(emad.torch.EMA, 10, client=client, name=name, **settings) as ours:
        assert_same(ours.state_dict(), trained(peers.ema_pytorch_class(), 10, **settings).state_dict())


def test_it_is_saved_and_loaded_as_the_child_of_a_module(client, name):
    theirs = trained(peers.ema_pytorch_class(), 9, **EARLY)
    with emad.torch.EMA(zoo.build("batch-norm", seed=5), client=client, name=name, **EARLY) as ours:
        parent = torch.nn.ModuleDict({"ema": ours})
        parent.load_state_dict(torch.nn.ModuleDict({"ema": theirs}).state_dict())
        assert_same(parent.state_dict(), torch.nn.ModuleDict({"ema": theirs}).state_dict())


def test_the_given_module_holds_the_ema_and_follows_modes_and_dtypes(client, name):
    given = zoo.build("batch-norm", seed=5)
    with trained(
        emad.torch.EMA, 9, client=client, name=name, ema_model=given, forward_method_names=("extra_repr",), **EARLY
    ) as ours:
        assert ours.ema_model is given and given.training and ours.extra_repr() == ""
        assert torch.equal(given[0].weight, trained(peers.ema_pytorch_class(), 9, **EARLY).ema_model[0].weight)
        assert ours.eval() is given and not given.training and ours.model.training
    with emad.torch.EMA(zoo.build("tied"), include_online_model=False, client=client) as later:
        assert later.double().train(False).ema_model[0].weight.dtype == torch.float64 and not later.ema_model.training


def test_a_lazy_ema_may_be_started_with_a_module_of_its_own(client, name):
    theirs = peers.ema_pytorch_class()(zoo.build("batch-norm"), lazy_init_ema=True, **EARLY)
    with emad.torch.EMA(zoo.build("batch-norm"), lazy_init_ema=True, client=client, name=name, **EARLY) as ours:
        for ema in ours, theirs:
            assert ema.ema_model is None
            ema.init_ema(given := zoo.build("batch-norm", seed=5))
            assert trained(None, 7, ema=ema).ema_model is given
        assert_same(ours.state_dict(), theirs.state_dict())


def test_what_cannot_be_done_is_refused(client, name):
    with emad.torch.EMA(zoo.build("tied"), client=client, name=name) as ema:
        with pytest.raises(AttributeError, match="beta"):
            ema.beta = 0.5
        with pytest.raises(emad.ManifestError, match=r"emad\.migrate"):
            ema.load_state_dict({"decay": 0.9, "shadow_params": []})
        with pytest.raises(RuntimeError, match=r"ema_model\.0\.bias"):
            ema.load_state_dict({key: value for key, value in ema.state_dict().items() if key != "ema_model.0.bias"})
