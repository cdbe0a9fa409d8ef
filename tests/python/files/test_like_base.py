"""--like with the directory that a fine-tuning started from: what is copied, what is refused, and what is reported."""

import functools
import json
import os
import pickle
import shutil
import subprocess
from pathlib import Path

import emad
import numpy
import pytest
from conftest import WAIT_SECONDS

safetensors = pytest.importorskip("safetensors.numpy")

USAGE, NO_INPUT = 64, 66
BODY = [
    "embed.weight",
    "norm.weight",
    *(f"layers.{layer}.{part}.weight" for layer in (0, 1) for part in ("attn.q", "attn.k", "LayerNorm")),
]
ADAPTER = [f"base_model.model.layers.0.attn.q.lora_{part}.default.weight" for part in "AB"]


def values_of(names, seed):
    random = numpy.random.default_rng(seed)
    return {name: random.standard_normal((2, 3)).astype(numpy.float32) for name in names}


def under(prefix, names):
    return [prefix + name for name in names]


@pytest.fixture
def base(tmp_path):
    """Writes the directory "base" with tensors of these names, and returns them."""

    def write(names, file="model.safetensors", **config):
        (tmp_path / "base/code").mkdir(parents=True)
        (tmp_path / "base/config.json").write_text(json.dumps(config))
        (tmp_path / "base/code/model.py").write_text("pass")
        values = names if isinstance(names, dict) else values_of(names, 0)
        safetensors.save_file(values, tmp_path / "base" / file)
        return values

    return write


@pytest.fixture
def export(run, client, name, tmp_path):
    """Exports an EMA with tensors of these names. Returns its values, the command's result, and the tensors that were written."""

    def call(names, *options, schedule="constant:decay=0.5", read="*.safetensors"):
        values = values_of(names, 1)
        with client.trainer(name, values, profiles={"ema": schedule}):
            done = run("export", name, "--like", tmp_path / "base", "-o", tmp_path / "out", *options)
        return list(values.values()), done, next(map(safetensors.load_file, tmp_path.glob(f"out/{read}")), None)

    return call


@pytest.mark.parametrize(("saved", "trained"), [("", ""), ("", "bert."), ("bert.", ""), ("bert.", "net.encoder.")])
def test_tensors_that_the_model_never_had_are_copied(base, export, saved, trained):
    unused = [
        "cls.weight",
        *under(
            saved,
            ["a.position_ids", "layers.0.attn.bias", "pooler.weight", "decoder.0.weight", "layers.2.attn.q.weight"],
        ),
    ]
    filled = [name.replace("LayerNorm.weight", "LayerNorm.gamma") for name in under(saved, BODY)]
    before = base(unused + filled, num_hidden_layers=2, num_nextn_predict_layers=1)
    values, done, written = export(under(trained, BODY))
    assert done.returncode == 0 and len(done.stderr.splitlines()) == 1 and "copied" in done.stderr, done.stderr
    numpy.testing.assert_equal(written, {**before, **dict(zip(filled, values))})


def test_a_head_that_is_tied_in_the_base_gets_the_ema(base, export):
    before = values_of(BODY, 0)
    base({**before, "head.weight": before["embed.weight"]})
    values, done, written = export(BODY)
    assert not done.stderr
    numpy.testing.assert_equal(written["head.weight"], values[0])


def test_files_of_statistics_with_the_same_names_are_copied(base, export, tmp_path):
    """LeRobot saves two of them beside a policy."""
    base(BODY)
    files = {f"{kind}.safetensors": values_of(["action.mean"], seed) for seed, kind in enumerate(("pre", "post"))}
    for file, statistics in files.items():
        safetensors.save_file(statistics, tmp_path / "base" / file)
    values, done, _ = export(BODY)
    assert done.returncode == 0, done.stderr
    for file, expected in {**files, "model.safetensors": dict(zip(BODY, values))}.items():
        numpy.testing.assert_equal(safetensors.load_file(tmp_path / "out" / file), expected)


