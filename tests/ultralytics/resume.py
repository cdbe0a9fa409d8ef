"""Ultralytics' own trainer with emad.torch.ModelEMA in the place of its class: is the average the same to the last bit?

Each of the two classes averages the same training, which is killed after some epochs and resumed from its last.pt. All
tensors of both averages are compared. Nothing is downloaded: the images are drawn here, and the model begins at random.

    python3 -m venv /var/tmp/ultralytics && /var/tmp/ultralytics/bin/pip install torch torchvision "ultralytics==8.4.*"
    make && /var/tmp/ultralytics/bin/python tests/ultralytics/resume.py

Neither `make check` nor .ci/run runs this.
"""

from __future__ import annotations

import argparse
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
KINDS = ("original", "emad")


def draw_images(folder: Path, count: int = 8, side: int = 64) -> Path:
    """A data set of bright rectangles on noise, each labelled by where it is."""
    import cv2
    import numpy as np

    random = np.random.default_rng(0)
    for kind in ("images", "labels"):
        (folder / kind).mkdir(parents=True)
    for number in range(count):
        image = random.integers(0, 80, (side, side, 3), np.uint8)
        left, top, width, height = random.integers(8, side // 2 - 4, 4)
        image[top : top + height, left : left + width, number % 3] = 255
        cv2.imwrite(str(folder / "images" / f"{number}.png"), image)
        box = ((left + width / 2) / side, (top + height / 2) / side, width / side, height / side)
        (folder / "labels" / f"{number}.txt").write_text(f"{number % 3} " + " ".join(map(str, box)) + "\n")
    description = folder / "data.yaml"
    description.write_text(f"path: {folder}\ntrain: images\nval: images\nnames: [red, green, blue]\n")
    return description


def train(folder: Path, kind: str, epochs: int, killed_after: int) -> None:
    """One process of the training: the first is killed, the second, which finds last.pt, writes its average at the end."""
    import torch
    import ultralytics.engine.trainer
    from ultralytics import YOLO

    torch.set_num_threads(1)
    if kind == "emad":
        import emad.torch

        ultralytics.engine.trainer.ModelEMA = emad.torch.ModelEMA
    last = folder / kind / "weights" / "last.pt"
    resumes = last.exists()

    def end_of_epoch(trainer: ultralytics.engine.trainer.BaseTrainer) -> None:
        if not resumes and trainer.epoch + 1 == killed_after:
            os.kill(os.getpid(), signal.SIGKILL)
        if trainer.epoch + 1 == epochs:
            state = {name: value.clone() for name, value in trainer.ema.ema.state_dict().items()}
            torch.save({"ema": state, "updates": trainer.ema.updates}, folder / f"{kind}.pt")

    model = YOLO(last if resumes else "yolov8n.yaml")
    model.add_callback("on_model_save", end_of_epoch)
    if resumes:
        model.train(resume=True)
        return
    model.train(
        data=str(folder / "data" / "data.yaml"),
        project=str(folder),
        name=kind,
        epochs=epochs,
        imgsz=32,
        batch=4,
        nbs=4,
        workers=0,
        device="cpu",
        amp=False,
        plots=False,
        deterministic=True,
        seed=0,
        optimizer="SGD",
        lr0=0.001,
        patience=0,
    )


def compare(folder: Path) -> int:
    """How many tensors differ."""
    import torch

    original, ours = (torch.load(folder / f"{kind}.pt") for kind in KINDS)
    different = [
        name
        for name, value in original["ema"].items()
        if value.dtype != ours["ema"][name].dtype or not torch.equal(value, ours["ema"][name])
    ]
    print(
        f"{len(original['ema'])} tensors after {original['updates']} and {ours['updates']} updates, "
        f"{len(different)} differ"
    )
    for name in different[:10]:
        print(f"  {name}: by up to {(original['ema'][name].double() - ours['ema'][name].double()).abs().max():.3g}")
    return len(different) + (original["updates"] != ours["updates"]) + (original["ema"].keys() != ours["ema"].keys())


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--epochs", type=int, default=40)
    parser.add_argument("--killed-after", type=int, default=15)
    parser.add_argument("--process", nargs=2, metavar=("FOLDER", "KIND"), help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.process:
        train(Path(options.process[0]), options.process[1], options.epochs, options.killed_after)
        return 0
    folder = Path(tempfile.mkdtemp(prefix="emad-ultralytics-"))
    os.environ.update(
        YOLO_OFFLINE="true",
        YOLO_CONFIG_DIR=str(folder / "config"),
        PYTHONPATH=str(ROOT / "client" / "python"),
    )
    try:
        import matplotlib

        # It would download one otherwise.
        (folder / "config").mkdir()
        font = Path(matplotlib.get_data_path()) / "fonts" / "ttf" / "DejaVuSans.ttf"
        for name in ("Arial.ttf", "Arial.Unicode.ttf"):
            shutil.copy(font, folder / "config" / name)
        draw_images(folder / "data")
        for kind in KINDS:
            for status in (-signal.SIGKILL, 0):
                done = subprocess.run([sys.executable, *sys.argv, "--process", folder, kind], check=False)
                if done.returncode != status:
                    sys.exit(f"the training with the {kind} class ended with status {done.returncode}, not {status}")
        return compare(folder)
    finally:
        shutil.rmtree(folder)


if __name__ == "__main__":
    sys.exit(main())
