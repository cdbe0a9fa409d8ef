"""ModelExpress's own receiver follows a chain that `emactl publish` wrote, without a GPU.

It uses names that are private there, so only the version below will do.
"""

import os
import subprocess
from pathlib import Path

import pytest
from conftest import WAIT_SECONDS
from test_hugging_face import Folder, tensors
from test_publish import Training, published

receiver = pytest.importorskip(
    "modelexpress_rl.inference.receiver", reason="ModelExpress is not installed", exc_type=ImportError
)


class Files:
    """The object storage that it expects, on a local disk."""

    def get(self, uri: str) -> bytes:
        return Path(uri).read_bytes()

    def size(self, uri: str) -> int:
        return os.path.getsize(uri)

    def exists(self, uri: str) -> bool:
        return os.path.exists(uri)


def test_model_express_takes_complete_versions_and_differences(client, daemon, emactl, name, tmp_path):
    like, to = Folder(tmp_path / "like"), tmp_path / "to"
    training = Training(client, name, like)
    training.push(1)
    command = [
        emactl,
        "publish",
        name,
        "--socket",
        daemon.url,
        "--like",
        like.path,
        "--to",
        to,
        "--json",
        "--until-step",
        "5",
    ]
    command += ["--checksum", "adler32", "--whole-every", "4", "--keep", "0"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as publisher:
        for step in range(1, 6):
            if step > 1:
                training.push(step)
            published(publisher)
        assert publisher.wait(WAIT_SECONDS) == 0
    training.trainer.close()
    config = receiver.ObjectStorageGeneratorConfig(
        storage_type=receiver.ObjectStorageType.S3, initial_base_version_id="000001",
        seed_checkpoint_path=str(to / "weight_v000001"), refit_checkpoint_dir=str(tmp_path / "refit"),
    )  # fmt: skip
    local = receiver._LocalCheckpoint(model_name="m", s3=Files(), config=config)
    local.initialize()
    formats = receiver.WeightPayloadFormat
    for number in range(2, 6):
        is_complete = number == 5
        base, kind = (None, formats.FULL_HF_CHECKPOINT) if is_complete else (f"{number - 1:06}", formats.XOR_DELTA)
        index = to / f"weight_v{number:06}" / "model.safetensors.index.json"
        ready = local.prepare(receiver._S3Version(f"{number:06}", base, kind, str(index)))
        applied = tmp_path / f"applied{number}"
        subprocess.run([emactl, "apply", to, "--to", applied, "--number", str(number), "--quiet"], check=True)
        assert tensors(ready.path) == tensors(applied)
        local.activate(ready)
