"""Safetensors as other writers make them, and files that are several or one of several."""

import json
import os
import subprocess

import numpy as np
import pytest
from conftest import PACKAGE, WAIT_SECONDS, DaemonProcess
from warm_python import warm_python

safetensors_numpy = pytest.importorskip("safetensors.numpy")


@pytest.fixture
def run(run):
    """Runs emactl where it finds the Python package, and checks its exit status."""

    def run_tool(*arguments, status=0, **options):
        python = os.path.dirname(warm_python())
        result = run(*arguments, **{"PATH": f"{python}:{os.environ['PATH']}", "PYTHONPATH": str(PACKAGE), **options})
        assert result.returncode == status, result
        return result

    return run_tool


def write(path, tensors, metadata="null"):
    """Writes a safetensors file as MLX does: without metadata it has null. tensors: name -> (dtype, shape, bytes)."""
    at, parts = 0, [f'"__metadata__":{metadata}']
    for name, (dtype, shape, data) in tensors.items():
        parts.append(
            f'"{name}":{{"dtype":"{dtype}","shape":{json.dumps(shape)},"data_offsets":[{at},{at + len(data)}]}}'
        )
        at += len(data)
    header = ("{" + ",".join(parts) + "}").encode()
    path.write_bytes(len(header).to_bytes(8, "little") + header + b"".join(data for *_, data in tensors.values()))
    return path


def test_complex_and_packed_tensors_are_read_merged_and_left_out(run, client, name, tmp_path):
    files = []
    for step in (1, 3):
        floats = np.array([1, -1], np.float32) * step
        tensors = {
            "c": (
                "C64",
                [2],
                np.array([1 + 2j, 3 - 4j], np.complex64).tobytes()
                if step == 1
                else np.array([3 + 4j, 5], np.complex64).tobytes(),
            ),
            "packed": ("U32", [2], np.array([7, step], np.uint32).tobytes()),
            "w": ("F32", [2], floats.tobytes()),
        }
        files.append(write(tmp_path / f"step-{step}.safetensors", tensors))
    assert json.loads(run("verify", files[0], "--json").stdout)["dtypes"]["C64"]["parameters"] == 2
    assert json.loads(run("diff", *files, "--json", status=1).stdout)["differing_tensors"] == 3
    run("merge", "--shape", "uniform", "-o", tmp_path / "merged.safetensors", *files)
    data = (tmp_path / "merged.safetensors").read_bytes()
    size = int.from_bytes(data[:8], "little")
    header = json.loads(data[8 : 8 + size])
    merged = {
        key: data[8 + size + row["data_offsets"][0] : 8 + size + row["data_offsets"][1]]
        for key, row in header.items()
        if key != "__metadata__"
    }
    assert header["c"]["dtype"] == "C64" and header["packed"]["dtype"] == "U32"
    assert np.frombuffer(merged["c"], np.complex64).tolist() == [2 + 3j, 4 - 2j]
    assert np.frombuffer(merged["packed"], np.uint32).tolist() == [7, 3]
    assert "its dtype U32" not in run("get", files[0], "w").stderr
    assert "its dtype U32" in run("get", files[0], "packed", status=65).stderr
    assert "skipped 1 tensor " in run("import", name, files[0], "--updates", 5).stderr
    with client.view(name) as view:
        assert {key: value.tolist() for key, value in view.state_dict().items()} == {
            "c": [[1, 2], [3, -4]],
            "w": [1, -1],
        }


def test_what_has_no_room_is_refused_before_it_is_read(emactl, tmp_path):
    """The file has eight gigabytes, but only its header takes room on the disk."""
    path = tmp_path / "large.safetensors"
    header = b'{"w":{"dtype":"F32","shape":[2147483648],"data_offsets":[0,8589934592]}}'
    path.write_bytes(len(header).to_bytes(8, "little") + header)
    os.truncate(path, 8 + len(header) + (8 << 30))
    (tmp_path / "run").mkdir()
    daemon = DaemonProcess(tmp_path / "run", "[limits]\nmemory-max=64M\n")
    daemon.start()
    try:
        environment = {**os.environ, "EMAD_SOCKET": daemon.url}
        command = [emactl, "import", "large", path]
        done = subprocess.run(
            command, env=environment, capture_output=True, text=True, timeout=WAIT_SECONDS, check=False
        )
    finally:
        daemon.kill()
    assert done.returncode == 71
    assert "needs at least 24.0 GiB for this file, but only 64.0 MiB of its memory are left" in done.stderr


