"""emactl publish and apply: a chain of versions that inference engines follow, and what is left where one is killed."""

from __future__ import annotations

import fcntl
import http.server
import json
import os
import re
import signal
import socket
import subprocess
import threading
import time
from collections import Counter
from pathlib import Path
from typing import Any

import emad
import numpy
import pytest
from conftest import WAIT_SECONDS, Web, sampled, wait_gone
from pages import upgrade_step
from test_hugging_face import Folder, tensors
from test_page import BROWSER, browse

USAGE, DATA, NO_INPUT, UNAVAILABLE, CANNOT_CREATE, TEMPORARY = 64, 65, 66, 69, 73, 75


class Training:
    """A model that changes a little with each step."""

    def __init__(self, client, name: str, like: Folder) -> None:
        self.state = like.state()
        self.trainer = client.trainer(name, self.state, profiles={"ema": "constant:decay=0.5"})

    def push(self, step: int) -> None:
        self.state["model.embed.weight"] = self.state["model.embed.weight"] + numpy.float32(step % 3)
        self.state["lm_head.weight"] = self.state["model.embed.weight"]
        self.state["model.large.weight"] = self.state["model.large.weight"].copy()
        self.state["model.large.weight"][step % 2 :: 999] += numpy.float32(0.25)
        self.trainer.push(step, self.state, wait=True)


@pytest.fixture
def like(tmp_path):
    return Folder(tmp_path / "like")


@pytest.fixture
def training(client, name, like):
    opened = Training(client, name, like)
    yield opened
    opened.trainer.close()


@pytest.fixture
def publish(emactl, daemon, name, like, tmp_path):
    """Starts a publisher; its lines are JSON."""
    running = []

    def start(*arguments):
        command = [
            emactl,
            "publish",
            name,
            "--socket",
            daemon.url,
            "--like",
            like.path,
            "--to",
            tmp_path / "to",
            "--json",
        ]
        running.append(subprocess.Popen([*map(str, [*command, *arguments])], stdout=subprocess.PIPE, text=True))
        return running[-1]

    yield start
    for process in running:
        process.kill()
        process.communicate()


def published(process: subprocess.Popen) -> dict[str, Any]:
    """The next line about a version."""
    while (line := json.loads(process.stdout.readline()))["event"] != "published":
        pass
    return line


def versions(path: Path) -> list[str]:
    return sorted(entry for entry in os.listdir(path) if not entry.startswith("."))


@pytest.mark.long
@pytest.mark.parametrize("checksum", ["xxh3-128", "adler32"])
def test_each_version_is_what_an_export_of_it_is(training, publish, run, name, like, tmp_path, checksum):
    to, local = tmp_path / "to", tmp_path / "local"
    training.push(1)
    publisher = publish("--until-step", 7, "--whole-every", 4, "--checksum", checksum, "--keep", 3)
    for step in range(1, 8):
        if step > 1:
            training.push(step)
        line = published(publisher)
        assert (line["step"], line["number"], line["is_complete"]) == (step, step, step in (1, 5))
        assert run("export", name, "--like", like.path, "-o", tmp_path / f"export{step}").returncode == 0
        if step % 2:
            done = run("apply", to, "--to", local, "--json")
            assert done.returncode == 0, done.stderr
            assert json.loads(done.stdout)["number"] == step
            assert tensors(local) == tensors(tmp_path / f"export{step}")
    assert publisher.wait(WAIT_SECONDS) == 0
    # The latest three versions were to stay, and those that they are built on.
    assert versions(to) == [f"weight_v{number:06}" for number in (5, 6, 7)]
    # Backwards, from the complete one; what was added stays, and so do the small files.
    (local / "notes.txt").write_text("mine")
    for number in (6, 7, 7):
        assert run("apply", to, "--to", local, "--number", number).returncode == 0
        assert tensors(local) == tensors(tmp_path / f"export{number}")
    assert (local / "config.json").read_text() == (like.path / "config.json").read_text()
    index = json.loads((to / "weight_v000006" / "model.safetensors.index.json").read_text())
    assert set(index["weight_map"]) <= {"model.embed.weight", "model.large.weight"}
    expected = {"version": "000006", "base_version": "000005", "delta_encoding": "xor", "compression_format": "zstd"}
    assert expected.items() <= index["metadata"].items() and index["metadata"]["checksum_format"] == checksum


