"""Files that others put into the state directory are never deleted, and never keep a checkpoint from being written."""

import shutil
import subprocess
import time

import emad
import numpy as np
import pytest
from conftest import WAIT_SECONDS, DaemonProcess

PROFILES = {"ema": "constant:decay=0,snapshot=2,keep=2"}
FOREIGN = (
    "notes.txt",
    "converted.safetensors",
    ".ipynb_checkpoints/a.json",
    "results/deep/b.safetensors",
)


@pytest.fixture
def process(tmp_path):
    made = DaemonProcess(tmp_path)
    made.start()
    yield made
    made.kill()


def train(process, steps, **options):
    weights = {"w": np.zeros(1, np.float32)}
    with (
        emad.Client(process.url, timeout=WAIT_SECONDS) as client,
        client.trainer("m", weights, profiles=PROFILES, **options) as trainer,
    ):
        for step in steps:
            trainer.push(step, {"w": np.full(1, step, np.float32)}, wait=True)
            client.checkpoint("m")


def plant(directory):
    for name in FOREIGN:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text("foreign")


def files_in(process):
    return [path for path in (process.directory / "state").rglob("*") if path.is_file()]


def foreign_count(process):
    return sum(path.read_bytes() == b"foreign" for path in files_in(process))


def test_foreign_files_in_every_directory_outlive_thinning_archiving_and_removal(
    process,
):
    train(process, [1, 2])
    for directory in [
        process.directory / "state",
        *(path for path in (process.directory / "state").rglob("*") if path.is_dir()),
    ]:
        plant(directory)
    newest = max((process.directory / "state/checkpoints/m").glob("0*"))
    plant(newest.with_name(f"{newest.name}.copy"))
    count = foreign_count(process)

    train(process, range(3, 9))
    train(process, range(1, 4), resume="never")
    assert process.stop() == 0
    process.start()
    with emad.Client(process.url, timeout=WAIT_SECONDS) as client:
        with client.view("m") as view:
            assert view.step == 3
        assert [run["step"] for run in client.history("m")["archived"]] == [8]
        client.remove("m")
        assert client.list()["models"] == []
    train(process, [1])
    with emad.Client(process.url, timeout=WAIT_SECONDS) as client:
        assert client.history("m")["archived"] == []
        client.remove("m")

    assert foreign_count(process) == count
    assert [path for path in files_in(process) if path.name in ("manifest.json", "ema.safetensors")] == []


def test_a_leftover_costs_one_log_line_and_goes_once_it_is_empty(process):
    train(process, [1])
    (first,) = (process.directory / "state/checkpoints/m").iterdir()
    leftover = first.with_name(f"{first.name}.deleted")
    (first / ".nfs0001").write_text("foreign")  # what NFS leaves of a deleted file while a reader has it open
    train(process, range(2, 9))
    (leftover / ".nfs0001").unlink()
    train(process, [9])
    assert not leftover.exists()
    assert process.stop() == 0
    assert process.log().count(leftover.name) == 1


@pytest.mark.parametrize("is_file", [False, True])
def test_something_with_the_name_of_an_unfinished_checkpoint_is_not_in_the_way(process, is_file):
    train(process, [1])
    (first,) = (process.directory / "state/checkpoints/m").iterdir()
    version = int(first.name.split("-")[1]) + 1
    path = first.with_name(f".{2:020}-{version:020}.tmp")
    if not is_file:
        (path / "results").mkdir(parents=True)
    (path if is_file else path / "results/a").write_text("foreign")
    train(process, [2])
    assert path.with_name(path.name[1:-4]).is_dir()
    assert foreign_count(process) == 1


def test_no_limit_deletes_a_copy_that_somebody_has_made(process):
    train(process, [1], unnamed=True)
    assert process.stop() == 0
    shutil.copytree(
        process.directory / "state/checkpoints/m",
        process.directory / "state/checkpoints/backup",
    )
    process.configuration.write_text("[checkpoint]\nunnamed-age=1ms\n")
    process.start()
    with emad.Client(process.url, timeout=WAIT_SECONDS) as client:
        client.list()
        process.logged("(unnamed-age=)")
    assert process.stop() == 0
    assert [path.parts[-3] for path in files_in(process) if path.name == "manifest.json"] == ["backup"]


