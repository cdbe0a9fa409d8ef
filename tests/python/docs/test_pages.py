"""What the pages have the reader type works, as it is typed and in that order. test_every_example.py says what other tests type."""

import os
import re
import shutil
import subprocess

import emad
import emad.torch
import pytest
import torch
from conftest import PACKAGE, ROOT, DaemonProcess
from pages import YOURS, examples, missing_output, program
from ports import free_port
from test_own_daemon import home  # noqa: F401
from warm_python import warm_python

FIRST = examples("client/docs/quickstart.md", "## Train")[0][1]
TRAINED = YOURS + FIRST + "ema.close()\n"
OTHERS = """
import emad
c = emad.Client()
torch.save({"ema": model.state_dict(), "updates": 5}, "last.pt")
"""
EVALUATE = examples("client/docs/evaluation.md", "## From the shell")[0]
RUN = [
    ("client/docs/quickstart.md", None, YOURS),
    ("client/docs/install.md", "## Check the installation", ""),
    ("client/docs/install.md", "## The per-user daemon", YOURS + FIRST),
    ("client/docs/resume.md", None, YOURS + FIRST),
    ("client/docs/gpu.md", "## Asynchronous copies", YOURS + FIRST),
    ("client/docs/profiles.md", "## Several EMAs of one model", FIRST.partition("ema = ")[0]),
    ("client/docs/profiles.md", "## Rules, guards and weights", YOURS + "import emad.torch"),
    ("client/docs/evaluation.md", "## Evaluate in another process", TRAINED),
    ("client/docs/evaluation.md", "## From the shell", TRAINED),
    ("client/docs/evaluation.md", "## Evaluate every version", TRAINED),
    ("client/docs/evaluation.md", "## Tune the EMA length after the run", FIRST.partition("ema = ")[0]),
    ("client/docs/evaluation.md", "## Inspect and combine", TRAINED),
    ("client/docs/migrating.md", "## From a library's class", YOURS),
    ("client/docs/migrating.md", "## Import an existing EMA", YOURS + OTHERS),
    ("client/docs/storage.md", "## Restore an older version", TRAINED),
]


@pytest.mark.skipif(os.path.exists("/run/emad/emad.sock"), reason="this host has a daemon for everybody")
@pytest.mark.parametrize(
    ("page", "heading", "before"),
    [
        pytest.param(
            page,
            heading,
            before,
            id=f"{page} {heading or ''}".strip(),
            marks=[pytest.mark.long] if heading and before else [],
        )
        for page, heading, before in RUN
    ],
)
def test_the_examples_run_as_typed(home, emactl, tmp_path, page, heading, before):  # noqa: F811
    home["PATH"] = f"{emactl.parent}:{os.path.dirname(warm_python())}:{os.environ['PATH']}"
    (tmp_path / "evaluate.py").write_text(EVALUATE[1])
    text = program(before, [block for block in examples(page, heading) if block != EVALUATE])
    if "-m emad.migrate" in text or "evaluate.py" in text:
        pytest.importorskip("safetensors", reason="emad[migrate] brings it along")
    done = subprocess.run(
        [warm_python(), "-c", text], env=home, cwd=tmp_path, check=False, capture_output=True, text=True
    )
    assert done.returncode == 0 and "Warning" not in done.stderr, done.stdout + done.stderr
    assert missing_output(page, heading, done.stdout + done.stderr) == [], done.stdout + done.stderr


@pytest.mark.long
def test_a_hand_written_ema_and_its_replacement_resume_from_each_other(daemon, tmp_path, monkeypatch):
    before, after, sampling = (text for _, text in examples("client/docs/migrating.md", "## From a hand-written EMA"))
    monkeypatch.setenv("EMAD_SOCKET", daemon.url)
    results = []
    for index, jobs in enumerate([(before, before), (before, after), (after, before), (after, after)]):
        (tmp_path / str(index)).mkdir()
        monkeypatch.chdir(tmp_path / str(index))
        for script in (*jobs, sampling):
            names = {}
            exec(  # noqa: S102
                FIRST.partition("ema = ")[0]
                + "loader = loader[:50]\n"
                + script.replace("run42/net", f"by-hand/{index}"),
                names,
            )
            getattr(names.get("ema"), "close", lambda: None)()
        results.append(names["model"].weight.tolist())
    assert results == results[:1] * 4