class Runs:
    """Makes a folder when its pickle is loaded."""

    def __init__(self, path):
        self.path = str(path)

    def __reduce__(self):
        return os.mkdir, (self.path,)


class Opaque:
    """A class from a training's own source."""


def test_import_reads_what_the_package_reads(run, client, name, tmp_path):
    """Checkpoints, and models in several files, with the count and the schedule that they hold."""
    torch = pytest.importorskip("torch")
    weights, average = {"w": torch.ones(3), "n": torch.tensor(4)}, {"w": torch.full((3,), 2.5), "n": torch.tensor(4)}
    schedule = {"inv_gamma": 2.0, "power": 0.75, "min_value": 0.0, "max_value": 0.999, "start_at": 0, "last_epoch": 7}
    torch.save({"model": weights, "model_ema": average, "ema_sched": schedule, "step": 90}, tmp_path / "last.pth")
    parts = [tmp_path / f"model-0000{number}-of-00002.safetensors" for number in (1, 2)]
    for part, key in zip(parts, average):
        safetensors_numpy.save_file({key: average[key].numpy()}, part)
    index = tmp_path / "model.safetensors.index.json"
    index.write_text(json.dumps({"weight_map": {key: part.name for part, key in zip(parts, average)}}))

    def imported(path, *options):
        done = run("import", name, path, "--json", "--replace", *options)
        with client.view(name) as view:
            return json.loads(done.stdout), {key: value.tolist() for key, value in view.state_dict().items()}

    answer, found = imported(tmp_path / "last.pth")
    assert found == {"w": [2.5] * 3, "n": 4}
    assert (answer["profile"], answer["updates"], answer["step"]) == (
        "ema=k-diffusion:gamma=2,power=0.75,max=0.999",
        7,
        90,
    )
    answer, found = imported(
        tmp_path / "last.pth", "--key", "model", "--profile", "slow=constant:decay=0.5", "--updates", 5
    )
    assert found == {"w": [1] * 3, "n": 4}
    assert (answer["profile"], answer["updates"], answer["step"]) == ("slow=constant:decay=0.5", 5, 5)
    assert not answer["is_schedule_assumed"]
    answer, found = imported(index)
    assert found == {"w": [2.5] * 3, "n": 4} and answer["is_schedule_assumed"]
    torch.save({"ema": {"shadow": average, "num_updates": 55, "decay": 0.5}}, tmp_path / "own.pt")
    assert imported(tmp_path / "own.pt")[0]["updates"] == 55
    assert "--replace --updates N" in run("import", name, index, "--replace").stderr
    torch.save({"ema": average, "updates": 7}, tmp_path / "yolo.pt")  # YOLO's checkpoints tell no schedule
    said = run("import", name, tmp_path / "yolo.pt", "--replace").stderr
    assert "'yolo:decay=0.9999,tau=2000' for future updates" in said and "--profile" in said
    assert "--replace --updates N" not in said
    assert "exists already; choose another name, or pass --replace" in run("import", name, parts[1], status=65).stderr


