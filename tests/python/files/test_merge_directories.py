"""emactl merge with directories, as Hugging Face's libraries save checkpoints."""

import json
import subprocess
import sys

import numpy
import pytest
from conftest import WAIT_SECONDS

safetensors = pytest.importorskip("safetensors.numpy")

USAGE, DATA, CANNOT_CREATE = 64, 65, 73
NAMES = [f"layers.{number}.weight" for number in range(7)]
INDEX = "model.safetensors.index.json"


def values_of(seed, names=NAMES, size=5):
    random = numpy.random.default_rng(seed)
    return {name: random.standard_normal((3, size)).astype(numpy.float32) for name in names}


def save(folder, values, shards=1, stem="model"):
    """Writes a checkpoint whose tensors are dealt to the files in turn."""
    folder.mkdir(parents=True, exist_ok=True)
    files = [f"{stem}-{number + 1:05}-of-{shards:05}.safetensors" for number in range(shards)]
    files = files if shards > 1 else [f"{stem}.safetensors"]
    places = {name: files[number % shards] for number, name in enumerate(values)}
    for file in files:
        own = {name: value for name, value in values.items() if places[name] == file}
        safetensors.save_file(own, folder / file, {"format": "pt"})
    if shards > 1:
        (folder / INDEX).write_text(json.dumps({"metadata": {"total_size": 1}, "weight_map": places}))
    (folder / "config.json").write_text(json.dumps({"of": folder.name}))
    return folder


def load(folder):
    return {name: value for file in folder.glob("*.safetensors") for name, value in safetensors.load_file(file).items()}


def listing(folder):
    return {str(path.relative_to(folder)) for path in folder.rglob("*") if path.is_file()}


def assert_mean(merged, folders):
    states = list(map(load, folders))
    assert load(merged).keys() == states[0].keys()
    for name, value in load(merged).items():
        numpy.testing.assert_allclose(value, numpy.mean([state[name] for state in states], 0), atol=1e-6)


@pytest.mark.parametrize("shards", [(1, 1, 1), (3, 3, 3), (2, 1, 3), (4, 3, 1)])
def test_directories_give_what_single_files_give_however_they_are_divided(run, tmp_path, shards):
    for step, count in zip((500, 1000, 1500), shards):
        values = {**values_of(step), "count": numpy.array([step])}
        save(tmp_path / f"checkpoint-{step}", values, count)
        safetensors.save_file(values, tmp_path / f"step-{step}.safetensors")
    for inputs, output in ((["checkpoint-1000/", "checkpoint-1500", "checkpoint-500"], "merged"),
                           (sorted(tmp_path.glob("step-*")), "merged.safetensors")):  # fmt: skip
        done = run("merge", "--shape", "minus-sqrt", *inputs, "-o", output, cwd=tmp_path)
        assert done.returncode == 0, done.stderr
    merged, newest = tmp_path / "merged", tmp_path / "checkpoint-1500"
    numpy.testing.assert_equal(load(merged), safetensors.load_file(tmp_path / "merged.safetensors"))
    assert listing(merged) == listing(newest)
    for file in newest.glob("*.json"):
        assert json.loads((merged / file.name).read_text()) == json.loads(file.read_text())


@pytest.mark.parametrize(("stem", "shards"), [("model", 2), ("adapter_model", 1)])
def test_heads_are_merged_and_the_training_state_is_left_out(run, tmp_path, stem, shards):
    folders = [save(tmp_path / f"checkpoint-{step}", values_of(step), shards, stem) for step in (1, 2)]
    for seed, folder in enumerate(folders):
        safetensors.save_file(values_of(seed, ["v_head.weight"]), folder / "value_head.safetensors")
        (folder / "tokenizer.json").write_text("{}")
    wanted = listing(folders[1])
    for file in ("optimizer.pt", "optimizer.safetensors", "optimizer_0/__0_0.distcp", "random_states_0.pkl",
                 "rng_state.pth", "global_step2/optim_states.pt", "ema/model.safetensors"):  # fmt: skip
        (folders[1] / file).parent.mkdir(exist_ok=True)
        (folders[1] / file).write_text("state")
    assert run("merge", *folders, "-o", tmp_path / "merged").returncode == 0
    assert listing(tmp_path / "merged") == wanted
    (folders[1] / "optimizer.safetensors").unlink()
    assert_mean(tmp_path / "merged", folders)


