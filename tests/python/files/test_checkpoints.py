"""emad.migrate takes the average out of the checkpoints of trainings, by whatever name and in whatever form it lies there."""

import argparse
import json
import os
import pickle
import sys
import types
from collections import OrderedDict

import emad
import emad._files.pickles
import emad.migrate
import pytest
import torch
from emad._device.model import check_device_buffer
from emad._files.names import name_by
from models import WithBuffers, assert_same
from torch.optim import swa_utils


def fresh(seed):
    torch.manual_seed(seed)
    return WithBuffers()


MODEL, EMA = fresh(1), fresh(2)
WEIGHTS, AVERAGE = MODEL.state_dict(), EMA.state_dict()
PARAMETERS = OrderedDict((name, parameter.detach()) for name, parameter in EMA.named_parameters())


def prefixed(prefix, state):
    return {prefix + name: tensor for name, tensor in state.items()}


def averaged_model():
    average = swa_utils.AveragedModel(EMA)
    average.n_averaged.fill_(7)
    return average.state_dict()


def lightning(state, **more):
    return {
        "epoch": 1,
        "global_step": 90,
        "pytorch-lightning_version": "2.6.0",
        "state_dict": state,
        "callbacks": {},
        **more,
    }


def lit_ema(prefix="model.", updates=7):
    buffers = {f"model_ema.{name.replace('.', '')}": tensor for name, tensor in PARAMETERS.items()}
    return {
        **prefixed(prefix, WEIGHTS), **buffers, "model_ema.decay": torch.tensor(0.9999),
        "model_ema.num_updates": torch.tensor(updates, dtype=torch.int32),
    }  # fmt: skip


def mmcv(weights, others):
    """EMAHook of mmcv keeps the others as buffers of the module."""
    buffers = {f"ema_{name.replace('.', '_')}": tensor for name, tensor in others.items()}
    return {"meta": {"epoch": 1, "iter": 90}, "state_dict": {**weights, **buffers}}


TRAINED = {**WEIGHTS, "norm.num_batches_tracked": torch.tensor(90)}
SWA = {"n_averaged": 7, "latest_update_epoch": 3, "scheduler_state": None, "average_model_state": AVERAGE}
WARMUP = {"inv_gamma": 2.0, "power": 0.75, "min_value": 0.0, "max_value": 0.999, "start_at": 0, "last_epoch": 7}
EMA_PYTORCH = {
    "initted": torch.tensor(True),
    "step": torch.tensor(7),
    **prefixed("online_model.", WEIGHTS),
    **prefixed("ema_model.", AVERAGE),
}
SCORE_SDE = {"decay": 0.999, "num_updates": 7, "shadow_params": list(PARAMETERS.values())}

CHECKPOINTS = {
    "lightning-weight-averaging": (
        lightning(AVERAGE, averaging_state={"n_averaged": torch.tensor(7)}, current_model_state=WEIGHTS), AVERAGE, 7, 90, None,
    ),
    "lightning-swa": (lightning(WEIGHTS, callbacks={"StochasticWeightAveraging": SWA}), AVERAGE, 7, 90, None),
    "lightning-callback": (lightning(WEIGHTS, callbacks={"EMACallback": {"ema_state_dict": AVERAGE}}), AVERAGE, None, 90, None),
    "lightning-attribute": (
        lightning({**prefixed("net.", WEIGHTS), **prefixed("ema_model.", AVERAGE)}), AVERAGE, None, 90, None,
    ),
    "lightning-averaged-model": (
        lightning({**prefixed("net.", WEIGHTS), **prefixed("ema.", averaged_model())}), AVERAGE, 7, 90, None,
    ),
    "lightning-ema-pytorch": (lightning({**prefixed("net.", WEIGHTS), **prefixed("ema.", EMA_PYTORCH)}), AVERAGE, 7, 90, None),
    "mmengine": (
        {"state_dict": AVERAGE, "ema_state_dict": {"steps": torch.tensor(7), **prefixed("module.", WEIGHTS)}, "meta": {}}, AVERAGE, 7, None, None,
    ),
    "mmengine-part": (
        {"state_dict": {**prefixed("unet.", AVERAGE), "vae": torch.ones(1)}, "ema_state_dict": {"steps": torch.tensor(7), **prefixed("module.", WEIGHTS)}},
        AVERAGE, 7, None, None,
    ),
    "mmdetection": (mmcv(AVERAGE, TRAINED), AVERAGE, None, 90, None),
    "mmdetection-iteration": (mmcv(TRAINED, AVERAGE), AVERAGE, None, 90, None),
    "dino": (
        {"student": WEIGHTS, "teacher": AVERAGE, "args": argparse.Namespace(momentum_teacher=0.996)}, AVERAGE, None, None, None,
    ),
    "counts-in-tensors": (
        {"model": WEIGHTS, "ema": {"module": AVERAGE, "updates": torch.tensor(7)}, "step": torch.tensor(90)}, AVERAGE, 7, 90, None,
    ),
    "basicsr": ({"params": WEIGHTS, "params_ema": AVERAGE}, AVERAGE, None, None, None),
    "stable-diffusion": (lightning(lit_ema()), PARAMETERS, 7, 90, "torch-ema:decay=0.9999"),
    "stable-diffusion-at-first": (lightning(lit_ema(updates=0)), PARAMETERS, 0, 90, "torch-ema:decay=0.9999"),
    "stable-diffusion-without-count": (
        lightning(lit_ema(updates=-1)), PARAMETERS, 0, 90, "torch-ema:decay=0.9999,use_num_updates=0",
    ),
    "k-diffusion": (
        {"model": WEIGHTS, "model_ema": AVERAGE, "ema_sched": WARMUP, "step": 90}, AVERAGE, 7, 90, "k-diffusion:gamma=2,power=0.75,max=0.999",
    ),
    "torchvision": (
        {"model": WEIGHTS, "model_ema": averaged_model(), "args": argparse.Namespace(model_ema_decay=0.9)}, AVERAGE, 7, None, None,
    ),
    "deit": (
        {"model": WEIGHTS, "model_ema": AVERAGE, "args": argparse.Namespace(model_ema_decay=0.99996)}, AVERAGE, None, None, "timm:decay=0.99996",
    ),
    "rt-detr": ({"model": WEIGHTS, "ema": {"module": AVERAGE, "updates": 7}, "last_epoch": 3}, AVERAGE, 7, None, None),
    "score-sde": (
        {"model": prefixed("module.", WEIGHTS), "ema": SCORE_SDE, "step": 90}, PARAMETERS, 7, 90, "torch-ema:decay=0.999",
    ),
    "ema-pytorch": ({"model": WEIGHTS, "ema": EMA_PYTORCH, "step": 90, "version": "2.2.5"}, AVERAGE, 7, 90, None),
}  # fmt: skip