@pytest.mark.long
def test_the_replacement_of_a_hand_written_ema_prints_what_the_page_shows(daemon, name, tmp_path, monkeypatch, capsys):
    section = "client/docs/migrating.md", "## From a hand-written EMA"
    _, after, sampling = (text for _, text in examples(*section))
    monkeypatch.setenv("EMAD_SOCKET", daemon.url)
    monkeypatch.chdir(tmp_path)
    exec(FIRST.partition("ema = ")[0] + after.replace("run42/net", name) + "ema.close()\n" + sampling, {})  # noqa: S102
    assert missing_output(*section, capsys.readouterr().out) == []


def test_the_table_of_decays_has_the_lengths_that_the_schedule_gives(client):
    text = (ROOT / "client/docs/quickstart.md").read_text().replace(",", "")
    rows = [map(float, row) for row in re.findall(r"(?m)^\| (\d+)[a-z ]* \| ([\d.]+) \| (\d+) \| (\d+) \|$", text)]
    assert len(rows) == 5
    for updates, decay, tau, length in rows:
        with emad.torch.ModelEMA(torch.nn.Linear(1, 1), decay, tau=tau, client=client) as ema:
            assert length == pytest.approx(1 / (1 - ema.decay(updates)), rel=0.03) and length == pytest.approx(
                updates / 10, rel=0.1
            )


def test_a_sharded_model_is_read_and_pushed_in_parts(one_process, client):
    ((_, reads),) = examples("client/docs/distributed.md", "## Sharded models")[1:]
    ((_, pushes),) = examples("client/docs/distributed.md", "## Shards without PyTorch")
    model = torch.nn.Linear(2, 4)
    names = {"c": client, "emad": emad, "torch": torch, "model": model, "rank": 0, "world": 1, "step": 1}
    client.trainer("run42/net", model.state_dict()).close()
    exec(reads, names)  # noqa: S102
    client.remove("run42/net")
    exec(pushes, {**names, "whole_shape": (4, 2), "part": torch.ones(4, 2)})  # noqa: S102
    with client.view("run42/net", min_step=1) as view:
        assert view["w"].shape == (4, 2)
    client.remove("run42/net")


# Copies to a folder that is called as the host.
SCP = """#!/bin/sh
shift
for host; do :; done
mkdir -p "${host%:}"
while [ $# -gt 1 ]; do cp -p "$1" "${host%:}"; shift; done
"""


@pytest.mark.long
def test_other_machines_train_and_evaluate_as_the_guide_says(emactl, tmp_path):
    """Each machine is a folder here."""
    texts = [text for _, text in examples("client/docs/network.md", "## Set up TLS")]
    address = f"127.0.0.1:{free_port()}"
    places = {
        "sudo ": "",
        "-g emad ": "",
        "/etc/emad": f"{tmp_path}/etc",
        "[::]:7475": address,
        "averages.example:7475": address,
    }
    for theirs, here in places.items():
        texts = [text.replace(theirs, here) for text in texts]
    certifies, network, _, _, _, trains, evaluates = texts
    for folder in ("etc", "bin", "daemon"):
        (tmp_path / folder).mkdir()
    (tmp_path / "bin" / "scp").write_text(SCP)
    (tmp_path / "bin" / "scp").chmod(0o755)
    environment = {
        **os.environ, "PATH": f"{tmp_path}/bin:{emactl.parent}:{os.path.dirname(warm_python())}:{os.environ['PATH']}",
        "PYTHONPATH": str(PACKAGE), "EMAD_TLS_NAME": "averages.example",  # the certificate's name, which leads to no host
    }  # fmt: skip
    subprocess.run(["sh", "-ec", certifies], cwd=tmp_path, env=environment, check=True, capture_output=True)
    daemon = DaemonProcess(tmp_path / "daemon", network)
    daemon.start()
    try:
        (tmp_path / "trainer.example" / "train.py").write_text(TRAINED)
        subprocess.run(["sh", "-ec", trains], cwd=tmp_path / "trainer.example", env=environment, check=True)
        (tmp_path / "evaluator.example" / "evaluate.py").write_text("import sys; print(sys.argv)")
        evaluator = tmp_path / "evaluator.example"
        done = subprocess.run(["sh", "-ec", evaluates], cwd=evaluator, env=environment, check=True, capture_output=True)
        assert b"'--step', '1000'" in done.stdout
    finally:
        daemon.kill()


