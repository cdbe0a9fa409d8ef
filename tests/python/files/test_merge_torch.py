"""emactl merge and emad.merge with files of torch.save and directories of torch.distributed.checkpoint."""

import argparse
import copy
import enum
import functools
import json
import logging
import os
import pickle
import random
import signal
import subprocess
import sys
import warnings
import zipfile

import emad
import emad.migrate
import emad.torch
import numpy
import pytest
import torch
import torchscript
from conftest import WAIT_SECONDS
from emad._files import tensor_means
from emad._files.torch_files import map_safetensors

USAGE, DATA, NO_INPUT, CANNOT_CREATE = 64, 65, 66, 73
FORMATS = pytest.mark.parametrize("is_zip", [True, False], ids=["zip", "old-format"])


class Split(enum.Enum):
    TRAIN = 1


class Witness:
    """Makes a directory when it is unpickled."""

    def __reduce__(self):
        return os.makedirs, ("ran", 0o700, True)


class Factory:
    """Its pickle calls what getattr has returned."""

    @classmethod
    def make(cls):
        return cls()

    def __reduce__(self):
        return Factory.make, ()


@pytest.fixture(autouse=True)
def in_own_directory(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("EMAD_PYTHON", sys.executable)
    torch.manual_seed(0)


def network():
    model = torch.nn.Sequential(torch.nn.Linear(4, 3), torch.nn.BatchNorm1d(3))
    for _ in range(int(torch.randint(1, 9, ()))):
        model(torch.randn(5, 4)).square().sum().backward()
    return model


def checkpoint(step):
    model = network()
    optimizer = torch.optim.Adam(model.parameters())
    optimizer.step()
    rest = {"step": step, "loss": torch.rand(()), "args": argparse.Namespace(), "sizes": {Split.TRAIN: step}}
    rest["factory"] = Factory()
    return {"model": model.state_dict(), "ema": network().state_dict(), "optimizer": optimizer.state_dict(), **rest}


def save(states, is_zip=True, names=None):
    names = names or [f"{number}.pt" for number in range(len(states))]
    for state, name in zip(states, names):
        os.makedirs(os.path.dirname(name) or ".", exist_ok=True)
        torch.save(state, name, _use_new_zipfile_serialization=is_zip)
    return list(names)


def load(path):
    return map_safetensors(path)[0] if path.endswith(".safetensors") else torch.load(path, weights_only=False)


def assert_mean(found, states, weights=None):
    weights = weights or [1 / len(states)] * len(states)
    assert found.keys() == states[-1].keys()
    for name, newest in states[-1].items():
        expected = newest
        if newest.is_floating_point() or newest.is_complex():
            wide = torch.complex128 if newest.is_complex() else torch.float64
            expected = sum(state[name].to(wide) * weight for state, weight in zip(states, weights)).to(newest.dtype)
        torch.testing.assert_close(found[name], expected, rtol=0, atol=1e-15, equal_nan=True)


def assert_refused(files, kind, match, output="merged.pt", **options):
    before = set(os.listdir())
    with pytest.raises(kind, match=match):
        emad.merge(files, output, **options)
    assert set(os.listdir()) == before


@FORMATS
def test_each_copy_of_the_weights_gets_its_own_mean_and_the_rest_is_the_newest(is_zip, caplog):
    states = [checkpoint(step) for step in (10, 20, 30)]
    files = save(states, is_zip, ["c.pth.tar", "a.pth.tar", "b.pth.tar"])
    with caplog.at_level(logging.INFO, "emad"):
        made = emad.merge(sorted(files), "merged.pth.tar", shape="minus-sqrt")
    assert [(part.path, part.step) for part in made.parts] == list(zip(files, (10, 20, 30)))
    assert made.by_step and made.bytes == os.path.getsize("merged.pth.tar") and "'model', 'ema'" in caplog.text
    merged, weights = load("merged.pth.tar"), [((i + 1) / 3) ** 0.5 - (i / 3) ** 0.5 for i in range(3)]
    for key in ("model", "ema"):
        assert_mean(merged[key], [state[key] for state in states], weights)
    torch.testing.assert_close(merged["optimizer"]["state"], states[-1]["optimizer"]["state"], rtol=0, atol=0)
    assert all(merged[key] == states[-1][key] for key in ("step", "loss", "args", "sizes"))
    assert not is_zip or zipfile.ZipFile("merged.pth.tar").testzip() is None


def test_both_checksums_of_an_entry_are_renewed():
    emad.merge(save([{"weight": torch.rand(9)} for _ in range(2)]), "merged.pt")
    with zipfile.ZipFile("merged.pt") as archive, open("merged.pt", "rb") as file:
        entry = next(entry for entry in archive.infolist() if entry.filename.endswith("data/0"))
        assert file.read().count(entry.CRC.to_bytes(4, "little")) == 2 and archive.testzip() is None


def test_a_key_narrows_what_is_averaged():
    states = [checkpoint(step) for step in range(2)]
    files, emas = save(states), [state["ema"] for state in states]
    emad.merge(files, "merged.pt", key="ema")
    assert_mean(load("merged.pt")["ema"], emas)
    assert_mean(load("merged.pt")["model"], [states[-1]["model"]])
    emad.merge(files, "ema.safetensors", key="ema")
    assert_mean(load("ema.safetensors"), emas)
    emad.merge(files, "layer.safetensors", key="ema.0")
    assert_mean(load("layer.safetensors"), [{name: ema[f"0.{name}"] for name in ("weight", "bias")} for ema in emas])
    assert_refused(files, emad.ArgumentError, "'model', 'ema'", "both.safetensors")
    assert_refused(files, emad.ArgumentError, "no tensors under 'net'.*'model'", key="net")


def test_weights_are_found_by_their_shapes_and_a_replay_buffer_is_left_alone():
    def state_of(step):
        model = network()
        shadow = [one.detach() + 1 for one in model.parameters()]
        logs = {"replay_buffer": {"weight": torch.rand(step, 4)}, "rollouts": {"states": torch.rand(step, 7)}}
        return {"policy": model.state_dict(), "smoothed": {"values": shadow}, "losses": torch.rand(step), **logs}

    states = [state_of(step) for step in (5, 6)]
    with pytest.warns(emad.ResumeWarning, match="not averaged.*'rollouts'"):
        emad.merge(save(states), "merged.pt")
    merged = load("merged.pt")
    found, *lists = (dict(enumerate(state["smoothed"]["values"])) for state in (merged, *states))
    assert_mean(found, lists)
    for key in ("replay_buffer", "rollouts", "losses"):
        torch.testing.assert_close(merged[key], states[-1][key], rtol=0, atol=0)


ENTRIES = [  # An entry beside a model whose shapes are (3, 4) and (3,), the key to merge, and whether it is averaged.
    (["net", "gain"], (2,), None, True),
    (["net", "loss"], (1,), None, False),
    (["statistics", "mean"], (3,), None, False),
    (["statistics", "copy"], (3, 4), None, True),
    (["optimizer.state.exp_avg.weight"], (3, 4), None, False),
    (["loss"], (), ".", True),
    (["model", "optimizer", "moment"], (3, 4), "model", False),
    (["model", "optimizer", "moment"], (3, 4), "model.optimizer", True),
]


@pytest.mark.parametrize(("path", "shape", "key", "is_averaged"), ENTRIES)
def test_an_entry_is_averaged_if_it_is_a_weight_or_the_key_names_it(path, shape, key, is_averaged):
    def holder(state):
        return functools.reduce(lambda part, name: part.setdefault(name, {}), path[:-1], state)

    states = [{"model": network().state_dict()} for _ in range(2)]
    for state, value in zip(states, (1.0, 3.0)):
        holder(state)[path[-1]] = torch.full(shape, value)
    emad.merge(save(states), "merged.pt", key=key)
    assert holder(load("merged.pt"))[path[-1]].equal(torch.full(shape, 2.0 if is_averaged else 3.0))


EMPTY, ZERO_3 = torch.ones(0), {"ds_config": {"zero_optimization": {"stage": 3}}}
WHOLE_FILES = [  # The contents of a file, as a function of its step, and whether they can be merged.
    (lambda step: {"param_groups": [], "state": {0: {"exp_avg": torch.rand(2, 2)}}}, False),
    (lambda step: {"a.weight": EMPTY, "norm.weight": torch.rand(2)}, False),
    (lambda step: {"a.weight": EMPTY, "b.weight": torch.rand(2, 2)}, True),
    (lambda step: {"a.weight": EMPTY, "b.weight": torch.rand(2, 2), **ZERO_3}, False),
    (lambda step: {"weight": torch.rand(2), "codes": torch.full((2, 2), step, dtype=torch.int8)}, False),
    (lambda step: {"weight": torch.rand(2), "codes": torch.full((2,), step, dtype=torch.int8)}, True),
    (lambda step: {"weight": torch.rand(2), "codes": torch.full((2, 2), step)}, True),
]


@pytest.mark.parametrize(("state_of", "is_merged"), WHOLE_FILES, ids=map(str, range(len(WHOLE_FILES))))
def test_optimizers_placeholders_and_quantized_codes_are_no_weights(state_of, is_merged):
    states = [state_of(step) for step in range(2)]
    if is_merged:
        emad.merge(save(states), "merged.pt")
        assert_mean(load("merged.pt"), states)
    else:
        assert_refused(save(states), emad.ManifestError, None)


def test_a_parameter_beside_the_model_is_averaged_and_a_loss_is_not():
    def state_of(value):
        scalars = {"log_alpha": torch.nn.Parameter(torch.tensor(value)), "loss": torch.tensor(value)}
        return {"model": network().state_dict(), **scalars}

    emad.merge(save([state_of(1.0), state_of(3.0)]), "merged.pt")
    assert (load("merged.pt")["log_alpha"].item(), load("merged.pt")["loss"].item()) == (2, 3)


@pytest.mark.parametrize("odd", [numpy.ones((2, 2)), torch.eye(2).to_sparse()], ids=["numpy", "sparse"])
def test_arrays_that_cannot_be_averaged_are_named(odd):
    with pytest.warns(emad.ResumeWarning, match="'model.odd'.*cannot be averaged"):
        emad.merge(save([{"model": {"weight": torch.rand(2), "odd": odd}}] * 2), "merged.pt")


@FORMATS
@pytest.mark.filterwarnings("ignore::UserWarning")
def test_a_pickled_module_is_merged_and_no_code_runs(is_zip):
    models = [network().half() for _ in range(2)]
    emad.merge(save([{"model": None, "ema": model, "witness": Witness()} for model in models], is_zip), "merged.pt")
    assert not os.path.exists("ran")
    assert_mean(load("merged.pt")["ema"].state_dict(), [model.state_dict() for model in models])
    assert os.path.exists("ran")


def laid_out(values, chance):
    """The same values, with other strides and maybe inside a larger storage."""
    order = chance.sample(range(values.ndim), values.ndim)
    step, margin = chance.choice([1, 1, 2]), chance.choice([0, 0, 3])
    storage = torch.full([values.shape[axis] * step + margin for axis in order], 7).to(values.dtype)
    view = storage[tuple(slice(margin, None, step) for _ in order)] if order else storage
    return view.permute([order.index(axis) for axis in range(values.ndim)]).copy_(values), storage


@pytest.mark.parametrize("seed", range(8))
def test_any_dtype_and_layout_gives_the_mean_and_touches_nothing_else(seed, monkeypatch):
    monkeypatch.setattr(tensor_means, "_PIECE_ELEMENTS", 40 if seed % 3 else 3)
    monkeypatch.setattr(tensor_means, "_GAP_ELEMENTS", seed // 2)
    chance = random.Random(seed)
    dtypes = [torch.float64, torch.float32, torch.float16, torch.bfloat16, torch.int64, torch.bool]
    outputs = ["merged.pt", "merged.safetensors"] if seed < 6 else ["merged.pt"]
    dtypes += [] if len(outputs) > 1 else [torch.complex64, torch.complex128]
    kinds = [(dtype, [chance.choice([0, 1, 3, 4, 5, 5]) for _ in range(chance.randrange(4))]) for dtype in dtypes * 2]
    states = []
    for _ in range(2):
        pairs = [laid_out((4 * torch.randn(shape)).to(dtype), chance) for dtype, shape in kinds]
        model = {f"p{number}": view for number, (view, _) in enumerate(pairs)}
        model["weight"] = model["tied.weight"] = torch.randn(3, 3)
        model["expanded"] = torch.randn(3).expand(20, 3)
        states.append({"model": model, "optimizer": {"flat": [storage for _, storage in pairs]}})
    files = save(states, is_zip=seed % 2 == 0)
    for output in outputs:
        emad.merge(files, output)
        assert_mean(load(output).get("model", load(output)), [state["model"] for state in states])
    merged = load("merged.pt")
    assert merged["model"]["weight"].data_ptr() == merged["model"]["tied.weight"].data_ptr()
    for number in range(len(kinds)):
        merged["model"][f"p{number}"].copy_(states[-1]["model"][f"p{number}"])
    torch.testing.assert_close(merged["optimizer"], states[-1]["optimizer"], rtol=0, atol=0)


@pytest.mark.parametrize("output", ["merged.pt", "merged.safetensors"])
@pytest.mark.parametrize("shape", [(300, 200), (5000, 12), (12, 5000), (40, 50, 30)])
def test_transposed_weights_are_read_about_once(shape, output, monkeypatch):
    axes, sizes, pread = list(reversed(range(len(shape)))), [], os.pread
    states = [{"weight": torch.randn(shape)}, {"weight": torch.randn(shape[::-1]).permute(axes)}]
    files = save(states)
    monkeypatch.setattr(tensor_means, "_PIECE_ELEMENTS", 1 << 12)
    monkeypatch.setattr(os, "pread", lambda file, size, offset: sizes.append(size) or pread(file, size, offset))
    emad.merge(files, output)
    assert_mean(load(output), states)
    expected = 3 if output.endswith(".pt") else 2  # A copy is read back for its checksums.
    assert sum(sizes) / os.path.getsize(files[0]) == pytest.approx(expected, rel=0.1)
    assert sum(sizes) / len(sizes) > 100


def test_a_dtype_converts_the_weights_alone():
    states = [{"weight": torch.randn(9).bfloat16(), "count": torch.tensor(step)} for step in range(2)]
    files = save(states)
    emad.merge(files, "wide.safetensors", dtype="f32")
    assert_mean(load("wide.safetensors"), [{**state, "weight": state["weight"].float()} for state in states])
    assert_refused(files, emad.ArgumentError, "merged.safetensors", dtype="f32")
    large = save([{"weight": torch.full((2,), 1e6)}] * 2)
    assert_refused(large, emad.LimitError, "too large for F16", "merged.safetensors", dtype="f16")


@pytest.mark.parametrize(
    ("names", "facts", "order"),
    [
        ("abc", [{"epoch": 0, "global_step": step} for step in (3, 1, 2)], "bca"),
        ("abc", [{"global_step": 0, "epoch": epoch} for epoch in (3, 1, 2)], "bca"),
        ("abc", [{"meta": {"iter": torch.tensor(step)}} for step in (3, 1, 2)], "bca"),
        ("abc", [{"epoch": numpy.int64(epoch)} for epoch in (3, 1, 2)], "bca"),
        (["e10", "e8", "e9"], [{}, {"step": 1}, {}], ["e8", "e9", "e10"]),
        (["b10", "b9", "b11"], [{"epoch": 1}, {"epoch": 1}, {"epoch": 0}], ["b11", "b9", "b10"]),
        ("cab", [{}] * 3, "cab"),
        ("ab", [{"step": torch.tensor([3, 4])}, {"step": torch.tensor([1, 2])}], "ab"),
        ("ab", [{"step": 2**63}, {"step": 1}], "ab"),
        (["epoch1/m", "epoch2/m"], [{"step": 5}, {"step": 1}], ["epoch1/m", "epoch2/m"]),
    ],
)
def test_files_are_ordered_by_step_and_then_by_name(names, facts, order):
    made = emad.merge(save([{"model": network().state_dict(), **one} for one in facts], names=names), None)
    assert [part.path for part in made.parts] == list(order)


def test_the_steps_and_the_count_of_the_sources_are_reported():
    files = save([{"weight": torch.rand(2), "epoch": 4 + step, "step": step} for step in range(3)], names="abc")
    assert [part.step for part in emad.merge(files, None).parts] == [0, 1, 2]
    assert [part.step for part in emad.merge(files[2:], None).parts] == [2]
    emad.merge(files, "merged.safetensors", weights=[0, 0.5, 0.5])
    assert map_safetensors("merged.safetensors")[1]["emad.sources"] == "2"


@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_nan_and_infinity_pass_only_if_all_files_share_them(dtype):
    states = [{"weight": torch.tensor([step, -torch.inf, torch.nan], dtype=dtype)} for step in range(3)]
    emad.merge(save(states), "shared.pt")
    assert_mean(load("shared.pt"), states)
    for number, (place, value) in enumerate([(0, torch.nan), (0, torch.inf), (0, -torch.inf)]):
        spoilt = copy.deepcopy(states)
        spoilt[number]["weight"][place] = value
        assert_refused(save(spoilt), emad.CorruptError, f"{number}.pt: tensor 'weight' holds NaN or infinity")


ODD = {
    "fewer": lambda state: {name: value for name, value in state.items() if name != "0.bias"},
    "more": lambda state: {**state, "1.0.bias": torch.ones(2)},
    "shape": lambda state: {**state, "0.bias": torch.ones(2)},
    "integers": lambda state: {**state, "0.bias": torch.ones(3, dtype=torch.int32)},
}


@pytest.mark.parametrize("odd", range(2))
@pytest.mark.parametrize("kind", ODD)
def test_other_tensors_are_refused(kind, odd):
    states = [{"model": network().state_dict()} for _ in range(2)]
    states[odd]["model"] = ODD[kind](states[odd]["model"])
    assert_refused(save(states), emad.ManifestError, "0.bias'")


def test_files_with_other_parts_are_refused_with_a_list_of_both():
    """Ultralytics moves the EMA to "model" when training ends."""
    files = save([{"model": None, "ema": network()}, {"model": network(), "ema": None}])
    assert_refused(files, emad.ManifestError, r"It has 'ema' \(7 tensors\), and '1.pt' has 'model' \(7 tensors\)")


@pytest.mark.filterwarnings("ignore::UserWarning")
def test_quantized_weights_are_refused_unless_they_are_frozen():
    packed = [torch.full((2, 2), value, dtype=torch.int8) for value in (1, 1, 2)]
    states = [{"base.qweight": one, "lora.weight": torch.rand(2, 2)} for one in packed]
    files = save(states)
    assert_refused(files, emad.ManifestError, "'base.qweight' is quantized")
    emad.merge(files[:2], "frozen.pt")
    assert_mean(load("frozen.pt"), states[:2])
    quantized = {"weight": torch.quantize_per_tensor(torch.rand(2, 2), 0.1, 0, torch.qint8)}
    assert_refused(save([quantized] * 2), emad.ManifestError, "quantized")


@FORMATS
def test_a_file_that_is_cut_anywhere_is_refused(is_zip, tmp_path):
    files = save([checkpoint(step) for step in range(2)], is_zip)
    whole = (tmp_path / files[0]).read_bytes()
    for size in (*range(0, len(whole), len(whole) // 13), len(whole) - 1):
        (tmp_path / files[0]).write_bytes(whole[:size])
        assert_refused(files, emad.CorruptError, f"'{files[0]}'")


@pytest.mark.parametrize(("entry", "content"), [("data.pkl", None), ("byteorder", b"big"), ("data/0", bytes(15))])
def test_an_archive_with_a_wrong_entry_is_refused(entry, content):
    (good,) = save([{"weight": torch.rand(4)}])
    with zipfile.ZipFile(good) as source, zipfile.ZipFile("bad.pt", "w") as bad:
        entries = {name.partition("/")[2]: source.read(name) for name in source.namelist()} | {entry: content}
        for name in filter(entries.get, entries):
            bad.writestr(f"bad/{name}", entries[name])
    assert_refused([good, "bad.pt"], emad.CorruptError, "bad.pt")


@pytest.mark.filterwarnings("ignore")
def test_a_torchscript_file_is_refused_with_its_cause():
    (good,) = save([network().state_dict()])
    torchscript.trace(torch.nn.Linear(2, 2), torch.ones(2)).save("script.pt")
    assert_refused([good, "script.pt"], emad.CorruptError, "TorchScript")


@pytest.mark.filterwarnings("ignore")
def test_files_of_other_kinds_are_refused_with_their_cause():
    (good,) = save([network().state_dict()])
    with zipfile.ZipFile(good) as source, zipfile.ZipFile("packed.pt", "w", zipfile.ZIP_DEFLATED) as packed:
        for name in source.namelist():
            packed.writestr(name, source.read(name))
    with open("plain.pkl", "wb") as file:
        pickle.dump({"witness": Witness()}, file)
    causes = {"packed.pt": "compressed", "plain.pkl": "not written by torch.save"}
    for file, cause in causes.items():
        assert_refused([good, file], emad.CorruptError, cause)
    assert_refused([good, "missing.pt"], emad.SystemCallError, "missing.pt")
    assert_refused(save([{"step": 1}]), emad.ManifestError, "no weights")
    assert_refused(save([{"w": torch.ones(2, dtype=torch.cdouble)}]), emad.ArgumentError, "'w'", "out.safetensors")
    assert_refused(good, emad.SystemCallError, None, "missing/merged.pt")


def test_a_file_that_changes_meanwhile_is_refused():
    files = save([checkpoint(step) for step in range(2)])
    assert_refused(files, emad.CorruptError, "has changed", progress=lambda *_: os.truncate(files[0], 10**6))


def test_parts_that_share_their_memory_only_in_the_newest_file_are_merged_apart():
    models = [network().state_dict() for _ in range(2)]
    files = save([{"model": models[0], "best": network().state_dict()}, {"model": models[1], "best": models[1]}])
    assert_refused(files, emad.ManifestError, "best.0.weight")
    emad.merge(files, "merged.safetensors", key="model")
    assert_mean(load("merged.safetensors"), models)


def test_master_weights_in_the_optimizer_are_warned_of():
    state = {"model": network().state_dict(), "optimizer": {"fp32_from_fp16_params": [torch.rand(3, 4)]}}
    with pytest.warns(emad.ResumeWarning, match="master weights"):
        emad.merge(save([state] * 2), "merged.pt")


def test_import_takes_a_file_with_an_enum_as_a_key():
    state = checkpoint(1)
    torch.testing.assert_close(emad.migrate.load(*save([state]), key="ema").tensors, state["ema"])


# How each class is made and updated.
CLASSES = {
    "ModelEMA": (lambda net: (net,), {"decay": 0.9, "tau": 1}, "update"),
    "AveragedModel": (lambda net: (net,), {}, "update_parameters"),
    "ModelEmaV3": (lambda net: (net,), {"decay": 0.9}, "update"),
    "EMA": (lambda net: (net,), {"update_after_step": 0, "update_every": 1}, "update"),
    "ExponentialMovingAverage": (lambda net: (net.parameters(),), {"decay": 0.9}, "update"),
}


@pytest.mark.long
@pytest.mark.quick("ModelEMA")
@pytest.mark.parametrize("kind", CLASSES)
def test_a_state_of_emads_resumes_with_the_mean_and_its_count_or_the_merge_warns(daemon, client, name, kind):
    given, options, update = CLASSES[kind]
    net, values = torch.nn.Linear(3, 2), []

    def read(run):
        with client.view(run, "ema") as view:
            return view.updates, {key: torch.tensor(view[key]) for key in view}

    with getattr(emad.torch, kind)(*given(net), **options, name=name, url=daemon.url) as ema:
        for step in range(4):
            torch.nn.utils.vector_to_parameters(torch.randn(8), net.parameters())
            getattr(ema, update)(*() if kind == "EMA" else given(net))
            ema.flush()
            values.append(read(name))
            torch.save({"model": net.state_dict(), "ema": ema.state_dict()}, f"{step}.pt")
    with warnings.catch_warnings(record=True) as warned:
        warnings.simplefilter("always")
        emad.merge(["2.pt", "3.pt"], "merged.pt")
    with warnings.catch_warnings(), getattr(emad.torch, kind)(*given(net), **options, name=name, url=daemon.url) as ema:
        warnings.simplefilter("ignore", emad.ResumeWarning)
        ema.load_state_dict(load("merged.pt")["ema"])
        ema.flush()
        updates, found = read(name)
    assert_mean(found, [one for _, one in values[2:]])
    assert updates == values[-1][0] or any("update count" in str(one.message) for one in warned)
    emad.merge(["2.pt", "3.pt"], "advised.pt", key="model")
    with getattr(emad.torch, kind)(*given(net), **options, name=f"{name}-advised", url=daemon.url) as ema:
        ema.load_state_dict(load("advised.pt")["ema"])
        ema.flush()
        assert read(ema.name)[0] == values[-1][0]


def test_emactl_reports_the_order_and_the_parts(run):
    states = [checkpoint(step) for step in (20, 10)]
    files = save(states, names=["a.ckpt", "b.ckpt"])
    done = run("merge", *files, "--dry-run")
    assert "'model' (7 tensors)" in done.stdout and "order of their steps" in done.stderr
    assert sorted(os.listdir()) == files
    answer = json.loads(run("merge", *files, "-o", "merged.ckpt", "--key", "ema", "--json").stdout)
    assert [(part["file"], part["step"]) for part in answer["parts"]] == [("b.ckpt", 10), ("a.ckpt", 20)]
    assert answer["averaged"] == [{"key": "ema", "tensors": 7}] and answer["is_by_step"] and not answer["warnings"]
    assert answer["file_bytes"] == os.path.getsize("merged.ckpt")
    assert_mean(load("merged.ckpt")["ema"], [state["ema"] for state in reversed(states)])


@pytest.mark.long
def test_emactl_notes_a_missing_order_and_exits_by_the_cause(run):
    files = save([network().state_dict() for _ in range(2)], names=["best.pt", "last.pt"])
    for file in files:
        emad.merge([file], f"{file}.safetensors")
    for inputs in (files, [f"{file}.safetensors" for file in files]):
        assert "could not be ordered by step" in run("merge", *inputs, "-n").stderr
    assert not run("merge", *save([network().state_dict()] * 2), "-n").stderr
    before = set(os.listdir())
    for status, arguments in {
        USAGE: ["--shape", "round", "-o", "merged.pt"],
        DATA: [__file__, "-o", "merged.pt"],
        NO_INPUT: ["missing.pt", "-o", "merged.pt"],
        CANNOT_CREATE: ["-o", "missing/merged.pt"],
    }.items():
        done = run("merge", *files, *arguments)
        assert done.returncode == status and "partial" not in done.stderr, done.stderr
    assert "pip install" in run("merge", *files, "-n", EMAD_PYTHON="/nowhere/python3").stderr
    assert set(os.listdir()) == before


@pytest.mark.long
@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupt_leaves_no_file(emactl, tmp_path, number):
    endless = {"weight": torch.ones(1).expand(1 << 40)}
    files = save([endless] * 2)
    with subprocess.Popen([emactl, "merge", *files, "-o", "merged.pt"], start_new_session=True) as process:
        while not list(tmp_path.glob(".emad-*")):
            with pytest.raises(subprocess.TimeoutExpired):
                process.wait(0.02)
        os.killpg(process.pid, number)
        assert process.wait(WAIT_SECONDS) == -number
    assert sorted(os.listdir()) == files


def test_a_failed_write_leaves_the_earlier_file(emactl, tmp_path):
    files = save([{"weight": torch.ones(1 << 16)}] * 2)
    (tmp_path / "merged.pt").write_text("earlier")
    command = ["sh", "-c", 'ulimit -f 8; exec "$@"', "sh", emactl, "merge", *files, "-o", "merged.pt"]
    done = subprocess.run(command, capture_output=True, text=True, timeout=WAIT_SECONDS, check=False)
    assert done.returncode and "merged.pt: File too large" in done.stderr, done.stderr
    assert (tmp_path / "merged.pt").read_text() == "earlier" and sorted(os.listdir()) == [*files, "merged.pt"]


PEAK = """import resource, subprocess, sys
subprocess.run(sys.argv[1:], check=True)
print(resource.getrusage(resource.RUSAGE_CHILDREN).ru_maxrss)"""


@pytest.mark.long
def test_memory_does_not_grow_with_the_files(emactl):
    def peak_mib(rows):
        (file,) = save([{"weight": torch.ones(rows, 1 << 12), "optimizer": {"moment": torch.ones(rows, 1 << 12)}}])
        command = [sys.executable, "-c", PEAK, emactl, "merge", "-q", file, file, "-o", "merged.pt"]
        return int(subprocess.run(command, capture_output=True, check=True, timeout=WAIT_SECONDS).stdout) >> 10

    assert peak_mib(1 << 13) - peak_mib(1 << 10) < 48  # the weight grows by 112 MiB


# Distributed checkpoints

RANK = """
import sys, torch, torch.distributed as dist, torch.distributed.checkpoint as dcp
from torch.distributed.device_mesh import init_device_mesh
from torch.distributed.tensor import Shard, distribute_tensor
dist.init_process_group("gloo")
mesh = init_device_mesh("cpu", (dist.get_world_size(),))
state = torch.load(f"{sys.argv[1]}/whole.pt")
for axis, name in enumerate(("rows.weight", "columns.weight")):
    state[name] = distribute_tensor(state[name], mesh, [Shard(axis)])
dcp.save({**state, "optimizer": {"moment": state["rows.weight"]}, "train_state": {"step": 5}},
         checkpoint_id=f"{sys.argv[1]}/sharded")
torch.save(state, f"{sys.argv[1]}/rank-{dist.get_rank()}.pt")
"""


@pytest.fixture
def dcp():
    pytest.importorskip("torch", "2.5", reason="these tests use the public DTensor, and dcp.save without a group")
    with warnings.catch_warnings():
        warnings.simplefilter("ignore", UserWarning)
        yield pytest.importorskip("torch.distributed.checkpoint")


def whole_model(dtype=torch.float32):
    weights = {name: torch.randn(7, 5).to(dtype) for name in ("rows.weight", "columns.weight")}
    return {**weights, "scale": torch.rand(()).to(dtype), "seen": torch.randint(99, ())}


def test_distributed_checkpoints_of_any_world_size_give_the_weights(dcp, daemon, tmp_path, run, monkeypatch):
    from ranks import run_ranks

    monkeypatch.setattr(tensor_means, "_PIECE_ELEMENTS", 9)
    states = [whole_model(), whole_model(torch.bfloat16)]
    torch.save(states[0], "whole.pt")
    (tmp_path / "rank.py").write_text(RANK)
    run_ranks(daemon, [tmp_path / "rank.py", tmp_path], 3)
    dcp.save({**states[1], "train_state": {"step": 9}}, checkpoint_id="last")
    assert emad.merge(["last", "sharded"], "merged.safetensors").step == 9
    assert_mean(load("merged.safetensors"), states)
    assert run("merge", "last", "sharded", "-o", "merged.pt").returncode == 0
    assert_mean(load("merged.pt"), states)
    assert_refused(["last", "sharded"], emad.ArgumentError, "merged.safetensors", "merged")
    assert_refused(["rank-0.pt"], emad.ManifestError, "one rank's shard")


def test_distributed_checkpoints_run_no_code_and_must_be_whole(dcp, tmp_path):
    states = [whole_model() for _ in range(2)]
    for name, state in zip("ab", states):
        dcp.save({"model": state, "ema": whole_model(), "step": Witness()}, checkpoint_id=name)
    metadata = pickle.loads((tmp_path / "a/.metadata").read_bytes())
    metadata.storage_meta = Witness()
    (tmp_path / "a/.metadata").write_bytes(pickle.dumps(metadata))
    emad.merge(["a", "b"], "merged.safetensors", key="model")
    assert_mean(load("merged.safetensors"), states)
    assert not os.path.exists("ran")
    index = next(index for index in metadata.storage_data if index.fqn == "model.rows.weight")
    metadata.storage_data[type(index)(index.fqn, [1] * len(index.offset))] = metadata.storage_data[index]
    (tmp_path / "a/.metadata").write_bytes(pickle.dumps(metadata))
    assert_refused(["a", "b"], emad.CorruptError, None, "other.safetensors", key="model")
    (data,) = tmp_path.glob("a/*.distcp")
    os.truncate(data, data.stat().st_size - 1)
    assert_refused(["a", "b"], emad.CorruptError, "cut short", "other.safetensors", key="model")
    os.remove("a/.metadata")
    assert_refused(["a", "b"], emad.CorruptError, "has no .metadata", "other.safetensors", key="model")