@pytest.mark.parametrize("kind", CHECKPOINTS)
def test_the_average_of_a_checkpoint_is_found(kind, tmp_path):
    """With the count, the step and the schedule if they are stored, and no others."""
    checkpoint, tensors, updates, step, schedule = CHECKPOINTS[kind]
    torch.save({"optimizer": {"state": {}}, **checkpoint}, tmp_path / "last.pt")
    loaded = emad.migrate.load(tmp_path / "last.pt")
    assert_same(loaded.tensors, tensors)
    assert (loaded.updates, loaded.step, loaded.schedule) == (updates, step, schedule)
    assert_same(emad.migrate.load(tmp_path / "last.pt", mmap=True).tensors, tensors)


# Plain pickles, as NVIDIA's `torch_utils.persistence` makes them: the module, its source code, and its attributes


@pytest.fixture
def persistence():
    module = types.ModuleType("torch_utils.persistence")

    class Persistent(WithBuffers):
        def __reduce__(self):
            meta = {
                "type": "class",
                "version": 6,
                "module_src": "raise SystemExit",
                "class_name": "G",
                "state": self.__dict__,
            }
            return (module._reconstruct_persistent_obj, (meta,), None)

    module._reconstruct_persistent_obj = lambda meta: os._exit(3)
    module._reconstruct_persistent_obj.__module__ = module.__name__
    module._reconstruct_persistent_obj.__qualname__ = module._reconstruct_persistent_obj.__name__ = (
        "_reconstruct_persistent_obj"
    )
    sys.modules["torch_utils"] = types.ModuleType("torch_utils")
    sys.modules[module.__name__] = module
    yield Persistent
    del sys.modules[module.__name__], sys.modules["torch_utils"]


@pytest.mark.parametrize("key", ["G_ema", "ema"])
def test_networks_of_stylegan_and_edm_are_read_without_running_them(persistence, tmp_path, key):
    network = persistence()
    network.load_state_dict(AVERAGE)
    content = {"G": persistence(), key: network, "training_set_kwargs": {"path": "x.zip"}, "augment_pipe": None}
    (tmp_path / "network-snapshot.pkl").write_bytes(pickle.dumps(content))
    loaded = emad.migrate.load(tmp_path / "network-snapshot.pkl")
    assert_same(loaded.tensors, AVERAGE)
    assert (loaded.updates, loaded.schedule) == (None, None)
    assert set(emad.migrate.load(tmp_path / "network-snapshot.pkl", key="G").tensors) == set(WEIGHTS)


def test_a_generator_beside_its_networks_is_the_average():
    assert_same(emad.migrate.load({"g": WEIGHTS, "d": WEIGHTS, "g_ema": AVERAGE}).tensors, AVERAGE)


def test_a_module_and_its_count_in_one_tuple_are_an_average_of_yolo():
    loaded = emad.migrate.load({"epoch": 3, "model": MODEL, "ema": (EMA, 7)})
    assert_same(loaded.tensors, AVERAGE)
    assert (loaded.kind, loaded.updates) == ("yolo", 7)


def test_modules_are_taken_as_their_states(tmp_path):
    torch.save(EMA, tmp_path / "whole.pt")
    assert_same(emad.migrate.load(tmp_path / "whole.pt", trust=True).tensors, AVERAGE)
    (tmp_path / "whole.pkl").write_bytes(pickle.dumps(EMA))
    assert_same(emad.migrate.load(tmp_path / "whole.pkl").tensors, AVERAGE)


# What is not known


