"""What checkpoints hold beside tensors: it is read without importing or running anything, and the average is found."""

import argparse
import collections
import datetime
import decimal
import enum
import os
import pathlib
import pickle
import shlex
import subprocess
import sys
import types
import uuid

import emad._files.pickles
import emad.migrate
import numpy as np
import pytest
import torch
import torchscript
from advice import command_in
from conftest import WAIT_SECONDS
from models import WithBuffers, assert_same
from warm_python import warm_python

AVERAGE = WithBuffers().state_dict()


@pytest.fixture
def training(monkeypatch):
    """Classes of a training's own source, which are not there any more when its checkpoint is read."""
    module = types.ModuleType("training_source")
    monkeypatch.setitem(sys.modules, module.__name__, module)

    def add(name, *bases):
        made = type(name, bases, {"__module__": module.__name__})
        setattr(module, name, made)
        return made

    return add


class Phase(enum.Enum):
    TRAIN = "train"


Point = collections.namedtuple("Point", "x y")

# Values that public checkpoints have beside their weights.
VALUES = {
    "numpy float": np.float64(0.37),  # YOLO's best_fitness
    "numpy int": np.int64(90),
    "numpy bool": np.bool_(True),
    "numpy text": np.str_("resnet"),
    "numpy date": np.datetime64("2026-01-02"),
    "numpy array": np.arange(6.0).reshape(2, 3),
    "numpy objects": np.array(["a", None], dtype=object),
    "numpy records": np.zeros(2, dtype=[("a", "f4"), ("b", "i8")]),
    "numpy dtype": np.dtype("float16"),
    "numpy random state": np.random.RandomState(0).get_state(),  # mmengine and Lightning store it to go on with
    "numpy generator": np.random.default_rng(0),
    "options": argparse.Namespace(lr=0.1),
    "path": pathlib.PurePosixPath("runs/exp1"),
    "date": datetime.datetime(2026, 1, 2, tzinfo=datetime.UTC),
    "duration": datetime.timedelta(hours=1),
    "decimal": decimal.Decimal("0.1"),
    "uuid": uuid.UUID(int=7),
    "enum": Phase.TRAIN,
    "named tuple": Point(1, 2),
    "defaultdict": collections.defaultdict(list, a=[1]),
    "counter": collections.Counter("abca"),
    "deque": collections.deque([1, 2], 5),
    "simple namespace": types.SimpleNamespace(lr=0.1),
    "size": torch.Size([2, 3]),
    "device": torch.device("cpu"),
    "dtype": torch.bfloat16,
    "layout": torch.strided,
    "function": os.path.join,
    "class": torch.optim.SGD,
    "range": range(3),
    "slice": slice(1, 2),
    "exception": ValueError("x"),
    "generator state": torch.get_rng_state(),
}


@pytest.mark.parametrize("is_torch", [True, False], ids=["torch.save", "pickle"])
def test_what_lies_beside_the_average_is_no_obstacle(tmp_path, is_torch):
    path = tmp_path / "last.pt"
    for name, value in VALUES.items():
        content = {"model_ema": AVERAGE, "step": np.int64(90), "beside": [value, {"inside": value}]}
        if is_torch:
            torch.save(content, path)
        else:
            path.write_bytes(pickle.dumps(content))
        try:
            loaded = emad.migrate.load(path)
        except emad.Error as error:
            pytest.fail(f"{name}: {error}")
        assert loaded.step == 90
        assert_same(loaded.tensors, AVERAGE)


def test_a_checkpoint_of_classes_that_are_gone_is_read(tmp_path, training, monkeypatch):
    """A model that was saved whole, a configuration and options of the training's own classes."""
    model = training("Net", WithBuffers)()
    model.load_state_dict(AVERAGE)
    config = training("Config", dict)(lr=0.1)
    options = training("Options", argparse.Namespace)(model_ema_decay=0.999)
    torch.save({"model": model, "ema": model, "updates": 7, "cfg": config}, tmp_path / "yolo.pt")
    torch.save({"model": AVERAGE, "model_ema": AVERAGE, "args": options}, tmp_path / "deit.pt")
    averager = training("Ema")()
    averager.shadow = AVERAGE
    torch.save({"model": AVERAGE, "averager": averager}, tmp_path / "own.pt")
    monkeypatch.delitem(sys.modules, "training_source")
    loaded = emad.migrate.load(tmp_path / "yolo.pt")
    assert (loaded.kind, loaded.updates) == ("yolo", 7)
    assert_same(loaded.tensors, AVERAGE)
    assert emad.migrate.load(tmp_path / "deit.pt").schedule == "timm:decay=0.999"
    with pytest.raises(emad.ArgumentError, match=r"'averager.shadow' \(9 tensors\).*training_source.Ema.*trust=True"):
        emad.migrate.load(tmp_path / "own.pt")
    assert_same(emad.migrate.load(tmp_path / "own.pt", key="averager.shadow").tensors, AVERAGE)


DTYPES = ["?", "i1", "<i2", ">i4", "i8", "u1", "u2", ">u2", "u4", "u8", "f2", ">f4", "f8", "c8", ">c16"]