@pytest.mark.parametrize("has_index", [False, True])
def test_mistrals_second_copy_is_left_out(base, export, tmp_path, has_index):
    base(BODY)
    native = values_of([BODY[0], "output.weight"], 2)
    safetensors.save_file(native, tmp_path / "base/consolidated.safetensors")
    if has_index:
        index = {"weight_map": dict.fromkeys(native, "consolidated.safetensors")}
        (tmp_path / "base/consolidated.safetensors.index.json").write_text(json.dumps(index))
    values, done, written = export(BODY)
    assert done.returncode == 0 and not list(tmp_path.glob("out/consolidated*")), done.stderr
    numpy.testing.assert_equal(written, dict(zip(BODY, values)))


HEAD = ["v_head.summary.weight", "v_head.summary.bias"]


def write_index(folder, file="model.safetensors"):
    index = {"metadata": {}, "weight_map": dict.fromkeys(BODY, file)}
    (folder / "model.safetensors.index.json").write_text(json.dumps(index))
    return index


@pytest.mark.parametrize("head", ["value_head.safetensors", "reward.safetensors"])
@pytest.mark.parametrize("layout", ["single", "indexed", "adapter"])
@pytest.mark.parametrize("saved", [HEAD, ["summary.weight", "summary.bias"]])
def test_a_head_in_a_file_of_its_own_gets_the_ema(base, export, tmp_path, layout, saved, head):
    body = ADAPTER if layout == "adapter" else BODY
    file = "adapter_model.safetensors" if layout == "adapter" else "model.safetensors"
    base([name.replace(".default", "") for name in body], file)
    index = write_index(tmp_path / "base") if layout == "indexed" else None
    safetensors.save_file(values_of(saved, 2), tmp_path / "base" / head)
    values, done, _ = export([*HEAD, *under("pretrained_model.", body)])
    assert (done.returncode, done.stderr) == (0, "")
    numpy.testing.assert_equal(safetensors.load_file(tmp_path / "out" / head), dict(zip(saved, values)))
    assert all(json.loads(path.read_text()) == index for path in tmp_path.glob("out/*.index.json"))


def save(names, path):
    """In the format that the file's name suggests."""
    path.parent.mkdir(parents=True, exist_ok=True)
    if path.suffix in (".safetensors", ".sft"):
        safetensors.save_file(values_of(names, 2), path)
    elif path.suffix == ".pkl":
        path.write_bytes(pickle.dumps(values_of(names, 2), protocol=4))
    else:
        torch = pytest.importorskip("torch")
        tensors = {name: torch.from_numpy(value) for name, value in values_of(names, 2).items()}
        torch.save(tensors, path, _use_new_zipfile_serialization=path.suffix != ".pth")


@pytest.mark.parametrize("layout", ["model", "adapter"])
@pytest.mark.parametrize("file", ["v.bin", "v.pt", "v.pth", "v.pth.tar", "v.pkl", "v.sft", "2_Dense/model.safetensors"])
def test_a_head_that_cannot_be_written_is_neither_copied_nor_left_out(base, export, tmp_path, file, layout):
    body = ADAPTER if layout == "adapter" else BODY
    base([name.replace(".default", "") for name in body], f"{'adapter_' * (layout == 'adapter')}model.safetensors")
    save(["summary.weight", "summary.bias"], tmp_path / "base" / file)
    _, done, written = export([*HEAD, *under("pretrained_model.", body)])
    assert done.returncode == USAGE and file in done.stderr and "v_head.summary" in done.stderr and written is None


def test_other_copies_of_the_model_are_no_heads(base, export, tmp_path):
    base(BODY)
    write_index(tmp_path / "base")
    (tmp_path / "base/not-downloaded.safetensors").write_text("version 1")
    save(["tok.weight", "blocks.0.wq.weight"], tmp_path / "base/consolidated.safetensors")
    save([*BODY, *HEAD], tmp_path / "base/pytorch_model.bin")
    for file in ("optimizer.pt", "ema/head.pt", "checkpoint-1/head.pt"):
        save(HEAD, tmp_path / "base" / file)
    (tmp_path / "base/checkpoint-1/trainer_state.json").write_text("{}")
    values, done, written = export(
        [*BODY, *HEAD, *under("teacher.", BODY[:2])], "--skip", "v_head", "--skip", "teacher", read="model.safetensors"
    )
    assert done.returncode == 0, done.stderr
    assert {path.stem for path in tmp_path.glob("out/*.safetensors")} == {"model", "not-downloaded"}
    numpy.testing.assert_equal(written, dict(zip(BODY, values)))