def test_the_index_has_the_name_that_engines_look_for(training, publish, run, like, tmp_path):
    own, usual = "diffusion_pytorch_model.safetensors.index.json", "model.safetensors.index.json"
    (like.path / usual).rename(like.path / own)
    training.push(1)
    publisher = publish("--until-step", 2)
    published(publisher)
    training.push(2)
    published(publisher)
    assert run("apply", tmp_path / "to", "--to", tmp_path / "local").returncode == 0
    for folder in ("to/weight_v000001", "to/weight_v000002", "local"):
        texts = {(tmp_path / folder / name).read_text() for name in (own, usual)}
        assert len(texts) == 1 and "weight_map" in texts.pop(), folder
    assert publisher.wait(WAIT_SECONDS) == 0


def test_it_may_be_started_before_the_training(request, publish, tmp_path):
    publisher = publish("--until-step", 1, "--timeout", WAIT_SECONDS)
    deadline = time.monotonic() + WAIT_SECONDS
    while not (tmp_path / "to").exists():
        assert time.monotonic() < deadline
        time.sleep(0.01)
    training = request.getfixturevalue("training")
    assert published(publisher)["step"] == 0
    training.push(1)
    assert published(publisher)["step"] == 1
    assert publisher.wait(WAIT_SECONDS) == 0


def test_numbers_go_on_and_a_gap_begins_anew(training, client, publish, run, name, like, tmp_path):
    to = tmp_path / "to"
    training.push(1)
    publisher = publish("--until-step", 2)
    assert published(publisher)["is_complete"]
    for seconds in (0.5, 5, 50):  # on a busy machine the first may be too few to hear of the daemon
        code = run("publish", name, "--like", like.path, "--to", to, "--timeout", seconds).returncode
        if code != UNAVAILABLE:
            break
    assert code == TEMPORARY
    training.push(2)
    assert not published(publisher)["is_complete"]
    assert publisher.wait(WAIT_SECONDS) == 0
    before = {version: tensors(to / version) for version in versions(to)}
    # All versions are gone, but the publisher still knows their numbers.
    for version in versions(to):
        os.rename(to / version, tmp_path / version)
    publisher = publish("--until-step", 2)
    line = published(publisher)
    assert (line["number"], line["is_complete"]) == (3, True)
    assert publisher.wait(WAIT_SECONDS) == 0
    for version, contents in before.items():
        os.rename(tmp_path / version, to / version)
        assert tensors(to / version) == contents
    # Training goes back: the next version is complete, and needs none before it.
    publisher = publish()
    assert published(publisher)["number"] == 4
    training.push(5)
    assert not published(publisher)["is_complete"]
    training.trainer.close()
    training.trainer = client.trainer(
        name, training.state, profiles={"ema": "constant:decay=0.5"}, start_step=2, rewind="continue"
    )
    training.push(3)
    line = published(publisher)
    assert (line["step"], line["number"], line["is_complete"]) == (3, 6, True)