@pytest.mark.parametrize(
    "pattern",
    ["checkpoints/m/0*", "checkpoints/m/0*/ema.safetensors", "snapshots/m/ema/0*4.*"],
)
def test_what_cannot_be_deleted_costs_one_log_line(process, pattern):
    train(process, [1] if pattern.startswith("checkpoints") else range(1, 5))
    (path,) = (process.directory / "state").glob(pattern)
    if subprocess.run(["chattr", "+i", path], capture_output=True, check=False).returncode != 0:
        pytest.skip("files cannot be made immutable here")
    try:
        train(process, range(5, 13))
        assert process.stop() == 0
    finally:
        subprocess.run(
            ["chattr", "-R", "-i", process.directory / "state"],
            capture_output=True,
            check=False,
        )
    assert process.log().count(", but ") == 1


@pytest.mark.parametrize("name", ["m", "m%%new"])
@pytest.mark.parametrize("is_link", [False, True])
def test_a_file_or_a_link_in_the_place_of_a_model_is_moved_aside(process, name, is_link):
    train(process, [1])
    path, elsewhere = process.directory / "state/checkpoints" / name, process.directory / "elsewhere"
    elsewhere.mkdir()
    shutil.rmtree(path, ignore_errors=True)
    path.symlink_to(elsewhere) if is_link else path.write_text("foreign")
    train(process, [2, 3], resume="auto" if name == "m" else "never")
    with emad.Client(process.url, timeout=WAIT_SECONDS) as client:
        client.remove("m")
    assert process.stop() == 0
    (aside,) = path.parent.iterdir()
    assert aside.resolve() == elsewhere if is_link else aside.read_text() == "foreign"
    assert process.log().count(aside.name) == 1 and not list(elsewhere.iterdir())


def test_a_damaged_manifest_does_not_make_other_files_emads(process):
    train(process, [1])
    (first,) = (process.directory / "state/checkpoints/m").iterdir()
    (first / "manifest.json").write_text("{")
    (first / "converted.safetensors").write_text("foreign")
    shutil.copy(first / "ema.safetensors", first / "best.safetensors")
    train(process, range(2, 9))
    left = first.with_name(f"{first.name}.deleted")
    assert sorted(path.name for path in left.iterdir()) == ["best.safetensors", "converted.safetensors"]


def test_a_copy_of_a_directory_of_snapshots_is_neither_moved_nor_deleted(process):
    train(process, range(1, 5))
    assert process.stop() == 0
    copy = shutil.copytree(process.directory / "state/snapshots/m/ema", process.directory / "state/snapshots/m/backup")
    files = sorted(copy.iterdir())
    process.start()
    train(process, [5, 6])
    train(process, [1, 2], resume="never")
    with emad.Client(process.url, timeout=WAIT_SECONDS) as client:
        client.remove("m")
    assert files and sorted(copy.parent.rglob("*")) == [copy, *files]


def test_an_unfinished_checkpoint_loses_only_emads_files(process):
    train(process, [1])
    (first,) = (process.directory / "state/checkpoints/m").iterdir()
    unfinished = first.with_name(f".{7:020}-{7:020}.tmp")
    plant(unfinished)
    (unfinished / ".slow.safetensors.tmp").write_text("cut")
    for name in ("ema.safetensors", "best.safetensors"):  # earlier releases wrote the first under its final name
        (unfinished / name).write_bytes((first / "ema.safetensors").read_bytes()[:-1])
    train(process, [2])
    left = first.with_name(f"{unfinished.name[1:-4]}.deleted")
    assert {str(path.relative_to(left)) for path in left.rglob("*") if path.is_file()} == {*FOREIGN, "best.safetensors"}


@pytest.mark.parametrize(
    "name",
    ["snapshots", "snapshots/m", "snapshots/m/ema", "snapshot-labels", "snapshot-labels/m", "snapshot-labels/m/ema"],
)
def test_a_file_in_the_way_of_snapshots_is_moved_aside(process, name):
    path = process.directory / "state" / name
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text("foreign")
    train(process, [1, 2])
    with emad.Client(process.url, timeout=WAIT_SECONDS) as client:
        due = time.monotonic() + WAIT_SECONDS
        while (profile := client.show("m")["profiles"][0])["snapshot_step"] != 2:
            assert not profile["snapshot_error"] and time.monotonic() < due
            time.sleep(0.01)
    assert process.stop() == 0
    (aside,) = path.parent.glob(f"{path.name}%%file-*")
    assert aside.read_text() == "foreign" and process.log().count(aside.name) == 1
