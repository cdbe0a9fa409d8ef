"""Each argument and each method of the drop-in classes, at its boundaries, has the effect that it has in the original.

A row of ARGUMENTS constructs both classes. Both then get the calls of CALLS, with updates in between.
"""

import contextlib
import copy
import inspect
import json
from pathlib import Path

import emad.torch
import pytest
import torch
from ema_classes import Training, plain
from models import change
from test_random_scripts import CLASSES, floats_of, frozen_heap, through_a_file
from torch.optim import swa_utils

INPUTS = torch.arange(12.0).view(4, 3)


def new_model(seed=0):
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(seed)
        return torch.nn.Sequential(torch.nn.Linear(3, 3), torch.nn.BatchNorm1d(3))


def output_of(function):
    output = function(INPUTS)
    return output.detach(), output.requires_grad


def hooked_steps(ema, model):
    optimizer = torch.optim.SGD(model.parameters(), 0.1)
    handle = ema.add_to_optimizer_post_step_hook(optimizer)
    for _ in range(2):
        optimizer.step()
        optimizer.step()
        handle.remove()


def replace_ema_model(ema, _):
    other = new_model().requires_grad_(False)
    other.load_state_dict({**ema.ema_model.state_dict(), "1.weight": torch.ones(3)})
    ema.ema_model = other


def load_with(without=(), options=(), **changes):
    """Loads the EMA's own state with other values."""

    def load(ema, _):
        state = {key: one for key, one in through_a_file(ema.state_dict()).items() if key not in without}
        averages = [one for key, one in state.items() if not key.startswith("online_model.")]
        for value in state.get("shadow_params", averages):
            if torch.is_tensor(value) and value.is_floating_point():
                value.mul_(0.75)
        return ema.load_state_dict({**state, **changes}, **dict(options))

    return load


def assign(**values):
    return lambda ema, _: [setattr(ema, key, copy.deepcopy(value)) for key, value in values.items()]


def swap(ema, model):
    ema.store(model.parameters())
    ema.copy_to(model.parameters())
    seen = plain(floats_of(model))
    ema.restore(model.parameters())
    return seen


def copy_elsewhere(ema, _):
    other = new_model(1)
    ema.copy_to(other.parameters())
    return floats_of(other)


def within_swap(ema, model):
    with ema.average_parameters():
        return plain([floats_of(model), ema.collected_params])