def test_what_could_be_an_average_is_listed_and_taken_by_its_key(tmp_path):
    state = {"epoch": 3, "nets": {"teacher.v2": {"weights": AVERAGE}, "student": WEIGHTS}, "optimizer": {"state": {}}}
    with pytest.raises(emad.ArgumentError, match=r"'nets\.teacher\.v2\.weights' \(9 tensors\).*--key"):
        emad.migrate.load(state)
    assert_same(emad.migrate.load(state, key="nets.teacher.v2.weights").tensors, AVERAGE)
    with pytest.raises(emad.ArgumentError, match=r"no 'nets\.other'.*nets\.student"):
        emad.migrate.load(state, key="nets.other")
    state = {"emas": [{"std": 0.05, **WEIGHTS}, {"std": 0.1, **AVERAGE}]}
    with pytest.raises(emad.ArgumentError, match=r"'emas\.1' \(9 tensors\)"):
        emad.migrate.load(state)
    assert_same(emad.migrate.load(state, key="emas.1").tensors, AVERAGE)
    with pytest.raises(emad.ArgumentError, match="'state_dict' \\(9 tensors\\)"):
        emad.migrate.load({"state_dict": WEIGHTS, "state_dict_ema": None})
    state = (WEIGHTS, {"ema_params": [list(PARAMETERS.values())], "numbered": {0: AVERAGE["head.bias"]}})
    with pytest.raises(emad.ArgumentError, match=r"'0' \(9 tensors\), '1\.ema_params\.0' \(6 tensors\)"):
        emad.migrate.load(state)
    assert_same(emad.migrate.load(state, key="1.ema_params.0", module=MODEL).tensors, PARAMETERS)
    assert list(emad.migrate.load(state, key="1.numbered").tensors) == ["0"]
    # Which are the averages, if there are no counts?
    state = mmcv(PARAMETERS, dict(MODEL.named_parameters()))
    with pytest.raises(emad.ArgumentError, match=r"each weight twice.*key='state_dict'.*key='state_dict\.ema_'"):
        emad.migrate.load(state)
    assert_same(emad.migrate.load(state, key="state_dict").tensors, PARAMETERS)
    assert_same(
        emad.migrate.load(state, key="state_dict.ema_").tensors, {k: v.detach() for k, v in MODEL.named_parameters()}
    )
    (tmp_path / "notes.txt").write_text("hello there, this is text\n")
    with pytest.raises(emad.ArgumentError, match=r"notes\.txt' is not a torch\.save file"):
        emad.migrate.load(tmp_path / "notes.txt")
    # Weights alone are no average.
    with pytest.raises(emad.ArgumentError, match="'state_dict'"):
        emad.migrate.load(lightning(WEIGHTS))


def test_weights_are_no_average_where_a_training_has_none():
    state = {"model": WEIGHTS, "ema": None, "updates": 0, "epoch": 3}
    assert_same(
        emad.migrate.load({**state, "optimizer": None}).tensors, WEIGHTS
    )  # YOLO has put the average there at the end
    with pytest.raises(emad.ArgumentError, match=r"the checkpoint holds 'model' \(9 tensors\): .*key="):
        emad.migrate.load({**state, "optimizer": {"state": {}}})


def test_an_average_deep_in_a_checkpoint_is_listed():
    """As Composer stores it."""
    averages = {"ema_model": {"named_parameters_dict": PARAMETERS, "named_buffers_dict": {}}}
    checkpoint = {"state": {"model": WEIGHTS, "algorithms": [("EMA", averages)]}, "rng": []}
    with pytest.raises(emad.ArgumentError) as raised:
        emad.migrate.load(checkpoint)
    key = "state.algorithms.0.1.ema_model.named_parameters_dict"
    assert f"'{key}'" in str(raised.value)
    assert_same(emad.migrate.load(checkpoint, key=key).tensors, PARAMETERS)


def test_one_of_several_averages_is_named():
    """As imagen-pytorch stores those of its networks."""
    state = {**prefixed("0.", EMA_PYTORCH), **prefixed("1.", EMA_PYTORCH)}
    for checkpoint, key in (({"model": WEIGHTS, "ema": state}, "ema"), (state, "")):
        with pytest.raises(emad.ArgumentError, match=r"2 EMAs: .*strip='0\.ema_model\.'"):
            emad.migrate.load(checkpoint)
        assert_same(emad.migrate.load(checkpoint, key=key, strip="0.ema_model.").tensors, AVERAGE)


def test_names_without_points_are_told_and_restored(caplog):
    """Of Stable Diffusion's average, if the weights that have them are not beside it."""
    alone = lightning({name: tensor for name, tensor in lit_ema().items() if name.startswith("model_ema.")})
    assert len(emad.migrate.load(alone).tensors) == len(PARAMETERS)
    assert "names have lost their dots" in caplog.text and "module=model" in caplog.text
    caplog.clear()
    assert_same(emad.migrate.load(alone, module=EMA).tensors, PARAMETERS)
    inside = lightning(
        {
            name.replace("model_ema.", "model_ema.net") if name[10:] not in ("decay", "num_updates") else name: tensor
            for name, tensor in alone["state_dict"].items()
        }
    )
    assert_same(emad.migrate.load(inside, module=EMA).tensors, PARAMETERS)
    assert not caplog.records


