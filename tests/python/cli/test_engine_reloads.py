# ruff: noqa: F811
"""A reload leaves no engine dead, paused or with an old cache, by emactl publish and by the guide's commands."""

import contextlib
import json
import os
import signal
import subprocess

import pytest
from conftest import WAIT_SECONDS
from engines import Balancer, Sglang, Vllm
from life_cycle_checks import wait_until
from test_engines import UNAVAILABLE, engine_lines, publish, training  # noqa: F401
from test_hugging_face import manual_lines


def publish_once(publish, url):
    publisher = publish([], "--until-step", 1, "--notify", url)
    return engine_lines(publisher), publisher.returncode


def test_vllm_stays_paused_until_a_reload_succeeds(training, publish):
    with Vllm() as vllm:
        vllm.failures = 1
        lines, status = publish_once(publish, vllm.url + vllm.path)
        assert "stays paused" in lines[0]["error"] and vllm.routes.count("/resume") == 1
        assert (status, vllm.is_dead, vllm.is_paused) == (0, False, False)


def test_ctrl_c_does_not_resume_a_vllm_whose_reload_has_failed(training, publish):
    with Vllm() as vllm:
        vllm.failures = 1
        publisher = publish([], "--notify", vllm.url + vllm.path)
        while json.loads(publisher.stdout.readline())["event"] != "engine":
            pass
        vllm.may_load.clear()
        wait_until(lambda: vllm.routes.count(vllm.path) == 2, "the second reload")
        publisher.send_signal(signal.SIGINT)
        assert publisher.wait(WAIT_SECONDS) == -signal.SIGINT
        assert vllm.routes.count("/resume") == vllm.routes.count("/update_weight_version")
        vllm.may_load.set()


@pytest.mark.parametrize("path", [Sglang.path, "/pull_weights?local_checkpoint_dir=/copy"])
def test_a_busy_sglang_drops_its_cache(training, publish, path):
    with Sglang() as sglang:
        assert publish_once(publish, sglang.url + path)[1] == 0
        assert sglang.weights != "base" and not sglang.has_stale_cache and not sglang.is_paused


def test_ctrl_c_ends_a_publisher_while_sglang_loads_and_leaves_it_running(training, publish):
    with Sglang() as sglang:
        sglang.may_load.clear()
        publisher = publish([], "--notify", sglang.url + sglang.path)
        wait_until(lambda: sglang.path in sglang.routes, "the update")
        publisher.send_signal(signal.SIGINT)
        assert publisher.wait(WAIT_SECONDS) == -signal.SIGINT
        sglang.may_load.set()
        wait_until(lambda: not sglang.is_paused, "the resume")


@pytest.mark.parametrize("framing", ["length", "chunks", "silent close"])
def test_each_reply_is_read_to_its_end(training, publish, framing):
    with Vllm(framing) as vllm:
        vllm.keeps_cache = True
        publisher = publish([], "--notify", vllm.url + vllm.path)
        while (line := json.loads(publisher.stdout.readline()))["event"] != "engine":
            pass
        assert line["error"].endswith('answered 200: {"success": false}')
        assert vllm.routes[:4] == ["/pause", vllm.path, "/reset_prefix_cache", "/resume"]


@pytest.mark.parametrize("failures", [0, 1])
def test_a_balancer_leaves_no_replica_paused(training, publish, failures):
    with contextlib.ExitStack() as stack:
        replicas = [stack.enter_context(Vllm()) for _ in range(3)]
        replicas[0].failures = failures
        assert publish_once(publish, stack.enter_context(Balancer(replicas)).url + Vllm.path)[1] == 0
        assert [(one.is_paused, one.weights == "base") for one in replicas] == [(0, 0), (0, 1), (0, 1)]


@pytest.mark.parametrize(
    "url",
    [
        "http://bob:SECRET@{}/collective_rpc",
        "http://SECRET@{}/collective_rpc",
        "http://bob:12/SECRET@{}/collective_rpc",
        "http://bob:SECRET?@{}/collective_rpc",
        "https://bob:SECRET@{}/collective_rpc",
        "bob:SECRET@{}/collective_rpc",
        "http://{}/other?key=SECRET",
        "http://{}/pull_weights?key=a@SECRET",
        "http://{}/collective_rpc?key=SECRET",
    ],
)
@pytest.mark.parametrize("options", [[], ["--json"]])
def test_no_message_has_the_secret_of_an_address(training, run, name, tmp_path, url, options):
    with Vllm() as vllm:
        url = url.format(vllm.url.removeprefix("http://")).replace("SECRET", "s3cr3t")  # the run's name has the pattern
        places = "--like", tmp_path / "like", "--to", tmp_path / "to"
        result = run("publish", name, *places, "--until-step", 1, "--notify", url, *options)
    assert (result.returncode == 0) == url.endswith("rpc?key=s3cr3t")
    assert result.stdout + result.stderr and "s3cr3t" not in result.stdout + result.stderr


def test_the_last_error_has_no_secret_either(training, run, name, tmp_path):
    with Vllm() as vllm:
        vllm.is_dead = True
        places = "--like", tmp_path / "like", "--to", tmp_path / "to"
        result = run("publish", name, *places, "--until-step", 1, "--notify", f"{vllm.url}{vllm.path}?key=s3cr3t")
    assert result.returncode == UNAVAILABLE and "s3cr3t" not in result.stdout + result.stderr


@pytest.mark.parametrize(("kind", "port"), [(Vllm, 8000), (Sglang, 30000)])
def test_the_commands_of_the_guide_are_as_careful(tmp_path, kind, port):
    with kind() as engine:
        line = manual_lines()[kind.__name__.lower()].split("--exec '")[1].rstrip("'").replace("{dir}", "/new")
        command = ["sh", "-c", line.replace(f"localhost:{port}", engine.url)]
        environment = {**os.environ, "ADMIN_KEY": "key", "NO_PROXY": "*"}
        if kind is Vllm:
            engine.failures = 1
            assert subprocess.run(command, env=environment, check=False).returncode != 0
            assert engine.is_paused and not engine.is_dead
        subprocess.run(command, env=environment, check=True)
        assert (engine.weights, engine.is_paused) == ("/new", False)
        assert kind is Vllm or not engine.has_stale_cache
