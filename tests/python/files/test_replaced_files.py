"""An output is what its name says, and as private as what it replaces, whichever call writes it."""

import os
import stat
import sys

import emad
import emad.migrate
import emad.torch
import pytest
import torch

safetensors = pytest.importorskip("safetensors.torch")

GROUP = 4242 if os.geteuid() == 0 else os.getegid()


@pytest.fixture
def writers(daemon, client, name, run, tmp_path):
    """Functions that write an EMA to a path, and raise if they cannot."""
    model = torch.nn.Sequential(torch.nn.Linear(2, 2))
    model.register_buffer("sparse", torch.eye(2).to_sparse(), persistent=True)  # save() then completes the export.
    state, inputs = torch.nn.Linear(2, 2).state_dict(), tmp_path / "in"
    inputs.mkdir()
    torch.save(state, inputs / "a.pt")
    safetensors.save_file(state, inputs / "a.safetensors")

    def command(*arguments):
        def write(path):
            done = run(*arguments, "-o", path, EMAD_PYTHON=sys.executable)
            if done.returncode:
                raise OSError(done.stderr)

        return write

    ema = emad.torch.ModelEMA(model, name=name, url=daemon.url)
    ema.update(model)
    ema.flush()
    yield {
        "save": ema.save,
        "export": lambda path: client.export(name, None, path),
        "merge": lambda path: emad.merge([inputs / "a.safetensors"], path),
        "merge-torch": lambda path: emad.merge([inputs / "a.pt"], path),
        "migrate": lambda path: emad.migrate.save(state, "safetensors" if "safe" in path.name else "state-dict", path),
        "emactl-export": command("export", name),
        "emactl-merge": command("merge", inputs / "a.safetensors"),
    }
    ema.close()


WRITERS = pytest.mark.parametrize(
    "writer",
    [
        "save",
        "export",
        "merge",
        "merge-torch",
        "migrate",
        "emactl-export",
        pytest.param("emactl-merge", marks=pytest.mark.long),
    ],
)
pytestmark = pytest.mark.filterwarnings("ignore::emad.ModelWarning")


@WRITERS
def test_a_replaced_file_keeps_its_mode_and_group(writers, tmp_path, writer):
    for path in (tmp_path / "best.safetensors", tmp_path / "best.pth.tar"):
        path.write_text("earlier")
        os.chown(path, -1, GROUP)
        path.chmod(0o640)
        writers[writer](path)
        assert (stat.S_IMODE(path.stat().st_mode), path.stat().st_gid) == (0o640, GROUP)
    assert torch.load(path, weights_only=False) and safetensors.load_file(tmp_path / "best.safetensors")


@WRITERS
def test_protected_files_and_other_formats_are_refused(writers, tmp_path, writer):
    for name in ("kept.safetensors", "kept.pt"):
        (tmp_path / name).write_text("earlier")
        (tmp_path / name).chmod(0o444)
    os.mkfifo(tmp_path / "pipe.safetensors")
    before = set(os.listdir(tmp_path))
    for name in ("kept.safetensors", "kept.pt", "pipe.safetensors", "a.onnx", "a.GGUF", "a.npz"):
        with pytest.raises((OSError, emad.ArgumentError)):
            writers[writer](tmp_path / name)
    assert set(os.listdir(tmp_path)) == before and (tmp_path / "pipe.safetensors").is_fifo()
    assert (tmp_path / "kept.pt").read_text() == (tmp_path / "kept.safetensors").read_text() == "earlier"


def test_no_temporary_file_is_more_readable_than_the_output(writers, client, name, tmp_path):
    path, modes = tmp_path / "best.pt", set()
    path.touch(0o600)

    def look(*_):
        modes.update((one.name, stat.S_IMODE(one.stat().st_mode)) for one in tmp_path.iterdir() if one.is_file())

    client.export(name, None, path, progress=look)
    assert len(modes) > 1 and {mode for _, mode in modes} == {0o600}


def test_a_replaced_directory_keeps_its_mode_and_group(run, tmp_path):
    for directory in ("in", "out"):
        (tmp_path / directory).mkdir(0o750)
    safetensors.save_file({"weight": torch.ones(2)}, tmp_path / "in/model.safetensors")
    os.chown(tmp_path / "out", -1, GROUP)
    assert run("merge", "in", "-o", "out", cwd=tmp_path).returncode == 0
    assert (stat.S_IMODE((tmp_path / "out").stat().st_mode), (tmp_path / "out").stat().st_gid) == (0o750, GROUP)


def test_migrate_writes_no_format_under_the_name_of_the_other(tmp_path):
    for kind, name in (("safetensors", "a.pt"), ("state-dict", "a.safetensors")):
        with pytest.raises(emad.ArgumentError):
            emad.migrate.save({"weight": torch.ones(2)}, kind, tmp_path / name)
    assert not os.listdir(tmp_path)