def test_a_prefix_is_found_by_the_module_or_named():
    state = prefixed("net.", AVERAGE)
    assert_same(emad.migrate.load(state, module=MODEL).tensors, AVERAGE)
    assert_same(emad.migrate.load(state, strip="net.").tensors, AVERAGE)
    alone = {name: tensor for name, tensor in lit_ema().items() if name.startswith("model_ema.")}
    assert_same(emad.migrate.load(alone, module=MODEL).tensors, PARAMETERS)
    with pytest.raises(emad.ArgumentError, match=r"none of the 9 tensors begins with 'model\.'; the first is 'net\."):
        emad.migrate.load(state, strip="model.")


def test_an_average_among_the_weights_is_taken_alone(tmp_path):
    safetensors = pytest.importorskip("safetensors.torch")
    for name in ("stable-diffusion", "lightning-attribute"):
        checkpoint, tensors, updates, _, schedule = CHECKPOINTS[name]
        safetensors.save_file(checkpoint["state_dict"], tmp_path / "whole.safetensors")
        torch.save(checkpoint["state_dict"], tmp_path / "whole.pt")
        for file in ("whole.safetensors", "whole.pt"):
            loaded = emad.migrate.load(tmp_path / file)
            assert_same(loaded.tensors, tensors)
            assert (loaded.updates, loaded.schedule) == (updates, schedule)
    assert_same(emad.migrate.load(tmp_path / "whole.pt", strip="net.").tensors, WEIGHTS)
    # A layer that is called so is no average, and of several none is taken by chance.
    layers = {
        "ema.weight": AVERAGE["head.weight"],
        "head.weight": AVERAGE["head.weight"],
        "ema.scale": AVERAGE["head.bias"],
    }
    assert_same(emad.migrate.load(layers).tensors, layers)
    several = {**prefixed("emas.0.", EMA_PYTORCH), **prefixed("emas.1.", EMA_PYTORCH)}
    with pytest.raises(emad.ArgumentError, match=r"2 EMAs: pass strip='emas\.0\.ema_model\.'"):
        emad.migrate.load(several)
    assert_same(emad.migrate.load(several, strip="emas.1.ema_model.").tensors, AVERAGE)


# The weights and their average in one dictionary, as attributes of one module.
BOTH = {
    "stable-diffusion": (lightning({**lit_ema(), "first_stage_model.w": torch.ones(3)}), PARAMETERS, 7),
    "latent-diffusion-autoencoder": (lightning(lit_ema("")), PARAMETERS, 7),
    "saved-in-its-wrapper": ({"state_dict": prefixed("module.", lit_ema())}, PARAMETERS, 7),
    "mmagic": (
        {"state_dict": {**prefixed("generator.", WEIGHTS), **prefixed("generator_ema.", AVERAGE), "discriminator.w": torch.ones(3)}}, AVERAGE, None,
    ),
    "stable-audio-tools": (
        lightning({
            **prefixed("diffusion.model.", WEIGHTS), "diffusion_ema.initted": torch.tensor(True), "diffusion_ema.step": torch.tensor(7),
            **prefixed("diffusion_ema.ema_model.", AVERAGE),
        }), AVERAGE, 7,
    ),
    "inner-attribute": ({"state_dict": {**prefixed("net.unet.", WEIGHTS), **prefixed("net.ema_unet.", AVERAGE)}}, AVERAGE, None),
    "joined-names": (
        {"state_dict": {**prefixed("model.", WEIGHTS), **{f"model_ema.{name.replace('.', '_')}": value for name, value in PARAMETERS.items()}}},
        PARAMETERS, None,
    ),
    "some-other-tensors": ({"state_dict": {**prefixed("net.", PARAMETERS), **prefixed("net_ema.", AVERAGE)}}, AVERAGE, None),
    "averaged-model": ({"state_dict": {**prefixed("net.", WEIGHTS), **prefixed("swa_model.", averaged_model())}}, AVERAGE, 7),
}  # fmt: skip


@pytest.mark.parametrize("kind", BOTH)
def test_weights_and_average_in_one_dictionary_are_never_mixed(kind):
    """Nor if a key names the dictionary; with a prefix either is taken."""
    checkpoint, tensors, updates = BOTH[kind]
    for key in ("", "state_dict"):
        loaded = emad.migrate.load(checkpoint, key=key)
        assert_same(loaded.tensors, tensors)
        assert loaded.updates == updates


@pytest.mark.parametrize("mark", ["{}{}_ema", "{}{}.ema", "{}ema_{}"])
def test_averages_that_lie_beside_each_weight_are_taken_alone(tmp_path, mark):
    def called(name):
        outer, point, own = name.rpartition(".")
        return mark.format(outer + point, own)

    for weights, averages in ((WEIGHTS, PARAMETERS), ({"weight": torch.zeros(2)}, {"weight": torch.ones(2)})):
        both = {**weights, **{called(name): value for name, value in averages.items()}}
        torch.save(both, tmp_path / "both.pt")
        for source, key in ((both, ""), (tmp_path / "both.pt", ""), ({"state_dict": both}, ""), ({"net": both}, "net")):
            assert_same(emad.migrate.load(source, key=key).tensors, {**weights, **averages})


LAYERS = {
    f"{layer}.weight": torch.full((2,), float(number)) for number, layer in enumerate(["conv1", "conv2", "head.fc"])
}