@pytest.mark.parametrize("file", ["model.bin", "model.safetensors"])
def test_a_pipeline_gets_no_raw_component_that_the_ema_has(export, tmp_path, file):
    save(BODY, tmp_path / "base/unet/model.safetensors")
    save(["token.weight", "final.weight"], tmp_path / "base/text_encoder" / file)
    (tmp_path / "base/model_index.json").write_text("{}")
    _, done, _ = export([*under("unet.", BODY), "text_encoder.token.weight"])
    assert done.returncode == USAGE and "text_encoder.token.weight" in done.stderr and not (tmp_path / "out").exists()


@pytest.mark.parametrize("heads", [["a.head.score.weight", "b.head.score.weight"], ["score.weight"]])
def test_a_head_that_may_be_averaged_is_never_copied(base, export, heads):
    base([*BODY, "head.score.weight"])
    _, done, written = export([*under("body.", BODY), *heads])
    assert done.returncode == USAGE and "'head.score.weight'" in done.stderr and written is None


@pytest.mark.parametrize("trained", [[*BODY, "score.weight"], BODY[:-1], ADAPTER])
def test_the_advice_for_a_checkpoint_is_not_to_pass_a_checkpoint(base, export, tmp_path, trained):
    base(BODY)
    (tmp_path / "base/trainer_state.json").write_text("{}")
    said = export(trained)[1].stderr.replace(str(tmp_path), "")
    assert "without --like" in said and "checkpoint" not in said


OTHER_MODELS = {
    "deeper": [*BODY, "layers.2.attn.q.weight"],
    "shallower": [*BODY[:5], "pooler.weight"],
    "with-bias": [*BODY, "layers.0.attn.q.bias"],
    "with-statistics": [*BODY, "norm.running_mean"],
    "other-layers": [*BODY, "layers.0.attn.q_norm.weight"],
    "other-names": [name.replace("layers", "blocks") for name in BODY],
    "nothing-alike": ["conv.weight"],
}


@pytest.mark.parametrize("kind", OTHER_MODELS)
def test_another_model_is_refused(base, export, kind):
    base(OTHER_MODELS[kind])
    _, done, written = export(BODY)
    assert done.returncode == USAGE and written is None
    assert ("no place" if kind == "other-names" else "same model") in done.stderr


def test_a_tensor_that_a_rule_drops_is_not_taken_from_the_base(base, export):
    base(BODY)
    _, done, _ = export(BODY, schedule="constant:decay=0.5;drop=embed.*")
    assert done.returncode == USAGE and "'embed.weight'" in done.stderr


@pytest.mark.parametrize(
    "frozen", [[], under("base_model.model.", [name.replace("0.attn.q.", "0.attn.q.base_layer.") for name in BODY])]
)
def test_a_lora_run_needs_its_adapter_s_directory(base, export, frozen):
    base(BODY)
    _, done, _ = export(ADAPTER + frozen)
    assert done.returncode == USAGE and "adapter_config.json" in done.stderr


def test_an_adapter_keeps_frozen_embeddings(base, export):
    filled = [name.replace(".default", "") for name in ADAPTER]
    before = base(["base_model.model.embed.weight", *filled], "adapter_model.safetensors")
    values, done, written = export(
        [*ADAPTER, "base_model.model.head.modules_to_save.default.weight"], "--skip", "*.head.*"
    )
    assert done.returncode == 0, done.stderr
    numpy.testing.assert_equal(written, {**before, **dict(zip(filled, values))})


def test_a_name_on_the_hub_is_answered_with_how_to_download_it(run, client, name, tmp_path):
    with client.trainer(name, values_of(BODY, 1)):
        for command, *options in (
            ["export", "-o", tmp_path / "out"],
            ["watch", "--exec", "true"],
            ["publish", "--to", tmp_path / "out"],
        ):
            done = run(command, name, "--like", "Qwen/Qwen3-0.6B", *options)
            assert done.returncode == NO_INPUT and "hf download Qwen/Qwen3-0.6B" in done.stderr


def options_of(command, out, until):
    out.mkdir()
    following = {"watch": ["--exec", "true", "--dir", out], "publish": ["--to", out, "--whole-every=1", "--keep=1"]}
    return [*following[command], f"--until-step={until}"] if command in following else ["-o", out]


