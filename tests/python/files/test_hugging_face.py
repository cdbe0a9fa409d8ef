"""Averages as Hugging Face folders: emactl export --like, and emactl watch --like with inference servers."""

import http.server
import json
import os
import signal
import subprocess
import threading
from pathlib import Path
from typing import Any

import emad
import numpy
import pytest
from conftest import WAIT_SECONDS
from life_cycle_checks import wait_until
from pages import examples, upgrade_step

save_file = pytest.importorskip("safetensors.numpy").save_file

CANNOT_CREATE, USAGE = 73, 64


class Folder:
    """A model as save_pretrained writes it: two files and their index, tied weights once; some files of other kinds."""

    def __init__(self, path: Path, dtype: type = numpy.float16) -> None:
        self.path = path
        random = numpy.random.default_rng(1)
        self.weights = {
            "model.embed.weight": random.standard_normal((8, 4)).astype(dtype),
            "model.norm.weight": random.standard_normal(4).astype(numpy.float32),
            "model.steps": numpy.array([7], numpy.int64),
            "model.scale": numpy.array(0.5, dtype),
            # Larger than the pieces in which files are read and written, and no multiple of them.
            "model.large.weight": random.standard_normal(700001).astype(dtype),
        }
        self.files = {"model-00001-of-00002.safetensors": ["model.steps", "model.embed.weight"]}
        self.files["model-00002-of-00002.safetensors"] = ["model.norm.weight", "model.large.weight", "model.scale"]
        (path / "code").mkdir(parents=True)
        (path / "checkpoint-5").mkdir()
        for name in ("config.json", "tokenizer.json", "code/model.py", "optimizer.pt", ".hidden", "checkpoint-5/optimizer.pt",
                     "checkpoint-5/config.json", "pytorch_model.bin"):  # fmt: skip
            (path / name).write_text(f'{{"is": "{name}"}}')
        for file, names in self.files.items():
            save_file({name: self.weights[name] for name in names}, path / file, metadata={"format": "pt"})
        index = {
            "metadata": {"total_size": 1},
            "weight_map": {name: file for file, names in self.files.items() for name in names},
        }
        (path / "model.safetensors.index.json").write_text(json.dumps(index))

    def state(self, prefix: str = "") -> dict[str, Any]:
        """What a training pushes: single precision, and the tied weights under both of their names."""
        state = {
            prefix + name: value if value.dtype == numpy.int64 else value.astype(numpy.float32)
            for name, value in self.weights.items()
        }
        return {**state, prefix + "lm_head.weight": state[prefix + "model.embed.weight"]}


def tensors(path: Path) -> dict[str, tuple[str, str, tuple[int, ...], bytes]]:
    """For each tensor in a folder's files: the file, its dtype, its shape and its bytes."""
    found = {}
    for file in sorted(path.glob("*.safetensors")):
        blob = file.read_bytes()
        size = 8 + int.from_bytes(blob[:8], "little")
        for name, row in json.loads(blob[8:size]).items():
            if name != "__metadata__":
                begin, end = row["data_offsets"]
                found[name] = (file.name, row["dtype"], tuple(row["shape"]), blob[size + begin : size + end])
    return found


def test_an_average_becomes_a_folder_like_another(run, client, name, tmp_path):
    like, out = Folder(tmp_path / "like"), tmp_path / "out"
    with client.trainer(name, like.state(), profiles={"ema": "constant:decay=0.5"}) as trainer:
        trainer.push(1, like.state(), wait=True)
        result = run("export", name, "--like", like.path, "-o", out, "--json")
        assert result.returncode == 0, result.stderr
        answer = json.loads(result.stdout)
        assert (answer["step"], answer["tensors"], answer["like"]) == (1, 5, str(like.path))
        # The weights did not change, so the average is what the folder had: names, files, dtypes and bytes.
        assert tensors(out) == tensors(like.path)
        files = {str(path.relative_to(out)) for path in out.rglob("*") if path.is_file()}
        assert files == {*like.files, "model.safetensors.index.json", "config.json", "tokenizer.json", "code/model.py"}
        index = json.loads((out / "model.safetensors.index.json").read_text())
        assert index == json.loads((like.path / "model.safetensors.index.json").read_text())
        assert json.loads(run("verify", out / next(iter(like.files)), "--json").stdout)["metadata"]["emad.step"] == "1"
        # The new folder appears whole or not at all, and replaces nothing.
        assert run("export", name, "--like", like.path, "-o", out).returncode == CANNOT_CREATE
        assert run("export", name, "--like", like.path, "-o", out, "--dtype", "f16").returncode == USAGE
        like.weights["model.other"] = numpy.zeros(1, numpy.float32)
        save_file({"model.other": like.weights["model.other"]}, like.path / "model-00002-of-00002.safetensors")
        result = run("export", name, "--like", like.path, "-o", tmp_path / "never")
        assert result.returncode == USAGE and "no place for 3 of" in result.stderr
        assert sorted(os.listdir(tmp_path)) == ["like", "out"]


