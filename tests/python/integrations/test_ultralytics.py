"""The real Ultralytics trains with emad as it does without, and opens what emad exports."""

import csv
import json
import os
import signal
import subprocess
import sys
from importlib.machinery import PathFinder
from pathlib import Path

import pytest
from conftest import IMPORT_PATH
from pages import examples, upgrade_step
from test_own_tests import TESTED

HERE = Path(__file__).parent
IS_INSTALLED = PathFinder.find_spec("ultralytics", [str(TESTED), *sys.path])
pytestmark = pytest.mark.skipif(not IS_INSTALLED, reason="tests/setup.sh installs Ultralytics")

# A score of each task: its column in Ultralytics' results.csv, and whether lower is better.
SCORES = {
    "detect": {"mAP50": ("metrics/mAP50(B)", False), "box_loss": ("val/box_loss", True)},
    "segment": {"mAP50-95": ("metrics/mAP50-95(B)", False), "mask_mAP50": ("metrics/mAP50(M)", False)},
    "pose": {"pose_recall": ("metrics/recall(P)", False)},
    "obb": {"precision": ("metrics/precision(B)", False)},
    "classify": {"accuracy_top1": ("metrics/accuracy_top1", False), "loss": ("val/loss", True)},
    "semantic": {"mIoU": ("metrics/mIoU", False)},
    "depth": {"delta1": ("metrics/delta1", False), "silog": ("metrics/silog", True)},
}