@pytest.mark.parametrize("component", ["", "unet"])
def test_weights_beside_an_index_and_in_subdirectories_are_merged(run, tmp_path, component):
    folders = [save(tmp_path / f"checkpoint-{step}" / component, values_of(step), 2) for step in (1, 2)]
    checkpoints = sorted(tmp_path.iterdir())
    omitted = ["pytorch_model.bin", "onnx/model.onnx", "checkpoint-0/model.safetensors"]
    for seed, folder in enumerate(folders):
        safetensors.save_file(values_of(seed, ["projector.weight"]), folder / "projector.safetensors")
        save(folder / "heads/style", values_of(seed + 10), 2)
        save(folder / "ema", values_of(seed + 20))
        (folder / "frozen.npy").write_text("the same")
        for inner in ("onnx", "checkpoint-0"):
            (folder / inner).mkdir()
        for file in (*omitted, "optimizer.pt", "scheduler.pt", "rng_state_0.pth", "training_args.bin"):
            safetensors.save_file(values_of(7), folder / file)
        if component:
            (folder.parent / "model_index.json").write_text("{}")
    done = run("merge", *checkpoints, "-o", tmp_path / "merged")
    assert done.returncode == 0, done.stderr
    named = [word for word in done.stderr.split() if word.startswith("/")]
    assert sorted(named) == sorted(str(folders[1] / f) for f in omitted)
    done = run("merge", *checkpoints, "-o", tmp_path / "again", "--json")
    assert sorted(json.loads(done.stdout)["omitted"]) == sorted(str(folders[1] / file) for file in omitted)
    for inner in ("", "heads/style", "ema"):
        assert_mean(tmp_path / "merged" / component / inner, [folder / inner for folder in folders])
    assert listing(tmp_path / "merged" / component / "heads") == listing(folders[1] / "heads")
    assert (tmp_path / "merged" / component / "frozen.npy").read_text() == "the same"
    assert "projector" not in (tmp_path / "merged" / component / INDEX).read_text()


@pytest.mark.parametrize("file", ["head/model.safetensors", "head.npz", "head.pt"])
def test_weights_that_cannot_be_averaged_are_refused(run, tmp_path, file):
    folders = [save(tmp_path / f"checkpoint-{step}", values_of(step)) for step in (1, 2)]
    for seed, folder in enumerate(folders if file == "head.npz" else folders[1:]):
        (folder / file).parent.mkdir(exist_ok=True)
        safetensors.save_file(values_of(seed), folder / file)
    done = run("merge", *folders, "-o", tmp_path / "merged")
    assert done.returncode == DATA and file in done.stderr and sorted(tmp_path.iterdir()) == folders


@pytest.mark.long
def test_files_of_torch_save_beside_the_model_are_merged(run, tmp_path):
    torch = pytest.importorskip("torch")
    folders = [save(tmp_path / f"checkpoint-{step}", values_of(step)) for step in (1, 2)]
    for step, folder in enumerate(folders):
        for file in ("mm_projector.bin", "custom_checkpoint_0.pkl"):
            torch.save({"weight": torch.full((2, 2), 4.0 * step)}, folder / file)
        torch.save({"seen": step}, folder / "data_args.bin")
    done = run("merge", *folders[::-1], "--weights", "3,1", "-o", tmp_path / "merged", EMAD_PYTHON=sys.executable)
    assert done.returncode == 0 and "warning" not in done.stderr, done.stderr
    for file in ("mm_projector.bin", "custom_checkpoint_0.pkl"):
        assert torch.load(tmp_path / "merged" / file)["weight"].tolist() == [[3, 3], [3, 3]]
    assert torch.load(tmp_path / "merged/data_args.bin") == {"seen": 1}