def test_an_export_drops_prefixes_and_names_what_the_folder_lacks(run, client, name, tmp_path):
    like = Folder(tmp_path / "like")
    state = {**like.state("net."), "net.extra": numpy.ones(3, numpy.float32)}
    with client.trainer(name, state, profiles={"ema": "constant:decay=0.5"}) as trainer:
        trainer.push(1, state, wait=True)
        command = "export", name, "--like", like.path, "-o", f"{tmp_path}/out/"
        assert run(*command).stderr.endswith("--skip net.extra\n")
        assert run(*command, "--skip", "net.extra").returncode == 0
    assert tensors(tmp_path / "out") == tensors(like.path)


class Engine(http.server.ThreadingHTTPServer):
    """An inference server that remembers what it is told, and which weights it found there.

    It has the routes of vLLM, and that of SGLang 1.0.1, which needs the admin key (sglang/srt/utils/auth_levels.json).
    """

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Answer)
        self.told: list[tuple[str, dict[str, Any]]] = []
        self.found: list[dict[str, Any]] = []
        threading.Thread(target=self.serve_forever, daemon=True).start()


class Answer(http.server.BaseHTTPRequestHandler):
    server: Engine

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers.get("Content-Length", 0))) or "{}")
        if self.path == "/pull_weights" or (
            self.path == "/update_weights_from_disk" and self.headers["Authorization"] != "Bearer secret"
        ):
            self.send_error(404 if self.path == "/pull_weights" else 401)
            return
        path = body.get("model_path") or body.get("kwargs", {}).get("weights_path")
        self.server.found.append(tensors(Path(path)) if path else {})
        self.server.told.append((self.path, body))
        answer = b'{"success": true, "message": "", "results": [null]}'
        self.send_response(200)
        self.send_header("Content-Length", str(len(answer)))
        self.end_headers()
        self.wfile.write(answer)

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture
def engine(monkeypatch):
    monkeypatch.setenv("ADMIN_KEY", "secret")
    with Engine() as server:
        yield server
        server.shutdown()


def manual_lines() -> dict[str, str]:
    """The lines of the user guide that tell an inference server, by the server."""
    lines = [
        text.replace("\\\n", "").strip()
        for _, text in examples("client/docs/serving.md", "## With a command of your own")
    ]
    return {"sglang" if "update_weights_from_disk" in line else "vllm": line for line in lines}


@pytest.mark.parametrize("kind", ["sglang", "vllm"])
def test_inference_servers_get_each_average_by_the_manuals_line(engine, emactl, daemon, client, name, tmp_path, kind):
    assert not upgrade_step("lines now pause SGLang")
    like, folders = Folder(tmp_path / "like"), tmp_path / "folders"
    folders.mkdir()
    line = manual_lines()[kind].replace("~/models/Qwen3-8B", str(like.path)).replace("run42/net", name)
    port = "30000" if kind == "sglang" else "8000"
    assert f"localhost:{port}/" in line
    line = line.replace(f"localhost:{port}", f"127.0.0.1:{engine.server_port}")
    state, request_count = like.state(), 3 if kind == "sglang" else 4
    with client.trainer(name, state, profiles={"ema": "constant:decay=0.5"}) as trainer:
        trainer.push(1000, state, wait=True)
        watching = subprocess.Popen(
            ["sh", "-c", f"exec {line.replace('emactl', str(emactl), 1)}"], stdout=subprocess.PIPE, text=True,
            stderr=subprocess.STDOUT, env={**os.environ, "EMAD_SOCKET": daemon.url, "NO_PROXY": "*"}, cwd=folders,
            stdin=subprocess.DEVNULL,
        )  # fmt: skip
        try:
            for count in (1, 2, 3):
                if count > 1:
                    state = {
                        key: value if value.dtype == numpy.int64 else numpy.asarray(value + 1, value.dtype)
                        for key, value in state.items()
                    }
                    trainer.push(1000 * count, state, wait=True)
                wait_until(lambda due=count * request_count: len(engine.told) == due, "the engine's requests")
                path, body = engine.told[-2] if kind == "sglang" else engine.told[-3]
                folder = body["model_path"] if kind == "sglang" else body["kwargs"]["weights_path"]
                assert Path(folder).parent == folders and f"{count}000" in Path(folder).name
                if kind == "sglang":
                    assert (path, body) == ("/update_weights_from_disk", {"model_path": folder})
                else:
                    assert [route.partition("?")[0] for route, _ in engine.told[-4:]] == [
                        "/pause",
                        path,
                        "/reset_prefix_cache",
                        "/resume",
                    ]
                    kwargs = {"weights_path": folder, "is_checkpoint_format": True}
                    assert (path, body) == ("/collective_rpc", {"method": "reload_weights", "kwargs": kwargs})
            trainer.close()
            said = watching.communicate(timeout=WAIT_SECONDS)[0]
            assert watching.returncode == 0 and "3 runs, 0 failed" in said, said
            assert os.listdir(folders) == [Path(folder).name]
        finally:
            watching.send_signal(signal.SIGKILL)
            watching.wait()
    seen = [found for found in engine.found if found]
    assert seen[0] == tensors(like.path) and len(seen) == 3
    with client.view(name, "ema") as view:
        expected = view["model.embed.weight"].astype(numpy.float16).tobytes()
    assert seen[2]["model.embed.weight"][3] == expected != seen[1]["model.embed.weight"][3]
    assert emad.__version__


