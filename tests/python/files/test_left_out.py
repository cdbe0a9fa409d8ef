"""--like writes all that was trained or refuses, --skip leaves tensors out, and evaluations share no file."""

import json
import os
import shlex
import subprocess

import emad
import numpy
import pytest

safetensors = pytest.importorskip("safetensors.numpy")

USAGE, DATA = 64, 65
BODY = ["embed.weight", "layers.0.weight", "layers.0.bias"]


@pytest.fixture
def like(client, name, run, tmp_path):
    """Trains an EMA with some names beside a base with others. Returns its weights, and a runner of commands."""

    def prepare(trained, saved, file="model.safetensors"):
        weights = {key: numpy.full((2, 2), index + 1, numpy.float32) for index, key in enumerate(trained)}
        (tmp_path / "base").mkdir()
        safetensors.save_file({key: numpy.zeros((2, 2), numpy.float32) for key in saved}, tmp_path / "base" / file)
        with client.trainer(name, weights, profiles={"ema": "raw"}) as trainer:
            trainer.push(1, weights, wait=True)
        return weights, lambda command, *more: run(command, name, "--like", "base", *more, cwd=tmp_path)

    return prepare


@pytest.mark.parametrize(
    "command", ["export -o out", "publish --to out --until-step 1", "watch --until-step 1 --exec 'cp -r {dir} out'"]
)
def test_a_new_head_is_refused_with_a_way_out(like, tmp_path, command):
    weights, start = like([*BODY, "head.weight", "head.bias", "probe.weight"], BODY)
    done = start(*shlex.split(command))
    assert done.returncode == USAGE and not list(tmp_path.glob("out/**/*.safetensors"))
    advised = shlex.split(done.stderr[done.stderr.index("--skip") :].splitlines()[0])
    assert start(*shlex.split(command), *advised).returncode == USAGE
    assert start(*shlex.split(command), "--skip", "head.*", "--skip", "probe").returncode == 0
    (file,) = tmp_path.glob("out/**/*.safetensors")
    numpy.testing.assert_equal(safetensors.load_file(file), {key: weights[key] for key in BODY})


ADAPTER = ["base_model.model.q.lora_A.{}weight", "base_model.model.q.lora_B.{}weight"]


@pytest.mark.parametrize(
    ("own", "saved", "file"),
    [
        (BODY, BODY, "model.safetensors"),
        ([key.format("default.") for key in ADAPTER], [key.format("") for key in ADAPTER], "adapter_model.safetensors"),
    ],
    ids=["model", "adapter"],
)
@pytest.mark.parametrize("skipped", ["student", "teacher"])
def test_of_two_that_fit_none_is_taken_by_its_order(like, tmp_path, own, saved, file, skipped):
    weights, start = like([f"{module}.{key}" for module in ("student", "teacher") for key in own], saved, file)
    assert start("export", "-o", "out").returncode == USAGE and not (tmp_path / "out").exists()
    assert start("export", "-o", "out", "--skip", skipped).returncode == 0
    taken = [value for key, value in weights.items() if not key.startswith(skipped)]
    numpy.testing.assert_equal(safetensors.load_file(tmp_path / "out" / file), dict(zip(saved, taken)))


def test_a_head_that_is_trained_beside_an_adapter_is_not_left_out(like):
    trained = [*(key.format("default.") for key in ADAPTER), "base_model.model.score.weight"]
    _, start = like(trained, [key.format("") for key in ADAPTER], "adapter_model.safetensors")
    assert "score.weight" in start("export", "-o", "out").stderr


@pytest.mark.parametrize(
    ("text", "status"),
    [
        (json.dumps({"limit": [0.0, float("inf")], "seed": 2**70, "low": float("nan"), "token": "\0\ud800 NaN"}), 0),
        ("\ufeff{}\r\n", 0),
        ('{"hidden": 4', DATA),
        ("", DATA),
    ],
)
def test_a_configuration_is_read_as_python_reads_it(like, run, tmp_path, text, status):
    _, start = like(BODY, BODY)
    (tmp_path / "base/config.json").write_text(text, encoding="utf-8")
    assert start("export", "-o", "out").returncode == run("merge", "base", "-n", cwd=tmp_path).returncode == status


def test_infinity_does_not_hide_a_quantizer(like, run, tmp_path):
    like(BODY, BODY)
    (tmp_path / "base/config.json").write_text(json.dumps({"limit": float("inf"), "quantization_config": {"bits": 4}}))
    assert "quantized" in run("merge", "base", "-n", cwd=tmp_path).stderr


@pytest.mark.parametrize("placeholder", ["{file}", "{dir}"])
def test_a_watch_neither_replaces_nor_deletes_what_another_has_written(like, run, name, tmp_path, placeholder):
    like(BODY, BODY)
    more = ["--like", "base"] * (placeholder == "{dir}")
    for _ in range(3):
        assert run("watch", name, "-u", 1, "-x", f"echo {placeholder} >>seen", *more, cwd=tmp_path).returncode == 0
    seen = (tmp_path / "seen").read_text().splitlines()
    assert len(set(seen)) == 3 and all((tmp_path / path).exists() for path in seen)


def test_the_directory_that_an_engine_has_loaded_outlives_failed_reloads(like, client, name, emactl, daemon, tmp_path):
    weights, _ = like(BODY, BODY)
    command = [
        emactl,
        "--socket",
        daemon.url,
        "watch",
        name,
        "--like",
        "base",
        "--json",
        "-u",
        "4",
        "-x",
        "test {step} = 2",
    ]
    trainer = client.trainer(name, weights, profiles={"ema": "raw"}, resume="must")
    with trainer, subprocess.Popen(command, stdout=subprocess.PIPE, cwd=tmp_path) as watch:
        paths = [json.loads(watch.stdout.readline())["file"]]
        for step in (2, 3, 4):
            trainer.push(step, weights, wait=True)
            paths.append(json.loads(watch.stdout.readline())["file"])
    assert list(map(os.path.exists, paths)) == [False, True, False, True]


def test_the_example_of_list_keeps_runs_apart(own_daemon, emactl, run, tmp_path):
    daemon, weights = own_daemon, {"w": numpy.ones(2)}
    with emad.Client(daemon.url) as client:
        for name in ("a/net", "b/net"):
            with client.trainer(name, weights, profiles={"ema": "raw"}) as trainer:
                trainer.push(1, weights, wait=True)
    (line,) = (line for line in run("list", "--help").stdout.splitlines() if "emactl export" in line)
    (tmp_path / "out").mkdir()
    variables = {**os.environ, "PATH": f"{emactl.parent}:{os.environ['PATH']}", "EMAD_SOCKET": daemon.url}
    subprocess.run(["sh", "-c", line], cwd=tmp_path / "out", env=variables, check=True)
    assert len(list((tmp_path / "out").rglob("*.safetensors"))) == 2
