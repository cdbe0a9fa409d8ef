"""Names as experiment trackers make them stay text: commands, file names, pages, headers, metrics, the log and disk."""

import json
import os
import subprocess
import urllib.parse

import emad
import numpy as np
import pytest
from conftest import HTTP_SETTINGS, WAIT_SECONDS, Web
from test_network import running

NAMES = ["lr=0.1,bs=32/seed: 7", "glowing sun 12", "a:b", "-x", "été/実験 опыт 🙂"]
WEIGHTS = {"w": np.ones(4, np.float32)}


def train(client, name, value=1.0, **profiles):
    weights = {"w": np.full(4, value, np.float32)}
    with client.trainer(name, weights, profiles=profiles or {"ema": "constant:decay=0.5"}) as trainer:
        trainer.push(1, weights, wait=True)


@pytest.fixture(scope="module")
def named(tmp_path_factory):
    folder = tmp_path_factory.mktemp("named")
    with running(folder / "run", f"{HTTP_SETTINGS}[checkpoint]\n") as daemon:
        with emad.Client(daemon.url) as client:
            for name in NAMES:
                train(client, name)
                client.checkpoint(name)
        yield daemon


@pytest.fixture
def run(named, emactl):
    def run(*arguments, status=0):
        environment = {**os.environ, "EMAD_SOCKET": named.url, "LANG": "C.UTF-8"}
        result = subprocess.run(
            [emactl, *arguments], env=environment, capture_output=True, text=True, timeout=WAIT_SECONDS, check=False
        )
        assert result.returncode == status, (arguments, result.stderr)
        return result.stdout

    return run


@pytest.mark.parametrize("name", NAMES)
def test_every_command_takes_the_name(run, name, tmp_path):
    file = tmp_path / "average.safetensors"
    assert json.loads(run("show", "--json", "--", name))["model"] == name
    run("history", "--", name)
    run("export", "-o", str(file), "--", name)
    assert json.loads(run("diff", "--json", "--", name, str(file)))["a"]["model"] == name
    assert json.loads(run("get", "--json", "--", name, "w"))["of"]["model"] == name
    assert run("get", "--json", "--", f"{name}:ema", "w") == run("get", "--json", "--", name, "w")
    # {model} in a command: alone, and where the user has put quotes.
    command = "printf '%s|' {model} \"{model}\" '{model}' \"$EMAD_MODEL\" >>out; ls {file} >>out"
    run("watch", "--until-step", "1", "--dir", str(tmp_path), "--exec", f"cd '{tmp_path}' && {command}", "--", name)
    said, path = (tmp_path / "out").read_text().rsplit("|", 1)
    assert said.split("|") == [name] * 4
    assert os.path.basename(path.strip()).startswith(f"{name.replace('/', '%')}.ema.")


@pytest.mark.parametrize("name", NAMES)
def test_pages_headers_and_metrics_have_the_name(named, name):
    web = Web(named)
    path = f"/v1/models/{urllib.parse.quote(name, safe='')}"
    assert web.json(path)["model"] == name
    header = web.request(f"{path}/ema.safetensors").headers["Content-Disposition"]
    assert header.isascii()
    plain = f"{name}-ema-1.safetensors".replace("/", "-")
    if name.isascii():
        assert header == f'attachment; filename="{plain}"'
    else:
        assert header.split("; ")[2] == f"filename*=UTF-8''{urllib.parse.quote(plain)}"
    assert f'{{model="{name}"' in web.request("/metrics").text.decode()


def test_log_and_disk_have_the_names(named):
    for name in NAMES:
        named.logged(name)
    directories = os.listdir(os.path.join(os.path.dirname(named.url.removeprefix("ipc://")), "state/checkpoints"))
    assert {name.replace("/", "%") for name in NAMES} <= set(directories)


def test_a_restart_finds_the_names_on_disk(tmp_path):
    with running(tmp_path / "run", "[checkpoint]\n") as daemon:
        with emad.Client(daemon.url) as client:
            for name in NAMES:
                train(client, name)
                client.checkpoint(name)
        daemon.kill()
        daemon.start()
        with emad.Client(daemon.url) as client:
            assert {row["model"] for row in client.list()["models"]} == set(NAMES)


def test_a_colon_divides_model_and_profile_where_that_exists(named, run):
    with emad.Client(named.url) as client:
        model = json.loads(run("get", "--json", "a:b", "w"))
        assert (model["of"]["model"], model["of"]["profile"]) == ("a:b", "ema")
        train(client, "a", 2.0, b="constant:decay=0.5")
        try:
            both = json.loads(run("get", "--json", "a:b", "w"))
            assert (both["of"]["model"], both["of"]["profile"]) == ("a", "b")
            assert json.loads(run("get", "--json", "a:b:ema", "w"))["of"]["model"] == "a:b"
        finally:
            client.remove("a")
    run("get", "a:c", "w", status=66)


def test_bash_completes_names_with_blanks(named, emactl):
    script = (
        "source client/emactl/completion/emactl.bash; compopt() { :; }; line='emactl show glow'; COMP_LINE=$line "
        "COMP_POINT=${#line}; _emactl; printf '%s\\n' \"${COMPREPLY[@]}\"; line='emactl get glowing\\ sun\\ 12 '; "
        "COMP_LINE=$line COMP_POINT=${#line}; _emactl; printf '%s\\n' \"${COMPREPLY[@]}\""
    )
    environment = {**os.environ, "EMAD_SOCKET": named.url, "PATH": f"{os.path.dirname(emactl)}:{os.environ['PATH']}"}
    result = subprocess.run(
        ["bash", "-c", script], env=environment, capture_output=True, text=True, timeout=WAIT_SECONDS, check=True
    )
    assert result.stdout.splitlines() == ["glowing\\ sun\\ 12", "w"], result.stderr