def test_stable_diffusion_s_average_is_found_among_the_weights(run, client, name, tmp_path):
    """In a pruned checkpoint of Lightning, and in a safetensors file made of it. LitEma leaves the points out of names."""
    torch = pytest.importorskip("torch")
    weights = {"model.out.w": torch.ones(3), "first_stage_model.w": torch.zeros(2)}
    average = {
        "model_ema.outw": torch.full((3,), 2.5),
        "model_ema.decay": torch.tensor(0.99),
        "model_ema.num_updates": torch.tensor(7),
    }
    torch.save({"state_dict": {**weights, **average}}, tmp_path / "pruned.ckpt")
    safetensors_numpy.save_file(
        {key: value.numpy() for key, value in {**weights, **average}.items()}, tmp_path / "pruned.safetensors"
    )
    for arguments in (["pruned.ckpt"], ["pruned.ckpt", "--key", "state_dict"], ["pruned.safetensors"]):
        answer = json.loads(run("import", name, *arguments, "--json", "--replace", cwd=tmp_path).stdout)
        assert (answer["profile"], answer["updates"]) == ("ema=torch-ema:decay=0.99", 7)
        with client.view(name) as view:
            assert {key: value.tolist() for key, value in view.state_dict().items()} == {"out.w": [2.5] * 3}


def test_of_weights_and_average_in_one_file_one_is_taken(run, client, name, tmp_path):
    """The average is taken, or what --strip names, with or without the prefix's last point."""
    both = {
        "net.w": np.ones(3, np.float32),
        "net_ema.w": np.full(3, 2.5, np.float32),
        "head.w": np.zeros(2, np.float32),
    }
    safetensors_numpy.save_file(both, tmp_path / "both.safetensors")
    for options, value in (([], 2.5), (["--strip", "net_ema"], 2.5), (["--strip", "net"], 1), (["--strip", "net."], 1)):
        run("import", name, tmp_path / "both.safetensors", "--updates", 5, "--replace", *options)
        with client.view(name) as view:
            assert {key: array.tolist() for key, array in view.state_dict().items()} == {"w": [value] * 3}
    for mark in ("net.w_ema", "net.w.ema", "net.ema_w"):
        safetensors_numpy.save_file(
            {"net.w": np.ones(3, np.float32), mark: np.full(3, 2.5, np.float32)}, tmp_path / "beside.safetensors"
        )
        run("import", name, tmp_path / "beside.safetensors", "--updates", 5, "--replace")
        with client.view(name) as view:
            assert {key: array.tolist() for key, array in view.state_dict().items()} == {"net.w": [2.5] * 3}
    safetensors_numpy.save_file(
        {"net.w": np.ones(3, np.float32), "ema_net_w": np.ones(3, np.float32)}, tmp_path / "mmcv.safetensors"
    )
    assert (
        "cannot tell which weights are the EMA"
        in run("import", name, tmp_path / "mmcv.safetensors", "--replace", status=65).stderr
    )
    joined = {"net.x.w": np.ones(3, np.float32), "net_ema.x_w": np.full(3, 2.5, np.float32)}
    safetensors_numpy.save_file(joined, tmp_path / "joined.safetensors")
    run("import", name, tmp_path / "joined.safetensors", "--updates", 5, "--replace")
    with client.view(name) as view:
        assert {key: array.tolist() for key, array in view.state_dict().items()} == {"x.w": [2.5] * 3}
    safetensors_numpy.save_file({"student.w": np.ones(3), "teacher.w": np.ones(3)}, tmp_path / "two.safetensors")
    assert "strip='teacher.'" in run("import", name, tmp_path / "two.safetensors", "--replace", status=65).stderr
    run("import", name, tmp_path / "two.safetensors", "--replace", "--strip", "teacher.")
    layers = {"w": np.ones(3, np.float32), "module.w": np.zeros(3, np.float32)}
    safetensors_numpy.save_file(layers, tmp_path / "layers.safetensors")
    run("import", name, tmp_path / "layers.safetensors", "--updates", 5, "--replace")
    with client.view(name) as view:
        assert {key: array.tolist() for key, array in view.state_dict().items()} == {"w": [1] * 3, "module.w": [0] * 3}
    layers = {"w": np.ones(3, np.float32), "ema_gate.damping": np.ones(2, np.float32)}
    safetensors_numpy.save_file(layers, tmp_path / "gate.safetensors")
    run("import", name, tmp_path / "gate.safetensors", "--updates", 5, "--replace", EMAD_PYTHON="/nowhere/python3")
    done = run("import", name, tmp_path / "both.safetensors", "--replace", status=74, EMAD_PYTHON="/nowhere/python3")
    assert "only the EMA's tensors without Python, pass --strip net_ema.\n" in done.stderr
    # Where each layer or each weight has its average beside it, no prefix names all averages.
    for names in (["a.w", "a_ema.w", "b.w", "b_ema.w"], ["a.w", "a.w_ema"]):
        safetensors_numpy.save_file({key: np.ones(3, np.float32) for key in names}, tmp_path / "layers.safetensors")
        done = run(
            "import", name, tmp_path / "layers.safetensors", "--replace", status=74, EMAD_PYTHON="/nowhere/python3"
        )
        assert "pip install" in done.stderr and "--strip" not in done.stderr