@pytest.fixture
def shell(emactl, daemon, name, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    environment = {
        **os.environ, "EMAD_SOCKET": daemon.url, "RUN": name, "PYTHONPATH": f"{IMPORT_PATH}:{HERE}:{TESTED}",
        "PATH": f"{emactl.parent}:{Path(sys.executable).parent}:{os.environ['PATH']}", "YOLO_OFFLINE": "1",
        "YOLO_CONFIG_DIR": str(tmp_path), "OMP_WAIT_POLICY": "passive",
    }  # fmt: skip
    # Where it sees these, Ultralytics writes its results into its own installation.
    environment = {key: text for key, text in environment.items() if not key.startswith(("PYTEST_", "GITHUB_"))}

    def call(*command, status=0):
        done = subprocess.run(command, env=environment, capture_output=True, text=True, check=False)
        assert done.returncode == status, done.stdout[-2000:] + done.stderr[-4000:]
        return done

    return call


@pytest.fixture
def train(shell):
    return lambda *arguments, **options: shell(sys.executable, HERE / "yolo_job.py", *arguments, **options)


def rows_of(kind):
    with open(f"{kind}/results.csv") as file:
        return [{key: text for key, text in row.items() if key != "time"} for row in csv.DictReader(file)]


def assert_same_training(kind="callback"):
    ours, theirs = (json.loads(Path(f"{one}.json").read_text()) for one in (kind, "theirs"))
    assert ours == theirs and len({line.split()[1] for line in ours["epochs"]}) == 3
    assert rows_of(kind) == rows_of("theirs")
    assert not [path for path in Path(kind).glob("weights/*") if b"cemad." in path.read_bytes()]


def assert_scores(client, run, name, task="detect", epochs=slice(None)):
    steps = [int(line.split()[0]) for line in Path("callback/epochs").read_text().splitlines()][epochs]
    listed = client.scores(name)
    assert "fitness" in listed
    for metric, (column, is_lower) in SCORES[task].items():
        assert listed[metric]["lower"] == is_lower
        found = {row["step"]: row["value"] for row in listed[metric]["scores"]}
        wanted = dict(zip(steps, [float(row[column]) for row in rows_of("theirs")][epochs]))
        assert found == pytest.approx(wanted, rel=1e-4, abs=1e-5, nan_ok=True)


@pytest.mark.long
@pytest.mark.quick("detect", "segment")
@pytest.mark.parametrize("task", SCORES)
def test_a_training_is_the_same_and_has_a_score_for_each_epoch(train, client, run, name, task):
    done = train(task, "theirs", "callback")
    assert "emad" not in done.stderr
    assert_same_training()
    assert_scores(client, run, name, task)


@pytest.mark.long
@pytest.mark.parametrize("case", ["nan", "overflow", "compile", "distillation", "ranks", "no validation"])
def test_a_training_with_more_to_it_is_the_same(train, client, run, name, case):
    train(case, "theirs", "callback")
    assert_same_training()
    if case != "overflow":
        assert_scores(client, run, name, epochs=slice(-1, None) if case == "no validation" else slice(None))


@pytest.mark.long
def test_a_killed_training_resumes_its_run(train, client, run, name):
    for kind in ("theirs", "callback"):
        train("kill", kind, status=-signal.SIGKILL)
    train("kill", "theirs", "callback")
    assert_same_training()
    assert_scores(client, run, name)


@pytest.mark.long
@pytest.mark.parametrize("case", ["detect", "nan"])
def test_emads_class_in_the_place_of_theirs_has_their_numbers(train, case):
    train(case, "theirs", "class")
    assert_same_training("class")


SCHEDULES = """
import math, pytest, torch, emad, emad.torch, emad.ultralytics, yolo_job
from ultralytics import YOLO
from ultralytics.utils import torch_utils

data, name = yolo_job.prepare("detect"), yolo_job.os.environ["RUN"]
net, client, construct = YOLO("net.yaml").model, emad.Client(), torch_utils.ModelEMA.__init__

def schedule_of(**options):
    with emad.torch.ModelEMA(net, name=name, **options) as ema:
        ema.update(net)
    return client.show(name)["profiles"][0]["schedule"]

def release_with(decay):
    torch_utils.ModelEMA.__init__ = lambda self, *given: (construct(self, *given), setattr(self, "decay", decay))[0]

assert emad.torch.ModelEMA(net, 0.9).decay(50) == torch_utils.ModelEMA(net, 0.9).decay(50)
assert schedule_of(decay=0.9) == "ultralytics:decay=0.9"
assert schedule_of(YOLOV5) == "yolo:form=fused"
assert schedule_of(resume="must") == "yolo:form=fused"
assert schedule_of() == "ultralytics"
release_with(lambda n: 0.999 * (1 - math.exp(-n / 500)))
assert schedule_of() == "yolo:decay=0.999,tau=500,form=fused"
release_with(lambda n: min(0.9999, (n - 1) / (n + 20)))
pytest.raises(emad.ScheduleError, schedule_of)
model = YOLO("net.yaml")
pytest.raises(TypeError, emad.ultralytics.add_ema_callback, model, dekay=0.9)
emad.ultralytics.add_ema_callback(model, name)
pytest.raises(emad.ScheduleError, model.train, data=data, **yolo_job.OPTIONS)
assert model.trainer.ema.updates == 0
emad.ultralytics.add_ema_callback(model, name, schedule="ultralytics")
model.train(data=data, **{**yolo_job.OPTIONS, "epochs": 1})
assert client.show(name)["profiles"][0]["schedule"] == "ultralytics"
"""


@pytest.mark.long
def test_the_schedule_is_that_of_the_installed_class_or_of_the_stored_run(shell):
    shell(sys.executable, "-c", SCHEDULES.replace("YOLOV5", *upgrade_step("of an Ultralytics model the warm-up")))


INTERRUPTED = """
import pytest, emad, emad.ultralytics, yolo_job
from ultralytics import YOLO

def interrupt(trainer):
    raise KeyboardInterrupt

name, options = yolo_job.os.environ["RUN"], {**yolo_job.OPTIONS, "data": yolo_job.prepare("detect"), "epochs": 1}
model = YOLO("net.yaml")
emad.ultralytics.add_ema_callback(model, name)
model.add_callback("on_train_epoch_end", interrupt)
pytest.raises(KeyboardInterrupt, model.train, **options)
model.callbacks["on_train_epoch_end"].remove(interrupt)
model.train(**options, single_cls=True)
with emad.Client() as client, client.view(name) as view:
    assert view.updates == 2 and len(view.state_dict()["model.3.cv3.0.2.bias"]) == 1
"""


@pytest.mark.long
def test_a_notebook_trains_another_model_after_an_interrupt(shell):
    shell(sys.executable, "-c", INTERRUPTED)


@pytest.mark.long
def test_the_guides_recipe(shell, client, name):
    here = {"run42/yolo": name, "yolo26n.pt": "net.yaml", "coco8.yaml": "data.yaml"}
    texts = [text for _, text in examples("client/docs/integrations.md", "## Ultralytics")]
    for theirs, ours in here.items():
        texts = [text.replace(theirs, ours) for text in texts]
    training, commands, loading = texts
    setup = "import yolo_job; yolo_job.prepare('detect')"
    shell(sys.executable, "-c", setup)
    yolo = Path("yolo")
    yolo.write_text(f"#!{sys.executable}\nfrom ultralytics.cfg import entrypoint\nentrypoint()\n")
    yolo.chmod(0o755)
    shell(sys.executable, "-c", training)
    shell("sh", "-ec", "PATH=$PWD:$PATH\n" + commands)
    assert client.scores(name)["mAP50"]
    check = f"""
import emad, torch
with emad.Client() as client, client.view({name!r}, best="mAP50") as view:
    wanted = {{key: one.half().to(one.dtype) for key, one in view.state_dict().items()}}
    torch.testing.assert_close(dict(model.model.state_dict()), wanted, rtol=0, atol=0)
"""
    shell(sys.executable, "-c", loading + check)
