"""The README's examples, from a training to what emactl says of it, and the user guide's page of profiles do what the
pages say. tests/bare/readme.sh types the README's other commands.
"""

import os
import re
import shlex
import subprocess
import sys

import pages
import pytest
import torch
from conftest import ROOT
from test_own_daemon import home  # noqa: F401
from warm_python import warm_python

README = (ROOT / "README.md").read_text()
SAYS = {"list": "run42/net", "export": "", "doctor": "version"}


def examples(heading, language):
    section = README.split(f"\n## {heading}\n")[1].split("\n## ")[0]
    return re.findall(rf"```{language}\n(.*?)```", section, re.S)


@pytest.mark.long
@pytest.mark.skipif(os.path.exists("/run/emad/emad.sock"), reason="this host has a daemon for everybody")
def test_the_first_page_is_right_from_a_training_to_its_averages(home, emactl, tmp_path):  # noqa: F811
    home["PATH"] = f"{emactl.parent}:{os.path.dirname(sys.executable)}:{os.environ['PATH']}"
    training, reading = examples("Use", "python")
    for program in (training, reading):
        done = subprocess.run([warm_python(), "-c", pages.program(program, [])], env=home, cwd=tmp_path, capture_output=True, text=True)
        assert done.returncode == 0 and not done.stderr, done.stderr
    (commands,) = examples("Use", "sh")
    for line in commands.splitlines():
        words = shlex.split(line, comments=True)
        done = subprocess.run(words, env=home, cwd=tmp_path, capture_output=True, text=True)
        assert done.returncode == 0 and SAYS[words[1]] in done.stdout, f"{line}: {done.stdout}{done.stderr}"
    assert (tmp_path / "net-ema.safetensors").exists()


def test_the_first_screen_changes_one_import(daemon, monkeypatch):
    (line,) = re.findall(r"```python\n(.*?)```", README.split("\n## ")[0], re.S)
    monkeypatch.setenv("EMAD_SOCKET", daemon.url)
    names, model = {}, torch.nn.Linear(2, 1)
    exec(line, names)
    expected = model.weight.detach().clone()
    with names["ModelEmaV3"](model, decay=0.9) as ema:
        for _ in range(3):
            torch.nn.init.normal_(model.weight)
            ema.update(model)
            expected.lerp_(model.weight.detach(), 1 - 0.9)
        assert torch.equal(ema.module.weight, expected)
    assert len(README.splitlines()) <= 150


class Network(torch.nn.Module):
    def __init__(self):
        super().__init__()
        self.embed = torch.nn.Linear(2, 3)
        self.lora_a = torch.nn.Linear(3, 3)
        self.norm = torch.nn.BatchNorm1d(3)
        self.head = torch.nn.Linear(3, 1)


def test_the_examples_run_in_the_order_in_which_they_stand(client, daemon, emactl, tmp_path):
    names = {"c": client, "model": Network(), "loss": 0.5}
    environment = {**os.environ, "EMAD_SOCKET": daemon.url, "PATH": f"{emactl.parent}:{os.environ['PATH']}"}
    headings = "## Without ModelEMA", "## Change profiles or the model"
    blocks = [block for heading in headings for block in pages.examples("client/docs/profiles.md", heading)]
    assert [language for language, _ in blocks] == ["python", "python", "python", "sh", "python", "sh"]
    reports = []
    for language, text in blocks:
        if language == "python":
            exec(text, names)
            reports.append(names["trainer"].report)
            assert names["trainer"].flush().refused_count == 0
            continue
        client.export("run42/net", "ema", tmp_path / "net-ema.safetensors")
        for line in text.splitlines():
            done = subprocess.run(shlex.split(line), env=environment, cwd=tmp_path, capture_output=True, text=True)
            assert done.returncode == 0, f"{line}: {done.stderr}"
    assert reports[0].startswith("ema: ") and "2 by drop=head.*" in reports[0] and "2 by average=lora_*" in reports[0]
    assert names["trainer"].last_step == 90
    assert names["view"].metadata == {"epoch": 3}
    with client.view("run42/net") as view:
        values, updates = names["saved"]["ema"]
        assert view.updates == updates == 10 and all((view[name] == values[name]).all() for name in values)
    with client.view("run43/net") as view:
        assert view.updates == 120000
    names["trainer"].close()
    client.remove("run42/net")
    client.remove("run43/net")