def test_the_guide_s_lines_publish_for_engines(engine, emactl, own_daemon, tmp_path, monkeypatch):
    like = Folder(tmp_path / "like")
    places = {
        "~/models/Qwen3-8B": str(like.path), "models/Qwen3-8B": str(like.path), "/shared": f"{tmp_path}/shared",
        "/scratch": f"{tmp_path}/scratch", "gpu1:8000": f"127.0.0.1:{engine.server_port}",
    }  # fmt: skip
    texts = [
        text
        for heading in ("## Publish to an engine", "## From a training script", "## Deltas")
        for _, text in examples("client/docs/serving.md", heading)
    ]
    for theirs, here in places.items():
        texts = [text.replace(theirs, here) for text in texts]
    publishes, program, applies = texts
    for folder in ("shared", "scratch"):
        (tmp_path / folder).mkdir()
    monkeypatch.setenv("EMAD_SOCKET", own_daemon.url)
    monkeypatch.setenv("PATH", f"{emactl.parent}:{os.environ['PATH']}")
    with (
        emad.Client() as client,
        client.trainer("run42/net", like.state(), profiles={"ema": "constant:decay=0.5"}) as trainer,
    ):
        trainer.push(100, like.state(), wait=True)
        subprocess.run(["sh", "-ec", publishes.replace(" 9000", " 100") + "wait $!\n" + applies], check=True)
        assert tensors(tmp_path / "scratch" / "run42") == tensors(like.path)
        assert tensors(like.path) in engine.found
        trainer.push(9000, like.state(), wait=True)
        names = {"emad": emad, "url": f"http://127.0.0.1:{engine.server_port}/collective_rpc"}
        exec(program, names)  # noqa: S102
        assert names["publisher"].step == 9000


def test_an_adapter_gets_the_names_that_peft_saves(run, client, name, tmp_path):
    """Two adapters. names: what a tensor is called in training, where a module holds the model, and in PEFT's files."""
    random, base = numpy.random.default_rng(2), "base_model.model."
    names = {
        "head.modules_to_save.{}.weight": "head.weight",
        "q.lora_A.{}.weight": "q.lora_A.weight",
        "q.lora_magnitude_vector.{}.weight": "q.lora_magnitude_vector",
        "embed.lora_embedding_A.{}": "embed.lora_embedding_A",
    }
    state = {
        f"net.{base}{long.format(adapter)}": random.standard_normal((2, 3)).astype(numpy.float32)
        for long in names
        for adapter in ("style", "q")
    }
    frozen = {
        f"net.{base}{part}.weight": numpy.ones((2, 3), numpy.float32)
        for part in ("q.base_layer", "head.original_module")
    }
    for folder in ("like", "style", "q"):
        (tmp_path / folder).mkdir()
        (tmp_path / folder / "adapter_config.json").write_text("{}")
        zeros = {base + short: numpy.zeros((2, 3), numpy.float32) for short in names.values()}
        save_file(zeros, tmp_path / folder / "adapter_model.safetensors")
    with client.trainer(name, {**frozen, **state}, profiles={"ema": "constant:decay=0.5"}) as trainer:
        trainer.push(1, {**frozen, **state}, wait=True)
        for adapter in ("style", "q"):
            out = tmp_path / f"{adapter}-averaged"
            result = run("export", name, "--like", f"{tmp_path / adapter}/", "-o", out)
            assert result.returncode == 0 and not result.stderr
            assert sorted(os.listdir(out)) == ["adapter_config.json", "adapter_model.safetensors"]
            found = {key: value[3] for key, value in tensors(out).items()}
            expected = {
                base + short: state[f"net.{base}{long.format(adapter)}"].tobytes() for long, short in names.items()
            }
            assert found == expected
        result = run("export", name, "--like", tmp_path / "like", "-o", tmp_path / "never")
        assert result.returncode == USAGE and ".style'" in result.stderr and ".q'" in result.stderr


def test_the_default_adapter_needs_no_folder_of_its_name(run, client, name, tmp_path):
    state = {
        f"q.lora_A.{adapter}.weight": numpy.full((2, 3), value, numpy.float32)
        for adapter, value in (("a", 1), ("default", 2))
    }
    (tmp_path / "like").mkdir()
    save_file({"q.lora_A.weight": numpy.zeros((2, 3), numpy.float32)}, tmp_path / "like/adapter_model.safetensors")
    with client.trainer(name, state, profiles={"ema": "constant:decay=0.5"}) as trainer:
        trainer.push(1, state, wait=True)
        assert run("export", name, "--like", tmp_path / "like", "-o", tmp_path / "out").returncode == 0
    assert tensors(tmp_path / "out")["q.lora_A.weight"][3] == state["q.lora_A.default.weight"].tobytes()