@pytest.mark.parametrize("mark", ["{}_ema", "{}.ema", "ema_{}"])
@pytest.mark.parametrize("wrapper", ["", "module."])
def test_the_averages_of_layers_are_taken_together(mark, wrapper):
    """By the names of the weights; what has no average is left out."""
    averages = {}
    for name, value in LAYERS.items():
        outer, point, layer = name[: -len(".weight")].rpartition(".")
        averages[f"{outer}{point}{mark.format(layer)}.weight"] = value + 0.5
    state = prefixed(wrapper, {**LAYERS, "bias": torch.ones(1), **averages})
    for source in (state, {"state_dict": state}, lightning(state)):
        assert_same(emad.migrate.load(source).tensors, {name: value + 0.5 for name, value in LAYERS.items()})
    one = {name: value for name, value in state.items() if name[len(wrapper) :] not in list(averages)[1:]}
    assert list(emad.migrate.load(one).tensors) == ["conv1.weight"]


def test_a_numbered_average_gets_the_names_of_the_weights():
    """If these lie in their order, which safetensors files do not keep; else a module tells them."""
    module = torch.nn.Sequential(torch.nn.Linear(2, 2), torch.nn.Linear(2, 2))
    weights = module.state_dict()
    expected = {name: value + 1 for name, value in weights.items()}
    numbered = {str(number): value for number, value in enumerate(expected.values())}
    assert_same(
        emad.migrate.load({"model": weights, "ema": {"shadow": dict(enumerate(expected.values()))}}).tensors, expected
    )
    both = {**weights, **prefixed("ema.", numbered)}
    assert_same(emad.migrate.load(both).tensors, expected)
    both = dict(sorted(both.items()))
    with pytest.raises(emad.ArgumentError, match=r"'ema\.\*', which is probably an EMA.* strip='ema\.', module=model"):
        emad.migrate.load(both)
    assert_same(emad.migrate.load(both, strip="ema.", module=module).tensors, expected)


def test_a_weight_without_an_average_is_left_out_and_named(caplog):
    weights = {name: torch.zeros(2) for name in ("a.weight", "a.bias", "b.weight", "b.running_mean")}
    averages = {name: torch.ones(2) for name in ("a.weight", "a.bias")}
    both = {**weights, **{f"{name}_ema": value for name, value in averages.items()}}
    assert_same(emad.migrate.load(both).tensors, {**averages, "b.running_mean": torch.zeros(2)})
    assert "has no EMA of them: 'b.weight'" in caplog.text
    for part in (lit_ema(), {**prefixed("model.", WEIGHTS), **prefixed("model_ema.", AVERAGE)}):
        caplog.clear()
        emad.migrate.load(part)
        assert not caplog.records
        emad.migrate.load(
            {
                **part,
                "text_encoder.positions": torch.ones(3),
                **{f"text_encoder.{i}.weight": torch.ones(3) for i in range(5)},
            }
        )
        assert (
            "has no EMA of them: 'text_encoder.0.weight', 'text_encoder.1.weight', "
            "'text_encoder.2.weight' and 2 more" in caplog.text
        )


def test_several_averages_of_the_same_weights_are_asked_for(caplog):
    state = {**prefixed("net.", WEIGHTS), **prefixed("ema_fast.", AVERAGE), **prefixed("ema_slow.", AVERAGE)}
    with pytest.raises(
        emad.ArgumentError, match=r"several EMAs of the same weights\. Choose .*'ema_fast\.', 'ema_slow\.'"
    ):
        emad.migrate.load(state)
    assert_same(emad.migrate.load(state, strip="ema_slow.").tensors, AVERAGE)
    for checkpoint in ({"state_dict": state}, lightning(state)):
        with pytest.raises(emad.ArgumentError, match=r"key='state_dict', strip= \(--strip\)"):
            emad.migrate.load(checkpoint)
        assert_same(emad.migrate.load(checkpoint, key="state_dict", strip="ema_slow.").tensors, AVERAGE)
    state = {
        **prefixed("G.", WEIGHTS),
        **prefixed("D.", WEIGHTS),
        **prefixed("D_ema.", WEIGHTS),
        **prefixed("G_ema.", AVERAGE),
    }
    assert_same(emad.migrate.load(state).tensors, AVERAGE)
    assert "'G_ema.*' was loaded, and the checkpoint's other EMAs were left out: 'D_ema.*'" in caplog.text
    assert_same(emad.migrate.load({"G": WEIGHTS, "G_ema": AVERAGE, "D_ema": WEIGHTS}).tensors, AVERAGE)
    assert "other EMAs were left out. To load another, set key= (--key) to one of 'D_ema'" in caplog.text


def test_the_way_out_that_is_named_for_weights_without_a_checkpoint_works(tmp_path):
    both = mmcv(PARAMETERS, dict(MODEL.named_parameters()))["state_dict"]
    with pytest.raises(emad.ArgumentError, match=r"torch\.save\(\{'state_dict': tensors\}, 'new.pt'\)"):
        emad.migrate.load(both)
    torch.save({"state_dict": both}, tmp_path / "both.pt")
    assert_same(emad.migrate.load(tmp_path / "both.pt", key="state_dict").tensors, PARAMETERS)


