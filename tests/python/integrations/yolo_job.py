"""Trains with the real Ultralytics in the current directory, without emad or with it: CASE KIND...

KIND is "theirs", "callback", or "class" for emad's class in the place of Ultralytics'. Each training leaves KIND.json.
Nothing is downloaded: the images are drawn here, and the models begin at random.
"""

import functools
import hashlib
import json
import os
import signal
import sys
from pathlib import Path

import numpy
import torch
from PIL import Image

os.environ.update(YOLO_OFFLINE="1", YOLO_AUTOINSTALL="0", YOLO_VERBOSE="0", YOLO_CONFIG_DIR=os.getcwd())
import ultralytics
from ultralytics import YOLO
from ultralytics.models.yolo.detect import DetectionTrainer

EPOCHS = 3
BOX, CORNERS = "0.5 0.5 0.5 0.5", "0.25 0.25 0.75 0.25 0.75 0.75 0.25 0.75"
# Each task's head, and the label of every image.
TASKS = {
    "detect": ("[[1, 2], 1, Detect, [nc]]", BOX),
    "segment": ("[[1, 2], 1, Segment, [nc, 8, 8]]", CORNERS),
    "pose": ("[[1, 2], 1, Pose, [nc, kpt_shape]]", f"{BOX} 0.5 0.5 2"),
    "obb": ("[[1, 2], 1, OBB, [nc, 1]]", CORNERS),
    "classify": ("[-1, 1, Classify, [nc]]", ""),
    "semantic": ("[[1, 2], 1, SemanticSegment, [nc]]", ""),
    "depth": ("[[1, 2, 3], 1, Depth, [8]]", ""),
}
OPTIONS = {
    "epochs": EPOCHS, "imgsz": 64, "batch": 4, "nbs": 4, "workers": 0, "device": "cpu", "amp": False, "plots": False,
    "optimizer": "SGD", "warmup_epochs": 0, "exist_ok": True,
}  # fmt: skip


def prepare(task):
    """Writes net.yaml and a data set, whose path it returns."""
    ultralytics.settings.update(sync=False, tensorboard=False)
    head, label = TASKS[task]
    layers = "[-1, 1, Conv, [8, 3, 4]], " + "[-1, 1, Conv, [8, 3, 2]], " * (2 + (task == "depth"))
    Path("net.yaml").write_text(f"nc: 2\nkpt_shape: [1, 3]\nbackbone: [{layers}]\nhead: [{head}]\n")
    random = numpy.random.default_rng(0)
    for number in range(8):
        square = numpy.pad(numpy.ones((32, 32), "u1"), 16)
        pixels = random.integers(0, 80, (64, 64, 3), "u1")
        pixels[..., number % 2] += 170 * square
        files = {f"images/{number}.png": pixels, f"masks/{number}.png": square}
        files[f"depth/{number}.png"] = 1000 + 1000 * square.astype("u2")
        files |= {f"classes/{part}/{number % 2}/{number}.png": pixels for part in ("train", "val")}
        for path, values in files.items():
            Path("data", path).parent.mkdir(parents=True, exist_ok=True)
            Image.fromarray(values).save(f"data/{path}")
        Path("data/labels").mkdir(exist_ok=True)
        Path(f"data/labels/{number}.txt").write_text(f"{number % 2} {label}\n")
    description = {"path": os.path.abspath("data"), "train": "images", "val": "images", "names": ["red", "green"]}
    more = {"pose": {"kpt_shape": [1, 3]}, "semantic": {"masks_dir": "masks"}}.get(task, {})
    Path("data.yaml").write_text(json.dumps(description | more))
    return os.path.abspath("data/classes" if task == "classify" else "data.yaml")


class OnTwoRanks(DetectionTrainer):
    """Starts its workers as it does for two GPUs, but they train on the CPU."""

    def __init__(self, *arguments, **options):
        if "RANK" in os.environ:
            torch.distributed.init_process_group("gloo")
        super().__init__(*arguments, **options)
        self.world_size, self.ddp = 2, "RANK" not in os.environ

    def _setup_ddp(self):
        original = torch.nn.parallel.DistributedDataParallel.__init__

        def without_devices(module, *arguments, device_ids, **options):
            original(module, *arguments, **options)

        torch.nn.parallel.DistributedDataParallel.__init__ = without_devices

    def final_eval(self):
        """Its validator would ask for a GPU."""


def digest_of(module):
    values = (key.encode() + one.numpy().tobytes() for key, one in module.state_dict().items())
    return hashlib.sha256(b"".join(values)).hexdigest()


def record(trainer):
    """Notes the EMA in full precision after each epoch."""
    if trainer.epoch < EPOCHS and os.environ.get("RANK", "0") == "0":
        with open(trainer.save_dir / "epochs", "a") as file:
            print(trainer.ema.updates, digest_of(trainer.ema.ema), file=file)


def mark_final_metrics(trainer):
    """Those of best.pt would otherwise be too near the last epoch's to tell them apart."""
    if trainer.epoch == EPOCHS:
        trainer.metrics = dict.fromkeys(trainer.metrics, -1.0)


def spoil(epoch, name, trainer):
    """Makes a tensor of the model infinite, once."""
    if trainer.epoch == epoch and not hasattr(trainer, "is_spoilt"):
        trainer.is_spoilt = True
        trainer.model.state_dict()[name].fill_(torch.inf)


def kill(trainer):
    if trainer.epoch == 1:
        os.kill(os.getpid(), signal.SIGKILL)


def train(case, kind):
    task, last = case if case in TASKS else "detect", Path(kind, "weights/last.pt")
    options = {**OPTIONS, "data": prepare(task), "project": os.getcwd(), "name": kind}
    resumes = last.exists()
    ultralytics.utils.torch_utils.init_seeds(0)
    model = YOLO(last) if resumes else YOLO("net.yaml", task)
    model.add_callback("on_model_save", record)
    model.add_callback("on_fit_epoch_end", mark_final_metrics)
    if case == "distillation":
        YOLO("net.yaml").save("teacher.pt")
    hooks = {
        "nan": functools.partial(spoil, 1, "model.0.conv.weight"),
        "overflow": functools.partial(spoil, 0, "model.0.bn.running_var"),
        "kill": None if resumes else kill,
    }
    if hooks.get(case):
        model.add_callback("on_train_batch_end", hooks[case])
    options |= {
        "compile": {"compile": True}, "distillation": {"distill_model": "teacher.pt"},
        "ranks": {"trainer": OnTwoRanks}, "no validation": {"val": False},
    }.get(case, {})  # fmt: skip
    if kind == "callback":
        import emad.ultralytics

        emad.ultralytics.add_ema_callback(model, name=os.environ["RUN"])
    if kind == "class":
        import emad.torch

        ultralytics.engine.trainer.ModelEMA = ultralytics.utils.torch_utils.ModelEMA = emad.torch.ModelEMA
    model.train(**({"resume": True} if resumes else options))
    files = {name: digest_of(YOLO(f"{kind}/weights/{name}.pt").model) for name in ("last", "best")}
    Path(f"{kind}.json").write_text(json.dumps({**files, "epochs": Path(kind, "epochs").read_text().splitlines()}))


if __name__ == "__main__":
    for argument in sys.argv[2:]:
        train(sys.argv[1], argument)
