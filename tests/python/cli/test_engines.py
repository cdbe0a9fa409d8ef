"""emactl publish --notify with engines that fail: each is told again, and none holds up the publisher beyond its time."""

from __future__ import annotations

import contextlib
import json
import signal
import socket
import subprocess
import threading
from typing import TYPE_CHECKING, Any

import pytest
from conftest import WAIT_SECONDS
from ports import free_port
from test_hugging_face import Folder
from test_publish import Engine, Training, published

if TYPE_CHECKING:
    from collections.abc import Callable, Iterator

PATH = "/update_weights_from_disk"
UNAVAILABLE = 69
PAUSE, RELOAD, RESUME = "/pause?mode=keep", "/collective_rpc", "/resume"


@pytest.fixture
def training(client, name, tmp_path) -> Iterator[Training]:
    opened = Training(client, name, Folder(tmp_path / "like"))
    opened.push(1)
    yield opened
    opened.trainer.close()


@pytest.fixture
def publish(emactl, daemon, name, tmp_path) -> Iterator[Callable[..., subprocess.Popen[str]]]:
    """Starts a publisher that tells engines at these ports."""
    (tmp_path / "key").write_text("secret\n")
    command = [
        emactl,
        "publish",
        name,
        "--socket",
        daemon.url,
        "--like",
        tmp_path / "like",
        "--to",
        tmp_path / "to",
        "--json",
    ]
    command += ["--token-file", tmp_path / "key"]
    running = []

    def start(ports: list[int], *arguments: object) -> subprocess.Popen[str]:
        urls = [f"--notify=http://127.0.0.1:{port}{PATH}" for port in ports]
        running.append(subprocess.Popen([*map(str, [*command, *urls, *arguments])], stdout=subprocess.PIPE, text=True))
        return running[-1]

    yield start
    for process in running:
        process.kill()
        process.wait()
        process.stdout.close()


def engine_lines(publisher: subprocess.Popen[str]) -> list[dict[str, Any]]:
    """What a publisher says of engines until it ends."""
    lines = map(json.loads, publisher.communicate(timeout=WAIT_SECONDS)[0].splitlines())
    return [line for line in lines if line["event"] == "engine"]


def talk_for_ever(server: socket.socket) -> None:
    while True:
        try:
            connection = server.accept()[0]
        except OSError:
            return
        with connection, contextlib.suppress(OSError):
            while True:
                connection.sendall(b" " * 65536)


@pytest.mark.long
@pytest.mark.parametrize("talks", [False, True], ids=["silent", "endless"])
def test_a_publisher_ends_although_an_engine_never_does(training, publish, talks):
    """The engine never answers, or its answer has no end. Another engine has the version meanwhile."""
    other = Engine()
    with socket.create_server(("127.0.0.1", 0)) as server:
        if talks:
            threading.Thread(target=talk_for_ever, args=(server,), daemon=True).start()
        port = server.getsockname()[1]
        publisher = publish([port, other.server_port], "--until-step", 1, "--notify-timeout", "1s")
        lines = engine_lines(publisher)
        assert publisher.returncode == UNAVAILABLE
        errors = {line["error"] for line in lines if f":{port}/" in line["url"]}
        late = f"127.0.0.1:{port}/pause_generation has not answered in full within "
        assert any(error.startswith(late) for error in errors)
        assert all(error.startswith((late, "the engine may still be paused")) for error in errors)
        assert all("raise --notify-timeout" in error for error in errors)
        server.shutdown(socket.SHUT_RDWR)
    other.wait(PATH, weight_version="000001")
    other.shutdown()
    other.server_close()


def test_an_engine_that_always_fails_is_told_three_times_at_the_end(training, publish):
    engine = Engine()
    engine.is_away = True
    publisher = publish([engine.server_port], "--until-step", 1)
    lines = engine_lines(publisher)
    assert publisher.returncode == UNAVAILABLE and len(lines) >= 3  # the engine may have been told before the end, too
    assert all("answered 503" in line["error"] for line in lines)
    engine.shutdown()
    engine.server_close()


@pytest.mark.parametrize(
    "path, answer, is_loaded",
    [
        (
            "/reset_prefix_cache?reset_running_requests=true",
            (200, '{"success": false}'),
            False,
        ),  # vLLM still answers from old weights
        ("/update_weight_version", (404, '{"detail": "Not Found"}'), True),  # an earlier version of vLLM
        (PAUSE, (404, '{"detail": "Not Found"}'), True),  # an earlier version of vLLM
        (RESUME, (500, '{"error": "Failed to resume generation"}'), False),
        ("/collective_rpc", (404, '{"detail": "Not Found"}'), False),  # vLLM is not in its development mode
    ],
)
def test_loaded_is_what_vllm_says_of_itself(training, publish, path, answer, is_loaded):
    engine = Engine()
    engine.answers[path] = answer
    url = f"http://127.0.0.1:{engine.server_port}/collective_rpc"
    lines = engine_lines(publish([], "--until-step", 1, "--notify", url))
    told = [path for path, _ in engine.told]
    assert told[:2] == [PAUSE, RELOAD] and (RESUME not in told if path == PAUSE else told[-1] == RESUME)
    assert {line["is_loaded"] for line in lines} == {is_loaded}
    assert is_loaded or f"{path} answered {answer[0]}: {answer[1]}" in lines[0]["error"]
    engine.shutdown()
    engine.server_close()