def test_a_prefix_chooses_between_weights_and_average():
    checkpoint = lightning({**lit_ema(), "first_stage_model.w": torch.ones(3)})
    for strip, tensors in (
        ("model.", WEIGHTS),
        ("model", WEIGHTS),
        ("model_ema.", PARAMETERS),
        ("model_ema", PARAMETERS),
    ):
        assert_same(emad.migrate.load(checkpoint, key="state_dict", strip=strip).tensors, tensors)


def test_a_teacher_beside_its_student_needs_a_choice(caplog):
    """Nothing says whether it is an average, or a model of its own."""
    state = {**prefixed("student.backbone.", WEIGHTS), **prefixed("teacher.backbone.", AVERAGE), "queue": torch.ones(3)}
    for source, key in (({"model": state}, "model"), (state, "")):
        with pytest.raises(emad.ArgumentError, match=rf"9 tensors appear twice.*strip='teacher\.'.*key='{key}\.'"):
            emad.migrate.load(source, key=key)
        assert_same(emad.migrate.load(source, key=f"{key}.").tensors, state)
    caplog.clear()
    assert_same(emad.migrate.load({"model": state}, key="model", strip="teacher.backbone").tensors, AVERAGE)
    assert_same(emad.migrate.load({"model": state}, "state-dict", key="model").tensors, state)
    assert not caplog.records


def test_numbers_beside_tensors_are_left_out_and_other_tensors_are_not():
    assert_same(emad.migrate.load({**AVERAGE, "epoch": 3, "arch": "resnet18", "classes": ["a", "b"]}).tensors, AVERAGE)
    state = {"ema": {"backbone": AVERAGE, "scale": torch.ones(1)}}
    with pytest.raises(
        emad.ArgumentError, match=r"the checkpoint holds 'ema\.backbone' \(9 tensors\), 'ema' \(1 tensor\)"
    ):
        emad.migrate.load(state, key="ema")


def test_layers_that_are_called_as_averages_are_no_average():
    """Such as those of an attention with that name: all are taken."""
    layer = {"conv.weight": torch.ones(2, 2), "conv.bias": torch.ones(2)}
    state = {
        **WEIGHTS,
        **prefixed("neck.ema.", layer),
        **{name: value for n in range(10) for name, value in prefixed(f"neck.{n}.", layer).items()},
    }
    for found in (emad.migrate.load(state), emad.migrate.load({"net": state}, key="net")):
        assert_same(found.tensors, state)


def test_a_layer_called_module_is_none_of_a_wrapper():
    state = {"w": torch.ones(2), "module.w": torch.zeros(2)}
    for own in (state, prefixed("module.", state)):  # saved in its wrapper
        assert_same(emad.migrate.load(own).tensors, state)
    with pytest.raises(
        emad.ManifestError, match=r"'w' and '_orig_mod\.w' of the state are both 'w'.*delete or rename one"
    ):
        emad.migrate.load({"w": torch.ones(2), "_orig_mod.w": torch.ones(2)})


def test_counts_and_schedules_are_read_as_everywhere(tmp_path, capsys):
    """By the functions that settings and emactl use."""
    torch.save(AVERAGE, tmp_path / "state.pt")
    wanted = "diffusers: decay=.99, use_ema_warmup=True"
    command = [
        str(tmp_path / "state.pt"),
        "--to",
        "diffusers",
        "-o",
        str(tmp_path / "out.pt"),
        "--schedule",
        wanted,
        "--updates",
    ]
    assert emad.migrate.main([*command, "1e5"]) == 1  # it holds no list of parameters
    state = emad.migrate.export(PARAMETERS, "diffusers", module=EMA, updates=5, schedule=wanted)
    assert (state["decay"], state["use_ema_warmup"]) == (0.99, True)
    with pytest.raises(SystemExit):
        emad.migrate.main([*command, "10,000"])
    assert "numbers are written without commas" in capsys.readouterr().err
    assert [check_device_buffer(size) for size in (5, "auto", "2G", "1.5 MiB")] == [5, "auto", 2 << 30, 3 << 19]
    with pytest.raises(emad.ArgumentError, match="'lots' is not a size such as 512M"):
        check_device_buffer("lots")


# Several files


def test_all_files_of_a_model_are_read(tmp_path):
    safetensors = pytest.importorskip("safetensors.torch")
    files = [f"model-0000{number}-of-00002.safetensors" for number in (1, 2)]
    weight_map = {name: files[index % 2] for index, name in enumerate(AVERAGE)}
    for file in files:
        safetensors.save_file({name: AVERAGE[name] for name in AVERAGE if weight_map[name] == file}, tmp_path / file)
    (tmp_path / "model.safetensors.index.json").write_text(json.dumps({"weight_map": weight_map}))
    for path in (tmp_path, tmp_path / "model.safetensors.index.json", tmp_path / files[0], tmp_path / files[1]):
        assert_same(emad.migrate.load(path).tensors, AVERAGE)
    (tmp_path / files[1]).unlink()
    for path in (tmp_path, tmp_path / files[0]):
        with pytest.raises(
            emad.ArgumentError, match="2 files, but these are missing: model-00002-of-00002.safetensors"
        ):
            emad.migrate.load(path)