@pytest.mark.parametrize(
    "student, teacher",
    [("net.", "shadow."), ("encoder_q.", "encoder_k."), ("byol.online_net.", "byol.target_net.")],
)
def test_a_teacher_needs_a_choice_in_either_format(run, client, name, tmp_path, student, teacher):
    torch = pytest.importorskip("torch")

    def saved(state):
        torch.save(state, tmp_path / "model.pt")
        arrays = {key: value.numpy() for key, value in state.items()}
        safetensors_numpy.save_file(arrays, tmp_path / "model.safetensors")
        return tmp_path / "model.pt", tmp_path / "model.safetensors"

    def imported(file, *options):
        run("import", name, file, "--updates", 5, "--replace", *options, EMAD_PYTHON=warm_python())
        with client.view(name) as view:
            return {key: array.tolist() for key, array in view.state_dict().items()}

    for file in saved({f"{student}fc.w": torch.ones(2), f"{teacher}fc.w": torch.zeros(2)}):
        refusal = run("import", name, file, "--replace", status=65, EMAD_PYTHON=warm_python()).stderr
        assert f"strip='{teacher}'" in refusal
        assert imported(file, "--strip", teacher) == {"fc.w": [0, 0]}
    for file in saved({f"{student}fc.w": torch.ones(2), f"{teacher}gate.v": torch.zeros(3)}):
        assert imported(file) == {f"{student}fc.w": [1, 1], f"{teacher}gate.v": [0, 0, 0]}


def test_a_few_averages_beside_weights_are_taken_only_on_request(run, client, name, tmp_path):
    """Layers of a VQ-VAE, for example, have such names as well."""
    torch = pytest.importorskip("torch")
    layers = {f"layer{number}.w": torch.ones(3) for number in range(20)}
    for average in ("layer3.w_ema", "layer3.ema_w", "layer3_ema.w"):
        state = {**layers, average: torch.zeros(3)}
        torch.save(state, tmp_path / "few.pt")
        safetensors_numpy.save_file({key: value.numpy() for key, value in state.items()}, tmp_path / "few.safetensors")
        for file in ("few.pt", "few.safetensors"):
            done = run("import", name, tmp_path / file, "--updates", 5, "--replace", status=65)
            assert f"1 of 21 tensors have EMA names like '{average}'" in done.stderr and "(--key .)" in done.stderr
            run("import", name, tmp_path / file, "--updates", 5, "--replace", "--key", ".")
            with client.view(name) as view:
                assert set(view) == set(state)
    without_python = {"EMAD_PYTHON": "/nowhere/python3"}
    assert "--key ." in run("import", name, tmp_path / file, "--replace", status=74, **without_python).stderr
    run("import", name, tmp_path / file, "--replace", "--key", ".", **without_python)
    torch.save({**layers, "layer3.ema_size": torch.zeros(1)}, tmp_path / "few.pt")
    assert "names like" not in run("import", name, tmp_path / "few.pt", "--updates", 5, "--replace").stderr