def test_no_version_is_looked_at_for_each_that_is_built_on_it(training, emactl, daemon, name, like, tmp_path):
    """Between two complete versions there may be thousands."""
    to = tmp_path / "to"
    training.push(1)
    command = [emactl, "publish", name, "--socket", daemon.url, "--like", like.path, "--to", to, "--until-step", "7"]
    command += ["--whole-every", "99", "--keep", "1"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as publisher:
        for step in range(1, 8):
            if step > 1:
                training.push(step)
            assert publisher.stdout.readline().startswith(f"step {step}: ")
            if step == 5:
                (to / "weight_v000002" / "model.safetensors.index.json").write_text("nothing that can be read")
        (note,) = publisher.communicate(timeout=WAIT_SECONDS)[1].splitlines()
        assert note.endswith("checkpoint-5, pytorch_model.bin")
    assert len(versions(to)) == 7


def test_another_average_begins_anew_although_its_steps_go_on(training, client, publish, name, tmp_path):
    """After a rollback, with other tensors, and where a training began anew. Each time the steps are beyond the one published last."""

    def register(**arguments: Any) -> None:
        training.trainer.close()
        training.trainer = client.trainer(name, training.state, profiles={"ema": "constant:decay=0.5"}, **arguments)

    def is_complete_at(step: int) -> bool:
        training.push(step)
        line = published(publisher)
        assert line["step"] == step
        return line["is_complete"]

    training.push(10)
    publisher = publish("--every", 10, "--whole-every", 99)
    assert published(publisher)["is_complete"] and not is_complete_at(20)
    training.push(21)
    training.push(22)
    training.trainer.close()
    client.rollback(name, 21)
    register()
    assert is_complete_at(30) and not is_complete_at(40)
    training.state["more"] = numpy.ones(3, numpy.int64)
    register(resume="adapt")
    assert is_complete_at(50) and not is_complete_at(60)
    register(resume="never")
    assert is_complete_at(70) and not is_complete_at(80)
    # Somebody has removed a version that others are built on.
    os.rename(tmp_path / "to" / versions(tmp_path / "to")[-2], tmp_path / "gone")
    assert is_complete_at(90) and not is_complete_at(100)


def test_apply_replaces_what_it_wrote_and_refuses_the_rest(training, publish, run, tmp_path):
    to, local = tmp_path / "to", tmp_path / "local"
    training.push(1)
    publisher = publish("--until-step", 3, "--whole-every", 9)
    for step in (1, 2, 3):
        if step > 1:
            training.push(step)
        published(publisher)
    assert publisher.wait(WAIT_SECONDS) == 0
    assert run("apply", to, "--to", local, "--number", 2).returncode == 0
    # Weights that somebody changed are noticed.
    file = local / "model-00002-of-00002.safetensors"
    file.write_bytes(file.read_bytes()[:-1] + b"x")
    result = run("apply", to, "--to", local)
    assert result.returncode == 0 and "changed or damaged since version 2" in result.stderr
    good = tensors(local)
    # A damaged difference changes nothing.
    file = to / "weight_v000002" / "model-00001-of-00002.safetensors"
    whole = file.read_bytes()
    for place in sampled(range(len(whole) - 40, len(whole)), 3):
        file.write_bytes(whole[:place] + bytes([whole[place] ^ 1]) + whole[place + 1 :])
        result = run("apply", to, "--to", tmp_path / "new")
        assert result.returncode == DATA and not (tmp_path / "new").exists()
    file.write_bytes(whole)
    assert run("apply", to, "--to", tmp_path / "like").returncode == CANNOT_CREATE
    result = run("apply", to, "--to", local, "--number", 9)
    assert (
        result.returncode == NO_INPUT and "has no version 9: it is not published yet; the newest is 3" in result.stderr
    )
    result = run("publish", training.trainer.model, "--like", tmp_path / "like", "--to", tmp_path / "none" / "to")
    assert result.returncode == NO_INPUT and "its parent directory does not exist" in result.stderr
    assert run("apply", tmp_path / "like", "--to", local).returncode == NO_INPUT
    os.rename(to / "weight_v000001", tmp_path / "gone")
    result = run("apply", to, "--to", tmp_path / "new")
    assert result.returncode == NO_INPUT and "version 2 is built on version 1, which is not in" in result.stderr
    assert tensors(local) == good and not [entry for entry in os.listdir(tmp_path) if entry.startswith(".")]


def test_apply_takes_the_next_version_where_the_newest_is_removed_while_it_reads(
    training, run, emactl, name, like, tmp_path
):
    to = tmp_path / "to"
    publish_one = ["publish", name, "--like", like.path, "--to", to, "--until-step", 1]
    training.push(1)
    assert run(*publish_one).returncode == 0
    index = to / "weight_v000001" / "model.safetensors.index.json"
    text = index.read_text()
    index.unlink()
    os.mkfifo(index)
    command = [emactl, "apply", to, "--to", tmp_path / "local", "--json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as reader:
        with open(index, "w", encoding="utf-8") as pipe:  # opens when `emactl apply` begins to read
            os.rename(to / "weight_v000001", tmp_path / "removed")
            assert run(*publish_one).returncode == 0
            pipe.write(text)
        assert json.loads(reader.communicate(timeout=WAIT_SECONDS)[0])["number"] == 2
    assert tensors(tmp_path / "local") == tensors(to / "weight_v000002")


def test_apply_holds_a_lock_that_nfs_shares_between_nodes_and_leaves_no_file(
    training, run, emactl, name, like, tmp_path
):
    to, lock = tmp_path / "to", tmp_path / ".emad-lock-local"
    training.push(1)
    assert run("publish", name, "--like", like.path, "--to", to, "--until-step", 1).returncode == 0
    index = to / "weight_v000001" / "model.safetensors.index.json"
    text = index.read_text()
    index.unlink()
    os.mkfifo(index)
    with subprocess.Popen([emactl, "apply", to, "--to", f"{tmp_path}/local/"], stdout=subprocess.DEVNULL) as first:
        with open(index, "w", encoding="utf-8") as pipe:  # opens when `emactl apply` begins to read
            with open(lock, "r+b") as rival, pytest.raises(BlockingIOError):
                fcntl.flock(rival, fcntl.LOCK_EX | fcntl.LOCK_NB)
            index.unlink()
            index.write_text(text)
            others = [subprocess.Popen(first.args, stdout=subprocess.DEVNULL) for _ in range(3)]
            pipe.write(text)
        assert [process.wait(WAIT_SECONDS) for process in (first, *others)] == [0] * 4
    assert tensors(tmp_path / "local") == tensors(to / "weight_v000001") and not list(tmp_path.glob(".*"))


@pytest.mark.long
@pytest.mark.parametrize("what", ["publish", "apply"])
def test_killed_at_any_moment_it_leaves_a_whole_version(
    training, publish, run, emactl, daemon, name, like, tmp_path, what
):
    """emactl is killed at system calls drawn by chance, and then called again."""
    to, local = tmp_path / "to", tmp_path / "local"
    training.push(1)
    publisher = publish("--until-step", 2)
    published(publisher)
    training.push(2)
    published(publisher)
    assert publisher.wait(WAIT_SECONDS) == 0
    assert run("apply", to, "--to", local, "--number", 1).returncode == 0
    if what == "publish":
        command = [
            "publish",
            name,
            "--socket",
            daemon.url,
            "--like",
            like.path,
            "--to",
            to,
            "--until-step",
            2,
            "--keep",
            1,
        ]
    else:
        command = ["apply", to, "--to", local]
    calls = "mkdir,mkdirat,openat,pwrite64,write,fsync,fdatasync,rename,renameat2,unlink,unlinkat,rmdir"
    trace = tmp_path / "trace"
    listed = subprocess.run(
        ["strace", "-f", "-qq", "-o", trace, "-e", f"trace={calls}", emactl, *map(str, command)],
        check=False,
        capture_output=True,
    )
    if not trace.exists() or listed.returncode:
        pytest.skip("strace cannot trace here")
    allowed = {json.dumps(sorted(map(repr, tensors(local).items())))}
    # strace counts each kind of call by itself, and those of each thread.
    seen: Counter[tuple[str, str]] = Counter()
    moments = []
    for thread, call in re.findall(r"^(\d+) +(\w+)\(", trace.read_text(), re.MULTILINE):
        seen[thread, call] += 1
        moments.append((call, seen[thread, call]))
    killed_count = 0  # not always: a thread that waits makes more or fewer calls
    for call, moment in sampled(moments, 4):
        if what == "apply":
            run("apply", to, "--to", local, "--number", 1)
            allowed.add(json.dumps(sorted(map(repr, tensors(local).items()))))
        before = versions(to)
        killed = ["strace", "-f", "-qq", "-o", "/dev/null", "-e", f"trace={calls}", "-e"]
        killed += [f"inject={call}:signal=KILL:when={moment}", str(emactl), *map(str, command)]
        killed_count += subprocess.run(killed, check=False, capture_output=True, timeout=WAIT_SECONDS).returncode != 0
        if what == "apply":
            assert json.dumps(sorted(map(repr, tensors(local).items()))) in allowed
        else:
            assert before[-1] <= versions(to)[-1]
        fresh = tmp_path / f"fresh-{call}-{moment}"
        result = run("apply", to, "--to", fresh)
        assert result.returncode == 0, result.stderr
        assert run(*command).returncode == 0
    assert killed_count > 0 and not [entry for entry in os.listdir(to) if entry.startswith(".emad-export")]


class Engine(http.server.ThreadingHTTPServer):
    """An inference server that remembers what it is told. It may be away, and it asks for a key."""

    def __init__(self, port: int = 0) -> None:
        super().__init__(("127.0.0.1", port), Answer)
        self.told: list[tuple[str, dict[str, Any]]] = []
        self.changed = threading.Condition()
        self.is_away = False
        self.hangs_at, self.released = "", threading.Event()  # the answer to this path ends when the event is set
        self.answers: dict[str, tuple[int, str]] = {}  # by path; all others say that all is well
        threading.Thread(target=self.serve_forever, daemon=True).start()

    def wait(self, path: str, **members: object) -> None:
        """Waits until the engine was told this."""
        with self.changed:
            assert self.changed.wait_for(
                lambda: any(told == path and members.items() <= body.items() for told, body in self.told), WAIT_SECONDS
            ), self.told


class Answer(http.server.BaseHTTPRequestHandler):
    server: Engine

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        is_good = not self.server.is_away and self.headers["Authorization"] == "Bearer secret"
        status, answer = self.server.answers.get(self.path, (200, '{"success": true}'))
        self.send_response(status if is_good else 503 if self.server.is_away else 401)
        self.end_headers()
        self.wfile.write(answer.encode() if is_good else f"refused: {self.headers['Authorization']}".encode())
        with self.server.changed:
            if is_good:
                self.server.told.append((self.path, body))
            self.server.changed.notify_all()
        if self.path == self.server.hangs_at:
            self.server.released.wait()

    def log_message(self, *_: object) -> None:
        pass


def test_engines_are_told_each_in_its_words(training, publish, run, name, like, tmp_path):
    key, to = tmp_path / "key", tmp_path / "to"
    key.write_text("secret\n")
    engines = [Engine() for _ in range(3)]
    pulling, loading, vllm = engines
    pulling.is_away = True
    urls = [f"http://127.0.0.1:{engine.server_port}" for engine in engines]
    training.push(1)
    publisher = publish(
        "--until-step", 4, "--whole-every", 3, "--token-file", key,
        "--notify", urls[0] + "/pull_weights?local_checkpoint_dir=/scratch/my n%C3%A9t%",
        "--notify", urls[1] + "/update_weights_from_disk", "--notify", urls[2] + "/collective_rpc",
    )  # fmt: skip
    assert published(publisher)["number"] == 1
    loading.wait("/update_weights_from_disk", model_path=f"{to}/weight_v000001", weight_version="000001")
    vllm.wait("/reset_prefix_cache?reset_running_requests=true")
    vllm.wait("/update_weight_version", new_version="1")
    kwargs = {"weights_path": f"{to}/weight_v000001", "is_checkpoint_format": True}
    assert ("/collective_rpc", {"method": "reload_weights", "kwargs": kwargs}) in vllm.told
    # An engine that is away holds up nobody. When it is back it goes on with the newest version.
    for step in (2, 3):
        training.push(step)
        published(publisher)
    pulling.is_away = False
    training.push(4)
    published(publisher)
    pulling.wait("/pull_weights", local_checkpoint_dir="/scratch/my nét%", source_dir=str(to), target_version=4)
    pulling.wait("/update_weights_from_disk", model_path="/scratch/my nét%", weight_version="000004")
    # The engine may have a version of another folder with a higher number, so it is first told to load version 0.
    assert [body["target_version"] for path, body in pulling.told if path == "/pull_weights"][:2] == [0, 4]
    loading.wait("/update_weights_from_disk", model_path=f"{to}/weight_v000004")
    rest = publisher.communicate(timeout=WAIT_SECONDS)[0]
    assert publisher.returncode == 0 and "secret" not in rest
    assert [body["model_path"][-1] for _, body in loading.told if "model_path" in body] == ["1", "4"]
    for engine in engines:
        engine.shutdown()
        engine.server_close()
    for url in (
        "https://host/pull_weights",
        "http://host/other",
        "http://host/pull_weights",
        "http:///pull_weights",
        "http://h:x/",
    ):
        result = run("publish", name, "--like", like.path, "--to", to, "--notify", url)
        assert result.returncode == USAGE and url in result.stderr


def test_an_engine_that_answers_with_the_key_does_not_bring_it_into_the_log(training, publish, tmp_path):
    key, engine = tmp_path / "key", Engine()
    key.write_text("secret\n")
    engine.is_away = True
    training.push(1)
    (option,) = upgrade_step("refuses a URL with a user or a password")
    publisher = publish(option, key, "--notify", f"http://127.0.0.1:{engine.server_port}/update_weights_from_disk")
    while (line := json.loads(publisher.stdout.readline()))["event"] != "engine":
        pass
    assert line["error"].endswith("answered 503: refused: Bearer ******")
    engine.shutdown()
    engine.server_close()


def test_an_engine_that_never_answers_holds_up_nobody(training, publish, tmp_path):
    key, engine = tmp_path / "key", Engine()
    key.write_text("secret\n")
    with socket.create_server(("127.0.0.1", 0)) as silent:
        urls = [
            f"http://127.0.0.1:{port}/update_weights_from_disk"
            for port in (silent.getsockname()[1], engine.server_port)
        ]
        training.push(1)
        publisher = publish(
            "--whole-every", 1, "--keep", 1, "--token-file", key, "--notify", urls[0], "--notify", urls[1]
        )
        silent.settimeout(WAIT_SECONDS)
        connection, _ = silent.accept()
        for step in (1, 2, 3):
            if step > 1:
                training.push(step)
            assert published(publisher)["number"] == step
            engine.wait("/update_weights_from_disk", weight_version=f"{step:06}")
        # The engine may still read the versions that it was told of.
        assert versions(tmp_path / "to") == [f"weight_v{number:06}" for number in (1, 2, 3)]
        connection.close()
    engine.shutdown()
    engine.server_close()


@pytest.mark.long
def test_the_daemon_shows_where_engines_are(emactl, served, web: Web, name, like, tmp_path):
    """The daemon names each engine by its host and port alone, until the publisher has gone."""
    key = tmp_path / "key"
    key.write_text("secret\n")
    behind, away = Engine(), Engine()
    away.is_away = True
    places = [f"127.0.0.1:{engine.server_port}" for engine in (behind, away)]
    path = f"/v1/models/{name}"
    command = [emactl, "publish", name, "--socket", served.url, "--like", like.path, "--to", tmp_path / "to", "--json"]
    command += ["--token-file", key, "--notify", f"http://{places[0]}/pull_weights?local_checkpoint_dir=/secret"]
    command += ["--notify", f"http://{places[1]}/update_weights_from_disk?key=secret"]

    def shown(*rows: tuple[int | None, int | None]) -> None:
        """Waits until the daemon shows this step and lag of each engine."""
        expected = [{"engine": place, "step": step, "lag_steps": lag} for place, (step, lag) in zip(places, rows)]
        deadline = time.monotonic() + WAIT_SECONDS
        while (engines := web.json(path)["engines"]) != expected:
            assert time.monotonic() < deadline, engines
            time.sleep(0.02)

    with emad.Client(served.url) as client:
        training = Training(client, name, like)
        training.push(10)
        with subprocess.Popen([*map(str, command)], stdout=subprocess.PIPE, text=True) as publisher:
            published(publisher)
            shown((10, 0), (None, None))
            behind.is_away = True
            training.push(14)
            shown((10, 4), (None, None))
            metrics = web.request("/metrics").text.decode()
            assert f'\nemad_engine_step{{model="{name}",engine="{places[0]}"}} 10\n' in metrics
            assert f'\nemad_engine_lag_steps{{model="{name}",engine="{places[0]}"}} 4\n' in metrics
            table = (
                subprocess.check_output([emactl, "--socket", served.url, "show", name], text=True)
                .split("\n\n")[-1]
                .splitlines()
            )
            assert [row.split() for row in table] == [
                ["ENGINE", "STEP", "BEHIND"],
                [places[0], "10", "4"],
                [places[1], "-", "-"],
            ]
            assert places[1] not in metrics and "secret" not in metrics + json.dumps(web.json(path))
            if BROWSER:
                page, console = browse(web, tmp_path, fragment=f"#{name}")
                rows = re.sub(r"<[^>]*>", " ", page.split('id="engines"', 1)[1].split("</tbody>", 1)[0]).split()
                assert not console and rows[1:4] == [places[0], "10", "4"] and "secret" not in page, (console, rows)
            behind.is_away = away.is_away = False
            shown((14, 0), (14, 0))
            publisher.terminate()
        training.trainer.close()
        client.remove(name)
    for engine in (behind, away):
        engine.shutdown()
        engine.server_close()


def test_a_publisher_that_is_interrupted_ends_as_it_should(training, publish, tmp_path):
    training.push(1)
    publisher = publish()
    published(publisher)
    publisher.send_signal(signal.SIGINT)
    assert publisher.wait(WAIT_SECONDS) == -signal.SIGINT
    assert versions(tmp_path / "to") == ["weight_v000001"]


def test_a_training_script_publishes_beside_itself(training, run, run_python, daemon, name, like, tmp_path):
    to = tmp_path / "to"
    training.push(1)
    with emad.publish(name, like.path, to, until_step=2, keep=0, url=daemon.url) as publisher:
        training.push(2)
        assert publisher.wait(WAIT_SECONDS)
        assert publisher.step == 2 and versions(to)[-1] == f"weight_v{publisher.number:06}"
    with emad.publish(name, like.path, to, url=daemon.url):
        pass
    with pytest.warns(emad.EmadWarning, match="stopped: .*nothing"):
        assert not emad.publish(f"{name}:nothing", like.path, to, url=daemon.url).wait(WAIT_SECONDS)
    with socket.socket() as nobody:
        nobody.bind(("127.0.0.1", 0))
        engine = f"http://127.0.0.1:{nobody.getsockname()[1]}/update_weights_from_disk"

        def publish_until(heard: pytest.WarningsRecorder) -> None:
            deadline = time.monotonic() + WAIT_SECONDS
            with emad.publish(name, like.path, to, url=daemon.url, notify=engine):
                while not heard and time.monotonic() < deadline:
                    time.sleep(0.01)

        with pytest.warns(emad.EmadWarning, match="engine .* step 2: .*refused") as heard:
            publish_until(heard)
    # If the script is killed, its publisher ends as well.
    program = f"""
import emad, os, signal, time
publisher = emad.publish({name!r}, {str(like.path)!r}, {str(to)!r})
while publisher.step is None:
    time.sleep(0.01)
print(publisher._process.pid, flush=True)
os.kill(os.getpid(), signal.SIGKILL)
"""
    wait_gone(int(run_python(program).stdout))