@pytest.mark.parametrize("inner", ["", "style"])
@pytest.mark.parametrize(
    ("seeds", "alphas", "status"), [((0, 0), (8, 8.0), 0), ((0, 1), (8, 8), DATA), ((0, 0), (8, 16), DATA)]
)
def test_lora_adapters_must_share_their_seed_and_scale(run, tmp_path, inner, seeds, alphas, status):
    folders = [save(tmp_path / name, values_of(ord(name))) for name in "ab"]
    for folder, seed, alpha in zip(folders, seeds, alphas):
        start, trained = (values_of(one, ["q.lora_A.weight"], 300) for one in (seed, ord(folder.name)))
        save(folder / inner, {name: start[name] + trained[name] / 2 for name in start}, stem="adapter_model")
        (folder / inner / "adapter_config.json").write_text(json.dumps({"lora_alpha": alpha}))
    done = run("merge", *folders, "-o", tmp_path / "merged")
    assert done.returncode == status and ("add_weighted_adapter" in done.stderr) == bool(status)
    assert (tmp_path / "merged").exists() == (status == 0)
    files = [folder / inner / "adapter_model.safetensors" for folder in folders]
    assert run("merge", *files, "-o", tmp_path / "merged.safetensors").returncode == status


@pytest.mark.parametrize(("mark", "parts"), [("modules.json", ["", "2_Dense"]), ("model_index.json", ["unet", "vae"])])
def test_the_components_of_a_model_are_merged(run, tmp_path, mark, parts):
    folders = [tmp_path / "a", tmp_path / "b"]
    for seed, folder in enumerate(folders):
        for number, part in enumerate(parts):
            save(folder / part, values_of(10 * seed + number))
        (folder / mark).write_text("{}")
    assert run("merge", *folders, "-o", tmp_path / "merged").returncode == 0
    assert listing(tmp_path / "merged") == listing(folders[1])
    for part in parts:
        assert_mean(tmp_path / "merged" / part, [folder / part for folder in folders])


LAST = NAMES[-1]
ODD = {
    "fewer": values_of(0, NAMES[:-1]),
    "more": values_of(0, [*NAMES, f"more.{LAST}"]),
    "shape": {**values_of(0), LAST: numpy.zeros(2, numpy.float32)},
    "dtype": {**values_of(0), LAST: numpy.zeros((3, 5), numpy.int32)},
    "nan": {**values_of(0), LAST: numpy.full((3, 5), numpy.nan, numpy.float32)},
}


@pytest.mark.parametrize("kind", ODD)
@pytest.mark.parametrize("odd", range(3))
def test_a_tensor_that_does_not_fit_is_named_and_nothing_is_left(run, tmp_path, kind, odd):
    folders = [save(tmp_path / f"step-{step}", ODD[kind] if step == odd else values_of(step), 4) for step in range(3)]
    done = run("merge", *folders, "-o", tmp_path / "merged")
    assert done.returncode == DATA and f"{LAST}'" in done.stderr
    assert sorted(tmp_path.iterdir()) == folders


def test_what_cannot_be_merged_or_written_is_refused(run, tmp_path):
    a, b = (save(tmp_path / name, values_of(0)) for name in "ab")
    assert run("merge", a, b, "--dry-run").returncode == 0
    assert run("merge", a, b, "-o", b).returncode == USAGE
    assert run("merge", a, "-o", b).returncode == CANNOT_CREATE
    assert run("merge", a, b / "model.safetensors", "-o", tmp_path / "merged").returncode != 0
    assert run("merge", a, b, "--dtype", "f16", "-o", tmp_path / "merged").returncode == USAGE
    (b / "config.json").write_text(json.dumps({"quantization_config": {"quant_method": "fp8"}}))
    assert run("merge", a, b, "-o", tmp_path / "merged").returncode == USAGE
    assert sorted(tmp_path.iterdir()) == [a, b]


@pytest.mark.parametrize(
    ("file", "settings"),
    [
        ("config.json", {"text_config": {"quantization_config": {"quant_method": "fp8"}}}),
        ("config.json", {"quantization": {"group_size": 64, "bits": 4}}),
        ("hf_quant_config.json", {"quantization": {"quant_algo": "FP8"}}),
        ("quantize_config.json", {"bits": 4}),
    ],
    ids=["nested", "mlx", "modelopt", "gptq"],
)
def test_quantized_directories_are_refused(run, tmp_path, file, settings):
    folders = [save(tmp_path / f"step-{step}", values_of(step)) for step in range(2)]
    (folders[0] / file).write_text(json.dumps(settings))
    done = run("merge", *folders, "-o", tmp_path / "merged")
    assert done.returncode == USAGE and "quantized" in done.stderr
    assert sorted(tmp_path.iterdir()) == folders