def test_import_says_what_it_lacks_and_runs_nothing(run, name, tmp_path):
    torch = pytest.importorskip("torch")
    torch.save({"nets": {"teacher": {"w": torch.ones(3)}}, "x" * 900: 3}, tmp_path / "unknown.pt")
    done = run("import", name, tmp_path / "unknown.pt", status=65, EMAD_PYTHON=warm_python(), PATH="/nowhere")
    assert "'nets.teacher' (1 tensor): choose one with key= (--key)" in done.stderr
    torch.save({"model_ema": {"w": torch.ones(3)}, "more": Runs(tmp_path / "ran")}, tmp_path / "unsafe.pt")
    (tmp_path / "emad").mkdir()
    (tmp_path / "emad" / "__init__.py").write_text(f"import os; os.mkdir({str(tmp_path / 'ran')!r})")
    run("import", name, "unsafe.pt", cwd=tmp_path)
    torch.save({"model_ema": Opaque()}, tmp_path / "object.pt")
    assert "runs code that the file's author chose" in run("import", name, "object.pt", status=65, cwd=tmp_path).stderr
    assert not (tmp_path / "ran").exists()
    (tmp_path / "python3").write_text("#!/bin/sh\necho \"ModuleNotFoundError: No module named 'emad'\" >&2; exit 1")
    (tmp_path / "python3").chmod(0o755)
    for path in (tmp_path, tmp_path / "emad"):  # a Python without the package, and no Python
        done = run("import", name, "unsafe.pt", "--json", status=74, cwd=tmp_path, PATH=str(path))
        assert "pip install 'client/python[migrate]'" in json.loads(done.stderr)["error"]["message"]


@pytest.mark.parametrize(
    "names",
    [
        ["step-900", "step-1000", "step-1100"],
        ["8/model", "9/model", "10/model"],
        ["epoch=1-step=99", "epoch=2-step=100"],
        ["loss=0.9-epoch=9", "loss=0.5-epoch=10"],
        ["fid=31-step=900", "fid=27-step=1000"],
    ],
)
def test_files_are_merged_in_the_order_of_their_numbers(run, tmp_path, names):
    paths = [tmp_path / f"{name}.safetensors" for name in names]
    for number, path in enumerate(paths):
        path.parent.mkdir(exist_ok=True)
        safetensors_numpy.save_file({"n": np.array([number])}, path)
    done = run("merge", "-o", tmp_path / "merged.safetensors", *reversed(paths), "--json")
    document = json.loads(done.stdout)
    assert document["is_by_step"] and [row["file"] for row in document["parts"]] == [str(path) for path in paths]
    # Integers are not averaged: the newest file's are taken.
    assert safetensors_numpy.load_file(tmp_path / "merged.safetensors")["n"][0] == len(paths) - 1


def test_files_whose_names_tell_no_order_are_merged_as_they_are_named(run, tmp_path):
    paths = [tmp_path / f"{name}.safetensors" for name in ("late", "early", "best-3")]
    for path in paths:
        safetensors_numpy.save_file({"w": np.zeros(1, np.float32)}, path)
    document = json.loads(run("merge", "-n", *paths, "--json").stdout)
    assert not document["is_by_step"] and [row["file"] for row in document["parts"]] == [str(path) for path in paths]


def test_one_file_of_several_is_merged_as_what_it_is(run, tmp_path):
    part = "model-00001-of-00002.safetensors"
    for step in ("step-1", "step-2"):
        (tmp_path / step).mkdir()
        safetensors_numpy.save_file({"w": np.ones(1, np.float32)}, tmp_path / step / part)
    parts = [tmp_path / "step-1" / part, tmp_path / "step-2" / part]
    assert "is one of several files of a model" in run("merge", *parts, "-o", tmp_path / "merged.safetensors").stderr
    assert "is one of several" not in run("merge", *parts, "-o", tmp_path / part).stderr


def test_blanks_in_a_profile_do_not_matter(run, name, tmp_path):
    safetensors_numpy.save_file({"w": np.zeros(1, np.float32)}, tmp_path / "w.safetensors")
    done = run(
        "import",
        name,
        tmp_path / "w.safetensors",
        "--profile",
        "ema = YOLO : decay = .99",
        "--updates",
        "5e5",
        "--json",
    )
    assert json.loads(done.stdout)["updates"] == 500000
    assert (
        "name: write ema=yolo"
        in run("import", f"{name}-2", tmp_path / "w.safetensors", "--profile", "yolo", status=65).stderr
    )