def test_the_settings_of_the_operator_guide_are_right(emactl, tmp_path):
    (settings,) = (text for language, text in examples("systemd/README.md", "## Settings") if language == "ini")
    settings = settings.replace("=trainers", "=root").replace(
        "=alice", "=root"
    )  # a group and a user that each host has
    (tmp_path / "emad.conf").write_text(settings)
    command = [emactl.parent / "emad", "--config", tmp_path / "emad.conf", "--check-config"]
    done = subprocess.run(command, check=False, capture_output=True, text=True)
    assert done.returncode == 0 and done.stdout.endswith("nothing is wrong\n"), done.stdout + done.stderr


@pytest.mark.skipif(shutil.which("curl") is None, reason="curl is not here")
def test_averages_are_downloaded_as_the_operator_guide_says(tmp_path):
    settings, _, downloads = (text for _, text in examples("systemd/README.md", "## HTTP: metrics, a page, downloads"))
    for theirs, here in {"127.0.0.1:9464": f"127.0.0.1:{free_port()}", "/etc/emad": str(tmp_path)}.items():
        settings, downloads = settings.replace(theirs, here), downloads.replace(theirs, here)
    (tmp_path / "http.token").write_text("a-token-of-the-test")
    (tmp_path / "http.token").chmod(0o600)
    (tmp_path / "daemon").mkdir()
    daemon = DaemonProcess(tmp_path / "daemon", settings)
    daemon.start()
    try:
        with emad.Client(daemon.url) as client, client.trainer("run42/net", {"w": torch.ones(4)}) as trainer:
            trainer.push(1, {"w": torch.ones(4)}, wait=True)
            environment = {**os.environ, "TOKEN": "a-token-of-the-test"}
            subprocess.run(["sh", "-ec", downloads], cwd=tmp_path, env=environment, check=True, capture_output=True)
            client.export("run42/net", "ema", tmp_path / "exported")
        files = [path.read_bytes() for path in tmp_path.glob("*.safetensors")]
        assert files == [(tmp_path / "exported").read_bytes()] * 2
    finally:
        daemon.kill()


def test_the_client_in_ten_messages_of_the_protocol_s_page_works(daemon, tmp_path):
    before = "import sys\ntry:\n    import msgpack\nexcept ImportError:  # pip brings it along\n    import pip._vendor.msgpack\n"
    before += "    sys.modules['msgpack'] = pip._vendor.msgpack\n"
    text = program(before, examples("proto/PROTOCOL.md", "## A client in ten messages"))
    assert text.count("ask(") == 11  # its definition, and ten calls
    environment = {**os.environ, "EMAD_SOCKET": daemon.url}
    done = subprocess.run(
        [warm_python(), "-c", text], env=environment, cwd=tmp_path, check=False, capture_output=True, text=True
    )
    assert done.returncode == 0, done.stderr
    assert "\nstarted\n" in done.stdout and done.stdout.endswith("(1.5, 2.5)\n"), done.stdout


def test_schedules_are_written_as_their_page_says(emactl):
    ((_, text),) = examples("proto/SCHEDULES.md", "## Writing one")
    for line in text.splitlines():
        subprocess.run([emactl, "explain", line.split()[0]], check=True, capture_output=True)


def test_the_versions_that_the_guide_names_are_those_of_the_tests():
    setup = (ROOT / "tests/setup.sh").read_text()
    rows = re.findall(r"`([\w-]+)` (\d[\d.]*\d)", (ROOT / "tests/README.md").read_text())
    assert len(rows) > 10
    assert [row for row in rows if "==".join(row) not in setup] == []
    (engine,) = re.findall(r"ModelExpress ([\d.]*\d)", (ROOT / "client/docs/serving.md").read_text())
    assert f"modelexpress=={engine}" in setup