@pytest.mark.parametrize("inner", ["", "model.safetensors"])
@pytest.mark.parametrize(("called", "dtype"), [("qweight", "i4"), ("weight", "u4"), ("weight_packed", "u1")])
def test_quantized_tensors_are_refused_unless_they_are_frozen(run, tmp_path, called, dtype, inner):
    frozen = numpy.ones((200, 100), dtype)
    trained = frozen.copy()
    trained[-1, -1] = 2
    inputs = [
        save(tmp_path / f"step-{step}", {**values_of(step), f"proj.{called}": packed}) / inner
        for step, packed in enumerate((frozen, frozen, trained))
    ]
    done = run("merge", *inputs, "-o", tmp_path / "merged")
    assert done.returncode == DATA and f"'proj.{called}' is quantized" in done.stderr
    assert len(list(tmp_path.iterdir())) == len(inputs)
    assert run("merge", *inputs[:2], "-o", tmp_path / "merged").returncode == 0


def test_files_beside_the_model_may_have_the_same_tensor_names(run, tmp_path):
    """LeRobot saves the statistics of a policy's input and output so."""
    folders = [save(tmp_path / f"step-{step}", values_of(step)) for step in range(2)]
    sizes = {"normalizer.safetensors": 2, "unnormalizer.safetensors": 4}
    for file, size in sizes.items():
        for seed, folder in enumerate(folders):
            safetensors.save_file(values_of(seed, ["action.mean"], size), folder / file)
    assert run("merge", *folders, "-o", tmp_path / "merged").returncode == 0
    for file in sizes:
        merged, *given = (safetensors.load_file(one / file)["action.mean"] for one in (tmp_path / "merged", *folders))
        numpy.testing.assert_allclose(merged, numpy.mean(given, 0), atol=1e-6)
    safetensors.save_file(values_of(0), folders[0] / "ema.safetensors")
    assert run("merge", *folders, "--dry-run").returncode != 0


def test_an_ema_beside_a_single_model_file_gets_its_own_mean(run, tmp_path):
    folders = [save(tmp_path / f"step-{step}", values_of(step)) for step in range(2)]
    for seed, folder in enumerate(folders, 5):
        safetensors.save_file(values_of(seed), folder / "ema.safetensors")
    assert run("merge", *folders, "-o", tmp_path / "merged").returncode == 0
    for file in ("model.safetensors", "ema.safetensors"):
        merged, *given = (safetensors.load_file(one / file) for one in (tmp_path / "merged", *folders))
        numpy.testing.assert_allclose(
            merged["layers.0.weight"], numpy.mean([one["layers.0.weight"] for one in given], 0), atol=1e-6
        )


@pytest.mark.parametrize("shards", [1, 2])
def test_mistrals_second_copy_gets_its_own_mean(run, tmp_path, shards):
    folders = [save(tmp_path / f"step-{step}", values_of(step), shards) for step in range(2)]
    for seed, folder in enumerate(folders):
        safetensors.save_file(values_of(seed, ["output.weight"]), folder / "consolidated.safetensors")
    assert run("merge", *folders, "-o", tmp_path / "merged").returncode == 0
    assert_mean(tmp_path / "merged", folders)


@pytest.mark.long
def test_a_model_that_is_larger_than_the_memory_is_merged(emactl, tmp_path):
    folders = [save(tmp_path / f"step-{step}", values_of(step, NAMES[:2], 5_000_000), 2) for step in range(2)]
    limited = ["sh", "-c", f'ulimit -v {48 << 10}; exec "$0" "$@"', emactl, "merge", *folders, "-o", tmp_path / "out"]
    subprocess.run(limited, check=True, timeout=WAIT_SECONDS)
    assert_mean(tmp_path / "out", folders)