@pytest.mark.parametrize("protocol", [2, 4, 5])
def test_weights_that_are_arrays_of_numpy_are_read(tmp_path, protocol):
    """As in the model zoos of detectron2: of each dtype, order of bytes and order of elements."""
    arrays = {
        f"{dtype}-{order}": np.asarray(np.arange(6).reshape(2, 3) % 5, dtype=dtype, order=order)
        for dtype in DTYPES
        for order in "CF"
    }
    arrays |= {"empty": np.zeros((0, 3), np.float32), "scalar": np.array(7.5)}
    path = tmp_path / "model_final.pkl"
    path.write_bytes(pickle.dumps({"ema": arrays, "updates": 7, "__author__": "Detectron2 Model Zoo"}, protocol))
    loaded = emad.migrate.load(path)
    assert loaded.updates == 7
    for name, array in arrays.items():
        assert loaded.tensors[name].numpy().dtype == array.dtype.newbyteorder("=")
        np.testing.assert_array_equal(loaded.tensors[name].numpy(), array)


def test_arrays_in_a_pickle_of_python_2_are_read(tmp_path):
    """Python 2 has stored bytes as text."""
    data = np.array([1.5, -2], "<f4").tobytes().decode("latin1")
    pickled = (
        "\x80\x02}U\x01e}U\x01wcnumpy.core.multiarray\n_reconstruct\ncnumpy\nndarray\nK\x00\x85U\x01b\x87R(K\x01K\x02\x85"
        "cnumpy\ndtype\nU\x02f4K\x00K\x01\x87R(K\x03U\x01<NNNJ\xff\xff\xff\xffJ\xff\xff\xff\xffK\x00tb\x89U\x08"
        + data
        + "tbss."
    )
    path = tmp_path / "old.pkl"
    path.write_bytes(pickled.encode("latin1"))
    assert emad.migrate.load(path, key="e").tensors["w"].tolist() == [1.5, -2]


class Runs:
    """Makes a folder when its pickle is loaded."""

    def __init__(self, how, path):
        self.how, self.path = how, str(path)

    def __reduce__(self):
        return self.how, (self.path,)


@pytest.mark.parametrize("is_torch", [True, False], ids=["torch.save", "pickle"])
def test_nothing_of_a_file_is_run(tmp_path, is_torch):
    content = {"model_ema": AVERAGE, "more": [Runs(os.mkdir, tmp_path / "ran"), Runs(eval, "1/0")]}
    path = tmp_path / "unsafe.pt"
    if is_torch:
        torch.save(content, path)
    else:
        path.write_bytes(pickle.dumps(content))
    assert_same(emad.migrate.load(path).tensors, AVERAGE)
    assert not (tmp_path / "ran").exists()


def test_a_file_cannot_change_what_reads_the_next_one(tmp_path):
    """A pickle may set attributes of functions that it finds by name."""
    pickled = b"\x80\x02ctorch._utils\n_rebuild_tensor_v2\n(N}U\x0c__defaults__K\x01\x85stb."
    before = torch._utils._rebuild_tensor_v2.__defaults__
    (tmp_path / "sets.pkl").write_bytes(pickled)
    with pytest.raises((emad.Error, TypeError)):
        emad.migrate.load(tmp_path / "sets.pkl")
    assert torch._utils._rebuild_tensor_v2.__defaults__ == before


def test_scripted_modules_need_trust(tmp_path):
    torchscript.script(torch.nn.Linear(2, 2)).save(tmp_path / "scripted.pt")
    with pytest.raises(emad.ArgumentError, match=r"scripted module.*trust=True"):
        emad.migrate.load(tmp_path / "scripted.pt")
    assert set(emad.migrate.load(tmp_path / "scripted.pt", trust=True).tensors) == {"weight", "bias"}


def test_a_clone_without_its_large_files_is_named(tmp_path):
    (tmp_path / "model.safetensors").write_text(
        "version https://git-lfs.github.com/spec/v1\noid sha256:4d7a\nsize 12345\n"
    )
    with pytest.raises(emad.ArgumentError, match="git lfs pull"):
        emad.migrate.load(tmp_path)


def test_a_checkpoint_in_parts_is_named_with_the_way_out(tmp_path):
    checkpoint = pytest.importorskip("torch.distributed.checkpoint")
    writer = checkpoint.FileSystemWriter(tmp_path / "my parts", per_thread_copy_ahead=0)  # needs no accelerator
    checkpoint.save({"model": AVERAGE, "ema": AVERAGE, "updates": 7}, storage_writer=writer)
    with pytest.raises(emad.ArgumentError, match="dcp_to_torch") as refused:
        emad.migrate.load(tmp_path / "my parts")
    command = shlex.split(command_in(str(refused.value)).replace("FILE", str(tmp_path / "whole.pt")))
    subprocess.run([warm_python(), *command[1:]], check=True, capture_output=True, timeout=WAIT_SECONDS)
    assert emad.migrate.load(tmp_path / "whole.pt").updates == 7