LENIENT = {"strict": False}
ASSIGNING = {"assign": True} if "assign" in inspect.signature(torch.nn.Module.load_state_dict).parameters else {}
load_assigning = load_with(options=ASSIGNING)
ONES = [torch.ones_like(one) for one in new_model().parameters()]
CALLS = {
    "ModelEMA": [lambda ema, _: [ema.decay(count) for count in (0, 1, 9)], assign(updates=0), assign(updates=1)],
    "AveragedModel": [
        lambda ema, _: output_of(ema.eval()),
        lambda ema, _: ema.n_averaged.fill_(1),
        lambda ema, _: ema.n_averaged.zero_(),
        load_with(n_averaged=torch.tensor(1)),
        load_with(options=LENIENT, without=["module.0.bias"], surplus=torch.ones(1)),
        load_with(n_averaged=torch.tensor(0)),
        load_assigning,
        lambda ema, _: [sorted(ema.state_dict(*given)) for given in ([{}], [{}, "ema."])],
        lambda ema, _: [[key for key, _ in ema.named_modules(*given)] for given in ([None], [None, "ema"])],
    ],
    "ModelEmaV3": [
        lambda ema, _: [ema.get_decay(step) for step in (None, *range(6), 1000)],
        lambda ema, _: (output_of(ema)[0], ema.module.training),
        lambda ema, model: [ema.update(model, step) for step in (0, 1, 2, 3, 4, 9)],
        lambda ema, _: ema.set(new_model(1)),
        load_with(options=LENIENT, without=["module.0.bias"]),
    ],
    "EMA": [
        lambda ema, _: (output_of(ema.forward_eval), ema.ema_model.training, ema.restore_ema_model_device()),
        *(lambda ema, _, decay=decay: ema.update_model_with_ema(decay) for decay in (None, 0, 0.25, 1)),
        lambda ema, _: ema.copy_params_from_model_to_ema(),
        lambda ema, _: (ema.eval().training, output_of(ema), ema.train().ema_model.training),
        lambda ema, _: ema.copy_params_from_ema_to_model(),
        hooked_steps,
        lambda ema, _: setattr(ema, "is_frozen", True),
        lambda ema, _: ema.update_model_with_ema(0.5),
        lambda ema, _: setattr(ema, "is_frozen", ema.beta == 1),
        lambda ema, _: ema.step.fill_(1),
        lambda ema, _: ema.initted.fill_(False),
        load_with(options=LENIENT, without=["ema_model.0.bias"], **{"ema_model.surplus": torch.ones(1)}),
        replace_ema_model,
        load_assigning,
    ],
    "ExponentialMovingAverage": [
        within_swap,
        swap,
        copy_elsewhere,
        lambda ema, _: ema.update(new_model(1).parameters()),
        lambda ema, _: (ema.store(), ema.copy_to(), plain(ema.state_dict())),
        lambda ema, _: (ema.restore(), ema.to("cpu", torch.float32)),
        assign(shadow_params=ONES),
        load_with(decay=0.5, num_updates=None, collected_params=ONES),
        lambda ema, _: ema.restore(),
        lambda ema, _: [load_with(decay=decay, num_updates=0)(ema, _) or ema.decay for decay in (0.0, 1.0)],
        assign(num_updates=1),
    ],
    "EMAModel": [
        lambda ema, _: [ema.get_decay(step) for step in (*range(6), 1000)],
        lambda ema, model: (swap(ema, model), ema.temp_stored_params, ema.to("cpu", non_blocking=True)),
        copy_elsewhere,
        lambda ema, _: ema.step(new_model(1).parameters()),
        lambda _, model: model[0].bias.requires_grad_(False).detach(),
        lambda _, model: model[0].bias.requires_grad_(True).detach(),
        assign(decay=0.25, optimization_step=1),
        assign(shadow_params=ONES, use_ema_warmup=True, power=0.5),
        load_with(decay=1, optimization_step=0, update_after_step=1, inv_gamma=3.0),
        load_with(without=["shadow_params", "power"], decay=0, min_decay=0.5),
        lambda ema, _: dict(ema.state_dict()),
    ],
}
NAMES = {"ignore_names": {"0.weight"}, "ignore_startswith_names": {"0.b"}, "param_or_buffer_names_no_ema": {"1.bias"}}
ARGUMENTS = {
    "ModelEMA": [{"decay": decay, "tau": 1} for decay in (0, 0.5, 1)],
    "AveragedModel": [
        {"device": "cpu"},
        {"avg_fn": lambda average, weight, count: average + weight / (count + 1), "use_buffers": True},
        *({"multi_avg_fn": decay, "use_buffers": bool(decay)} for decay in (0, 1)),
    ],
    "ModelEmaV3": [
        {"decay": 0, "stochastic_rounding_seed": 7},
        {"decay": 1, "update_after_step": 1, "foreach": False, "exclude_buffers": True},
        {"decay": 0.6, "min_decay": 0.4, "use_warmup": True, "warmup_gamma": 2, "warmup_power": 0.75},
    ],
    "EMA": [
        {"beta": 0.7, "update_after_step": 0, "update_every": 1, "min_value": 0.5, "inv_gamma": 2, "power": 1},
        {"beta": 1, "update_after_step": 1, "update_every": 1, **NAMES},
        {"beta": 0, "update_after_step": 1, "update_every": 2, "lazy_init_ema": True, "include_online_model": False},
        {"update_after_step": 2, "update_every": 2, "update_model_with_ema_every": 1, "update_model_with_ema_beta": 0.5,
         "allow_different_devices": True, "move_ema_to_online_device": True, "coerce_dtype": True, **NAMES},
        {"update_after_step": 3, "update_every": 3, "ema_model": lambda: new_model(3), **NAMES},
    ],
    "ExponentialMovingAverage": [{"decay": 0.25}, {"decay": 1}, {"decay": 0.75, "use_num_updates": False}],
    "EMAModel": [
        {},
        {"decay": 0.3, "update_after_step": 1, "foreach": True},
        {"decay": 1, "min_decay": 0.4, "use_ema_warmup": True, "inv_gamma": 2, "power": 0.75},
    ],
}  # fmt: skip
# Integers are not averaged, and a swap leaves no copy of the weights behind.
NOT_COMPARED = "emad", "num_batches_tracked", "collected_params"
ROWS = [pytest.param(key, row, id=f"{key}-{index}") for key in CLASSES for index, row in enumerate(ARGUMENTS[key])]