@pytest.fixture
def engine() -> Iterator[Engine]:
    with Engine() as server:
        yield server
        server.released.set()
        server.shutdown()


@pytest.mark.parametrize("route", [PATH, RELOAD])
@pytest.mark.parametrize(
    ("options", "complete"), [([], [1, 2, 3]), (["--whole-every", 10], [1, 3])], ids=["default", "deltas"]
)
def test_an_engine_without_deltas_ends_with_the_last_version(training, publish, engine, route, options, complete):
    publisher = publish([], "--until-step", 3, "--notify", f"http://127.0.0.1:{engine.server_port}{route}", *options)
    for step in (1, 2, 3):
        if step > 1:
            training.push(step)
        assert published(publisher)["is_complete"] == (step in complete)
        if step in complete:
            line = json.loads(publisher.stdout.readline())
            assert (line["step"], line["is_loaded"]) == (step, True)
    assert publisher.wait(WAIT_SECONDS) == 0


@pytest.mark.long
@pytest.mark.parametrize("ending", ["SIGINT", "SIGTERM", "reader", "timeout"])
@pytest.mark.parametrize("route", [PAUSE, RELOAD])
def test_vllm_is_resumed_however_a_reload_ends(training, publish, engine, route, ending):
    engine.hangs_at = route
    publisher = publish(
        [],
        "--notify",
        f"http://127.0.0.1:{engine.server_port}{RELOAD}",
        *["--notify-timeout=1s"] * (ending == "timeout"),
    )
    engine.wait(route)
    if ending == "reader":
        publisher.stdout.close()
    elif ending != "timeout":
        publisher.send_signal(signal.Signals[ending])
        assert publisher.wait(WAIT_SECONDS) == -signal.Signals[ending]
    engine.wait(RESUME)


@pytest.mark.parametrize(
    ("route", "key", "advice"),
    [("/pull_weights?local_checkpoint_dir=/copy", "secret", PATH), (PATH, "wrong", "--admin-api-key")],
)
def test_a_refusal_of_sglang_1_says_what_to_change(training, publish, engine, tmp_path, route, key, advice):
    engine.answers["/pull_weights"] = (404, '{"detail": "Not Found"}')
    (tmp_path / "key").write_text(key)
    publisher = publish([], "--notify", f"http://127.0.0.1:{engine.server_port}{route}")
    published(publisher)
    assert advice in json.loads(publisher.stdout.readline())["error"]


def test_vllm_labels_its_weights_with_the_step(training, publish):
    engine = Engine()
    training.push(7)
    engine_lines(publish([], "--until-step", 7, "--notify", f"http://127.0.0.1:{engine.server_port}/collective_rpc"))
    engine.wait("/update_weight_version", new_version="7")
    engine.shutdown()
    engine.server_close()


def test_an_engine_that_comes_back_late_goes_on_with_the_newest_version(training, publish):
    port = free_port()
    with socket.create_server(("127.0.0.1", port)) as hanging:
        publisher = publish([port], "--until-step", 3)
        published(publisher)
        hanging.settimeout(WAIT_SECONDS)
        connection = hanging.accept()[0]
    with connection:
        training.push(2)
        published(publisher)
    while (line := json.loads(publisher.stdout.readline()))["event"] != "engine":
        pass
    assert (line["number"], line["is_loaded"]) == (1, False)
    engine = Engine(port)
    engine.wait(PATH, weight_version="000002")
    training.push(3)
    assert engine_lines(publisher)[-1]["number"] == 3
    assert [body["weight_version"] for path, body in engine.told if path == PATH] == ["000002", "000003"]
    engine.shutdown()
    engine.server_close()


@pytest.mark.parametrize("last_step", [1, 9], ids=["at-its-end", "between-versions"])
def test_a_publisher_whose_script_has_gone_makes_way_for_the_next(training, publish, last_step):
    """A script that was killed and started again can publish at once, although an engine does not answer the first publisher."""
    with socket.create_server(("127.0.0.1", 0)) as silent:
        publisher = publish([silent.getsockname()[1]], "--until-step", last_step)
        assert published(publisher)["number"] == 1
        silent.settimeout(WAIT_SECONDS)
        with silent.accept()[0]:
            publisher.stdout.close()
            assert published(publish([], "--until-step", 1, "--timeout", WAIT_SECONDS))["number"] == 2
            assert publisher.wait(WAIT_SECONDS) == 0


def test_a_notify_timeout_that_is_not_a_time_is_refused(publish):
    for text in ("0", "-1", "soon", "2d"):
        assert publish([], "--notify-timeout", text).wait(WAIT_SECONDS) == 64