def test_tensors_that_an_index_names_are_there_or_missed(tmp_path):
    safetensors = pytest.importorskip("safetensors.torch")
    file = tmp_path / "model-00001-of-00001.safetensors"
    safetensors.save_file(dict(list(AVERAGE.items())[2:]), file)
    (tmp_path / "model.safetensors.index.json").write_text(
        json.dumps({"weight_map": dict.fromkeys(AVERAGE, file.name)})
    )
    with pytest.raises(emad.ArgumentError, match="lacks 2 of 9 tensors"):
        emad.migrate.load(tmp_path)
    assert len(emad.migrate.load(file).tensors) == 7
    *kept, tied = AVERAGE
    safetensors.save_file({name: AVERAGE[name] for name in kept}, file, {tied: kept[0]})
    assert tied not in emad.migrate.load(tmp_path).tensors


def test_the_average_in_a_checkpoint_s_folder_is_taken(tmp_path):
    """The weights beside it are those that are trained."""
    safetensors = pytest.importorskip("safetensors.torch")
    safetensors.save_file(WEIGHTS, tmp_path / "model.safetensors")
    torch.save({"last_epoch": 3}, tmp_path / "custom_checkpoint_0.pkl")
    assert_same(emad.migrate.load(tmp_path).tensors, WEIGHTS)
    torch.save({"ema": AVERAGE, "updates": 7}, tmp_path / "custom_checkpoint_1.pkl")
    loaded = emad.migrate.load(tmp_path)
    assert_same(loaded.tensors, AVERAGE)
    assert loaded.updates == 7
    (tmp_path / "ema").mkdir()
    told = {"emad.updates": "9", "emad.schedule": "swa"}  # as `emactl export --like` does
    safetensors.save_file(prefixed("module.", AVERAGE), tmp_path / "ema" / "model.safetensors", told)
    loaded = emad.migrate.load(tmp_path)
    assert_same(loaded.tensors, AVERAGE)
    assert (loaded.updates, loaded.schedule) == (9, "swa")
    assert_same(emad.migrate.load(tmp_path / "model.safetensors").tensors, WEIGHTS)
    (tmp_path / "ema").rename(tmp_path / "unet_ema")
    assert_same(emad.migrate.load(tmp_path).tensors, AVERAGE)
    (tmp_path / "text_ema").mkdir()
    safetensors.save_file(AVERAGE, tmp_path / "text_ema" / "model.safetensors")
    with pytest.raises(emad.ArgumentError, match="several EMAs: name one of text_ema, unet_ema"):
        emad.migrate.load(tmp_path)


@pytest.mark.parametrize(
    ("file", "state"),
    [
        ("model_1.safetensors", AVERAGE), ("pytorch_model_1.bin", AVERAGE), ("custom_checkpoint_0.pkl", AVERAGE),
        ("custom_checkpoint_0.pkl", {"decay": 0.9, "shadow": list(AVERAGE.values())}),
    ],
)  # fmt: skip
def test_raw_weights_of_accelerate_are_not_taken_in_silence(tmp_path, file, state):
    safetensors = pytest.importorskip("safetensors.torch")
    safetensors.save_file(WEIGHTS, tmp_path / "model.safetensors")
    torch.save({}, tmp_path / "optimizer.bin")
    with pytest.raises(emad.ArgumentError, match="its raw weights.*model.safetensors"):
        emad.migrate.load(tmp_path)
    assert_same(emad.migrate.load(tmp_path / "model.safetensors").tensors, WEIGHTS)
    (safetensors.save_file if file.endswith("safetensors") else torch.save)(state, tmp_path / file)
    with pytest.raises(emad.ArgumentError, match="name one of") as refusal:
        emad.migrate.load(tmp_path)
    assert file in str(refusal.value) and "model.safetensors" in str(refusal.value)


def test_an_import_without_names_says_how_to_get_them(client, name, caplog):
    model = torch.nn.Linear(2, 2)
    state = {"decay": 0.9, "num_updates": 3, "shadow_params": [parameter.detach() for parameter in model.parameters()]}
    emad.migrate.start(client, name, emad.migrate.load(state, module=model))
    assert "param.0" not in caplog.text
    emad.migrate.start(client, name, emad.migrate.load(state))
    assert "param.0" in caplog.text and "module=model" in caplog.text


@pytest.mark.parametrize("name", ["model_ema.safetensors", "ema.safetensors", "model.ema.safetensors"])
def test_the_average_among_a_folder_s_models_is_taken(tmp_path, name):
    safetensors = pytest.importorskip("safetensors.torch")
    safetensors.save_file(WEIGHTS, tmp_path / "model.safetensors")
    safetensors.save_file(AVERAGE, tmp_path / name)
    safetensors.save_file(WEIGHTS, tmp_path / name.replace(".safetensors", ".fp16.safetensors"))
    torch.save(WEIGHTS, tmp_path / name.replace(".safetensors", ".bin"))
    assert_same(emad.migrate.load(tmp_path).tensors, AVERAGE)
    safetensors.save_file(AVERAGE, tmp_path / "model_ema_0.9999.safetensors")
    with pytest.raises(emad.ArgumentError, match="several EMAs: name one of"):
        emad.migrate.load(tmp_path)


def test_a_file_of_another_training_is_no_part(tmp_path):
    for fold, state in enumerate((AVERAGE, WEIGHTS), 1):
        torch.save({"ema": state, "updates": 7}, tmp_path / f"fold-{fold}-of-2.pt")
    assert_same(emad.migrate.load(tmp_path / "fold-1-of-2.pt").tensors, AVERAGE)