def observations(class_name, kind, arguments, calls, first_updates):
    """Yields what a script sees after each update and each call."""
    use, model, generator = copy.copy(CLASSES[class_name]), new_model(), torch.Generator().manual_seed(1)
    use.arguments = arguments
    ema = use.make(kind, model)

    def seen():
        decay = ema.get_current_decay() if class_name == "EMA" else getattr(ema, "cur_decay_value", None)
        counts = [getattr(ema, key, None) for key in (use.counter or "", "initted")]
        state = use.save(ema) if first_updates < 2 else {}
        saved = {key: one for key, one in state.items() if not key.endswith(NOT_COMPARED)}
        return plain([floats_of(model), list(use.tensors(ema)), counts, decay, saved])

    with ema if hasattr(ema, "close") else contextlib.nullcontext():
        for index, call in enumerate([*calls, lambda *_: None]):
            for _ in range(3 if index else first_updates):
                change(model, generator)
                use.update(ema, model)
                yield f"an update before call {index}", seen()
            yield f"call {index}", plain(call(ema, model)), seen()


def compare(client, class_name, arguments, *script, **options):
    if "multi_avg_fn" in arguments:
        arguments = {**arguments, "multi_avg_fn": swa_utils.get_ema_multi_avg_fn(arguments["multi_avg_fn"])}
    with frozen_heap():
        wanted = list(observations(class_name, CLASSES[class_name].original(), arguments, *script))
        kind = getattr(emad.torch, class_name)
        found = list(observations(class_name, kind, {**arguments, "client": client, **options}, *script))
    for ours, theirs in zip(found, wanted):
        assert ours == theirs, ours[0]


@pytest.mark.parametrize(("class_name", "arguments"), ROWS)
def test_each_call_has_the_effect_that_it_has_in_the_original(client, class_name, arguments):
    compare(client, class_name, arguments, CALLS[class_name], 5)


@pytest.mark.parametrize("class_name", CLASSES)
def test_that_also_holds_with_a_name_and_master_weights_in_inference_mode(client, name, class_name):
    """Tensors that are made in that mode have no version counter. So they cannot take the place of the EMA's."""
    calls = [call for call in CALLS[class_name] if call not in (hooked_steps, replace_ema_model, load_assigning)]
    with torch.inference_mode():
        compare(client, class_name, ARGUMENTS[class_name][-2], calls, 5, name=name, weights=dict)


@pytest.mark.parametrize("is_crossed", [False, pytest.param(True, marks=pytest.mark.long)])
@pytest.mark.parametrize("updates", [0, 1])
@pytest.mark.parametrize(("class_name", "index"), [(key, i) for key in CALLS for i in range(len(CALLS[key]))])
def test_that_also_holds_before_and_after_the_first_update(client, class_name, index, updates, is_crossed):
    def call(ema, model):
        if class_name == "ExponentialMovingAverage":
            ema.store()  # Some calls restore.
        return CALLS[class_name][index](ema, model)

    compare(client, class_name, ARGUMENTS[class_name][updates == is_crossed], [call], updates)


@pytest.mark.parametrize("decay", [0, 1])
def test_ema_gives_what_torchs_function_gives_at_its_limits(client, decay):
    ours = observations(
        "AveragedModel", emad.torch.AveragedModel, {"avg_fn": emad.torch.ema(decay), "client": client}, [], 3
    )
    theirs = observations("AveragedModel", swa_utils.AveragedModel, {"avg_fn": swa_utils.get_ema_avg_fn(decay)}, [], 3)
    assert list(ours) == list(theirs)


