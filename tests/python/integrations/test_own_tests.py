"""Libraries with emad's class in the place of theirs: the tests that they have for their averages, and the guide's lines for timm."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import emad
import pytest
from conftest import IMPORT_PATH
from pages import examples

TESTED = Path(sys.prefix) / "tested"  # tests/setup.sh gets them
FOLDERS = os.pathsep.join([IMPORT_PATH, str(TESTED)])

CASES = {
    "pytorch": ("pytorch-*/test/optim", ["test_swa_utils.py"]),
    "timm": ("timm-*", ["tests/test_utils.py", "tests/test_task.py", "-k", "ema or checkpoint"]),
    "ema_pytorch": ("ema_pytorch-*", ["tests/test_ema_pytorch.py", "-k", "not post_hoc"]),
    "ignite": ("pytorch_ignite-*", ["tests/ignite/handlers/test_ema_handler.py"]),
}


@pytest.mark.parametrize("library", CASES)
def test_a_library_s_own_tests_pass_but_for_known_differences(client: Any, daemon: Any, library: str) -> None:
    pattern, arguments = CASES[library]
    folder = next(TESTED.glob(pattern), None)
    if folder is None:
        pytest.skip(f"the tests of {library} are not there: tests/setup.sh gets them")
    before = len(client.list()["models"])
    done = subprocess.run(
        [
            sys.executable, "-m", "pytest", "-q", "-rfEx", "--color=no", "-p", "no:cacheprovider", "-p", "in_its_place", "--library", library,
            *arguments,
        ],
        cwd=folder,
        env={**os.environ, "EMAD_SOCKET": daemon.url, "PYTHONPATH": FOLDERS},
        capture_output=True,
        text=True,
        check=False,
    )  # fmt: skip
    print(done.stdout, done.stderr)
    assert done.returncode == 0
    assert len(client.list()["models"]) > before, "emad's class was not used"


TIMM = """
import argparse, in_its_place, torch
in_its_place.timm()  # lets timm be imported here
import timm.task
timm.task.task.ModelEmaV3 = None
model, args = torch.nn.Linear(2, 2), argparse.Namespace(model_ema_decay=0.9, model_ema_warmup=False)
task, optimizer = timm.task.ClassificationTask(model), torch.optim.SGD(model.parameters(), 0.1)
{}
task.update_ema()
"""


@pytest.mark.skipif(not TESTED.exists(), reason="torchvision is not there: tests/setup.sh gets it")
def test_timm_averages_as_the_guide_says(own_daemon: Any) -> None:
    ((_, lines),) = examples("client/docs/integrations.md", "## timm")
    environment = {**os.environ, "EMAD_SOCKET": own_daemon.url, "PYTHONPATH": FOLDERS}
    subprocess.run([sys.executable, "-c", TIMM.format(lines)], env=environment, check=True)
    with emad.Client(own_daemon.url) as client:
        assert client.view("run42/net").updates == 1