@pytest.mark.parametrize("has_index", [True, False])
def test_a_variant_in_several_files_is_read(tmp_path, has_index):
    safetensors = pytest.importorskip("safetensors.torch")
    files = [f"diffusion_pytorch_model.fp16-0000{number}-of-00002.safetensors" for number in (1, 2)]
    for index, file in enumerate(files):
        safetensors.save_file(dict(list(AVERAGE.items())[index::2]), tmp_path / file)
    if has_index:
        weight_map = {name: files[index % 2] for index, name in enumerate(AVERAGE)}
        (tmp_path / "diffusion_pytorch_model.safetensors.index.fp16.json").write_text(
            json.dumps({"weight_map": weight_map})
        )
    (tmp_path / "config.json").write_text(
        json.dumps(
            {
                **dict.fromkeys(("decay", "min_decay", "power", "inv_gamma"), 0.5),
                "optimization_step": 7,
                "update_after_step": 0,
                "use_ema_warmup": True,
            }
        )
    )
    loaded = emad.migrate.load(tmp_path)
    assert_same(loaded.tensors, AVERAGE)
    assert loaded.updates == 7


def test_variants_are_read_or_named(tmp_path):
    safetensors = pytest.importorskip("safetensors.torch")
    safetensors.save_file(AVERAGE, tmp_path / "model.fp16.safetensors")
    assert_same(emad.migrate.load(tmp_path).tensors, AVERAGE)
    safetensors.save_file(WEIGHTS, tmp_path / "model.non_ema.safetensors")
    with pytest.raises(emad.ArgumentError, match=r"name one of model\.fp16\.safetensors, model\.non_ema\.safetensors"):
        emad.migrate.load(tmp_path)
    assert_same(emad.migrate.load(tmp_path / "model.non_ema.safetensors").tensors, WEIGHTS)


def test_weights_are_not_taken_if_an_average_may_lie_beside_them(tmp_path):
    safetensors = pytest.importorskip("safetensors.torch")
    safetensors.save_file(WEIGHTS, tmp_path / "model.safetensors")
    torch.save(AVERAGE, tmp_path / "ema_model.pt")
    with pytest.raises(emad.ArgumentError, match=r"name one of ema_model\.pt, model\.safetensors"):
        emad.migrate.load(tmp_path)
    assert_same(emad.migrate.load(tmp_path / "ema_model.pt").tensors, AVERAGE)


ONE, TWO = torch.ones(2), torch.full((2,), 2.0)
LAYER, WEIGHTS_OF_TWO = {"n_averaged": torch.tensor(7), "module.weight": TWO}, {"a.weight": ONE, "b.weight": ONE}
EDGES = [  # A state, the arguments of load(), and the tensors and the count that it finds. The EMA's values are TWO.
    ({"ema_w": TWO, "w": ONE}, {}, ["w"], None),
    ({"w_ema": TWO, "w": ONE}, {}, ["w"], None),
    ({"net.xab": ONE, "net.a.b": ONE, "model_ema.ab": TWO, "model_ema.decay": ONE[0],
      "model_ema.num_updates": LAYER["n_averaged"]}, {}, ["a.b"], 7),
    (WEIGHTS_OF_TWO | prefixed("a_ema.", LAYER) | prefixed("b_ema.", LAYER), {}, [*WEIGHTS_OF_TWO], 7),
    (mmcv({"a.w": ONE, "a.x": TWO}, {"a.w": TWO}), {"key": "state_dict.ema_"}, ["a.w", "a.x"], None),
    (types.SimpleNamespace(state_dict=lambda: {"w": TWO}), {}, ["w"], None),
    ({"own": torch.nn.ParameterDict({"w": torch.nn.Parameter(TWO)})}, {"key": "own"}, ["w"], None),
]  # fmt: skip


@pytest.mark.parametrize(("state", "options", "names", "updates"), EDGES, ids=map(str, range(len(EDGES))))
def test_the_smallest_average_of_each_form_is_found(tmp_path, state, options, names, updates):
    sources = [state]
    if isinstance(state, dict) and not options:
        sources += [tmp_path / "model.safetensors", tmp_path]
        pytest.importorskip("safetensors.torch").save_file({key: one.clone() for key, one in state.items()}, sources[1])
    for source in sources:
        loaded = emad.migrate.load(source, **options)
        assert_same(loaded.tensors, dict.fromkeys(names, TWO))
        assert loaded.updates == updates


@pytest.mark.parametrize(("weights", "names"), [({"b": ONE, "a": ONE}, "ba"), ({"a": ONE, "b": ONE}, "01")])
def test_a_list_is_named_only_by_weights_that_were_not_sorted(weights, names):
    assert list(name_by({"0": TWO, "1": TWO}, weights)) == list(names)


@pytest.mark.parametrize("updates", [0, 1])
def test_a_state_for_ema_pytorch_is_initialized_from_its_first_update(tmp_path, updates):
    emad.migrate.save(AVERAGE, "ema-pytorch", tmp_path / "ema.pt", updates=updates)
    state = torch.load(tmp_path / "ema.pt")
    assert (state["step"], state["initted"]) == (updates, updates > 0)