def test_a_script_that_publishes_stops_at_a_new_head_unless_it_skips_it(base, daemon, client, name, tmp_path):
    base(BODY)
    publish = functools.partial(emad.publish, name, tmp_path / "base", tmp_path / "out", until_step=0, url=daemon.url)
    with client.trainer(name, values_of([*BODY, "score.weight"], 1)):
        with pytest.warns(emad.EmadWarning, match="'score.weight'"):
            assert not publish().wait(WAIT_SECONDS)
        assert publish(skip="score").wait(WAIT_SECONDS)


@pytest.mark.parametrize("unused", [[], ["pooler.weight"]])
@pytest.mark.parametrize("command", ["watch", "publish"])
def test_the_directory_may_be_deleted_meanwhile(base, emactl, daemon, client, name, tmp_path, command, unused):
    before, last = base(BODY + unused), values_of(BODY, 2)
    arguments = [
        emactl,
        command,
        name,
        "--socket",
        daemon.url,
        "--like",
        tmp_path / "base",
        "--json",
        *options_of(command, tmp_path / "out", 1),
    ]
    with (
        client.trainer(name, values_of(BODY, 1), profiles={"ema": "raw"}) as trainer,
        subprocess.Popen(arguments, stdout=subprocess.PIPE) as process,
    ):
        assert json.loads(process.stdout.readline())["step"] == 0
        shutil.rmtree(tmp_path / "base")
        trainer.push(1, last, wait=True)
        assert process.wait(WAIT_SECONDS) == 0
    (file,) = tmp_path.glob("out/*/model.safetensors")
    numpy.testing.assert_equal(safetensors.load_file(file), {**before, **last})
    assert [(file.parent / small).read_text() for small in ("config.json", "code/model.py")] == ["{}", "pass"]


def files_in(directory):
    paths = (path for top, _, names in os.walk(directory, followlinks=True) for path in map(Path(top).joinpath, names))
    return {str(path.relative_to(directory)): path.read_bytes() for path in paths}


@pytest.mark.parametrize("has_index", [False, True])
def test_every_file_of_a_base_is_copied_or_named(base, export, tmp_path, has_index):
    before, top = base(BODY), tmp_path / "base"
    if has_index:
        index = {"weight_map": dict.fromkeys(BODY, "model.safetensors")}
        (top / "model.safetensors.index.json").write_text(json.dumps(index))
    other = values_of(["norm.weight", "codec.0.weight", "codec.1.weight"], 2)
    frozen = {
        "codec.pth": other, "speech/model.safetensors": other, "speech/deep/er/pytorch_model.bin": other,
        "speech/model.onnx": {}, "voices.npz": {}, "../elsewhere/vocoder.pt": other,
    }  # fmt: skip
    frozen |= {"autoencoder.safetensors": values_of(["encoder.kernel"], 3)} if has_index else {}
    repeated = {
        "pytorch_model.bin": before, "model.fp16.safetensors": before, "weights.pt": before, "tf_model.h5": {},
        "original/consolidated.00.pth": other, "onnx/model.onnx": {}, "final/model.safetensors": before,
    }  # fmt: skip
    training = {key: {} for key in ["optimizer.pt", "rng_state_0.pth", "scheduler.pt", "global_step3/a.pt", ".cache/a"]}
    for path, values in (frozen | repeated | training).items():
        (top / path).parent.mkdir(parents=True, exist_ok=True)
        (top / path).write_bytes(safetensors.save(values) if path.endswith("safetensors") else pickle.dumps(values))
    (top / "linked").symlink_to("../elsewhere")
    held = files_in(top)
    (top / "code/circle").symlink_to("..")
    _, done, _ = export(BODY)
    assert done.returncode == 0, done.stderr
    written = files_in(tmp_path / "out")
    assert written.keys() == held.keys() - repeated.keys() - training.keys()
    assert {path for path in written if written[path] != held[path]} <= {
        "model.safetensors",
        "model.safetensors.index.json",
    }
    named = done.stderr.rpartition(": ")[2].strip().split(", ")
    assert set(named) == {"code/circle", *(path.partition("/")[0] for path in repeated)}