def test_a_script_may_initialize_a_lazy_ema_with_a_module_of_its_own(client):
    arguments = {"update_after_step": 0, "update_every": 1, "lazy_init_ema": True}
    seen = []
    for kind, options in (emad.torch.EMA, {"client": client}), (CLASSES["EMA"].original(), {}):
        ema, own = kind(new_model(), **arguments, **options), new_model(1)
        ema.init_ema(own)
        with ema if options else contextlib.nullcontext():
            ema.update()
            seen.append(plain([floats_of(ema.ema_model), floats_of(own)]))
    assert seen[0] == seen[1]


def test_a_lazy_ema_may_be_saved_loaded_and_copied_before_its_model_has_weights(client):
    seen = []
    for kind, options in (emad.torch.EMA, {"client": client}), (CLASSES["EMA"].original(), {}):
        ema = kind(torch.nn.LazyLinear(2), lazy_init_ema=True, include_online_model=False, **options)
        seen.append((plain(dict(ema.state_dict())), ema.load_state_dict(ema.state_dict()), bool(repr(ema))))
    assert seen[0] == seen[1]
    assert copy.deepcopy(emad.torch.EMA(torch.nn.LazyLinear(2), lazy_init_ema=True)).new_scores() == []


MISSHAPEN = [*ONES[:-1], torch.ones(4)]
BAD_STATES = [load_with(decay=-0.5), load_with(decay=1.5), load_with(shadow_params=ONES[:-1])]
MISTAKES = {
    "AveragedModel": [
        (RuntimeError, load_with(without=["module.0.bias"], n_averaged=torch.tensor(7))),
        (RuntimeError, load_with(surplus=torch.ones(1))),
        (TypeError, lambda ema, _: ema.to(torch.int64)),
        (TypeError, lambda ema, _: ema.state_dict(destination=())),
        (RuntimeError, load_with(options=LENIENT, **{"module.0.bias": torch.ones(4)})),
        *((ValueError, lambda *_, decay=decay: emad.torch.ema(decay)) for decay in (-0.5, 1.5)),
    ],
    "EMA": [
        (RuntimeError, load_with(without=["ema_model.0.bias"], step=torch.tensor(7))),
        (RuntimeError, load_with(**{"ema_model.surplus": torch.ones(1)})),
        (emad.RefusedError, load_with(step=torch.tensor(7), **{"ema_model.0.bias": torch.full((3,), torch.nan)})),
    ],
    "ExponentialMovingAverage": [
        *((ValueError, call) for call in (*BAD_STATES, load_with(collected_params=ONES[:-1]))),
        *((emad.ManifestError, make(shadow_params=MISSHAPEN)) for make in (load_with, assign)),
        (emad.ManifestError, load_with(without=["decay"])),
        *((AttributeError, call) for call in (assign(num_updates=None), assign(decay=0.5))),
    ],
    "EMAModel": [
        *((ValueError, call) for call in (*BAD_STATES[:2], load_with(optimization_step=1.5), load_with(power="1"))),
        *((ValueError, load_with(shadow_params=bad)) for bad in (tuple(ONES), [*ONES[:-1], None])),
        *((emad.ManifestError, make(shadow_params=MISSHAPEN)) for make in (load_with, assign)),
        *((emad.ManifestError, call) for call in (BAD_STATES[2], load_with(num_updates=1))),
        (emad.ManifestError, lambda ema, _: ema.load_state_dict({"ema": {}})),
        (emad.ManifestError, lambda ema, _: ema.step(MISSHAPEN)),
        (emad.ManifestError, lambda ema, _: ema.copy_to(ONES[:-1])),
        (RuntimeError, lambda ema, model: ema.restore(model.parameters())),
        (ValueError, lambda ema, _: ema.save_pretrained("never written")),
    ],
}


@pytest.mark.parametrize("class_name", MISTAKES)
def test_a_mistake_is_refused_and_changes_nothing(client, class_name):
    training, untouched = (Training(class_name, client=client) for _ in range(2))
    with training.ema, untouched.ema:
        for error, call in MISTAKES[class_name]:
            with pytest.raises(error):
                call(training.train(1).ema, training.model)
            assert training.shown() == untouched.train(1).shown()
        assert plain(training.train(1).saved()) == plain(untouched.train(1).saved())


@pytest.mark.parametrize("has_optimizer", [False, True])
@pytest.mark.parametrize("call", [load_with(), assign(shadow_params=ONES), assign(optimization_step=4), copy_elsewhere])
def test_an_ema_model_of_a_copy_keeps_what_it_got_before_its_first_step(client, name, call, has_optimizer):
    """Until then it is not registered. diffusers' examples construct it from a second copy of the model."""
    model, seen = new_model(), []
    with emad.torch.EMAModel(new_model(2).parameters(), name=name, client=client) as ours:
        for ema in ours, CLASSES["EMAModel"].original()(new_model(2).parameters()):
            ema.optimization_step = 2  # The first step of a new EMA would only copy the model.
            result = plain([call(ema, model), ema.shadow_params])
            if has_optimizer and ema is ours:
                ours.set_optimizer(torch.optim.SGD(model.parameters(), 0.1))
            ema.step(model.parameters())
            seen.append((result, plain(dict(ema.state_dict()))))
    assert seen[0] == seen[1]


def test_an_ema_model_of_a_copy_leaves_its_initial_values_for_the_run_that_it_resumes(client, name):
    model, generator = new_model(), torch.Generator().manual_seed(1)
    theirs = CLASSES["EMAModel"].original()(new_model(2).parameters())
    for _ in range(2):
        with emad.torch.EMAModel(new_model(2).parameters(), name=name, client=client, resume="auto") as ours:
            for _ in range(3):
                change(model, generator)
                ours.step(model.parameters()), theirs.step(model.parameters())
            assert plain(ours.shadow_params) == plain(theirs.shadow_params)


class Pretrained(torch.nn.Linear):
    """Has what EMAModel uses of a model of diffusers."""

    def __init__(self, width, **_):
        super().__init__(width, width)
        self.config = {"width": width}

    @classmethod
    def from_config(cls, config):
        return cls(**config)

    @staticmethod
    def load_config(path):
        return json.loads(Path(path, "config.json").read_text())

    @classmethod
    def from_pretrained(cls, path):
        model = cls.from_config(cls.load_config(path))
        model.load_state_dict(torch.load(Path(path, "weights.pt"), weights_only=True))
        return model

    def register_to_config(self, **entries):
        self.config.update(entries)

    def save_pretrained(self, path):
        Path(path, "config.json").write_text(json.dumps(self.config))
        torch.save(self.state_dict(), Path(path, "weights.pt"))


def test_an_ema_model_continues_from_its_directory_with_all_profiles(client, name, tmp_path):
    model, generator = Pretrained(3), torch.Generator().manual_seed(1)

    def train(*emas):
        for _ in range(3):
            change(model, generator)
            for ema in emas:
                ema.step(model.parameters())

    # The second save replaces the first, whose further profile must not come back.
    for more in {"profiles": {"slow": "constant:decay=0.9"}}, {}:
        options = {"model_cls": Pretrained, "foreach": True, "client": client, **more}
        settings = {"max_value": 0.5, "min_value": 0.25, "device": "cpu", "model_config": model.config}
        theirs = CLASSES["EMAModel"].original()(model.parameters(), 0.5, 0.25, use_ema_warmup=True, foreach=True)
        with emad.torch.EMAModel(model, **settings, **options) as whole:
            train(whole, theirs)
            whole.pin_memory()
            whole.save_pretrained(tmp_path)
            with emad.torch.EMAModel.from_pretrained(tmp_path, name=f"{name}/{len(more)}", **options) as resumed:
                train(whole, theirs, resumed)
                assert plain(resumed.state_dict()) == plain(whole.state_dict())
                assert plain(resumed.shadow_params) == plain(theirs.shadow_params)
                with client.view(resumed.name) as view:
                    assert set(view) == {"weight", "bias"}
