"""Pickles without running them: checkpoints hold objects of many classes, and StyleGAN and EDM store whole networks.

Loading one as intended imports its classes, and runs the source code that may be stored in it. Here every class that is no
plain data becomes a Husk, which keeps what it was made from and does nothing. In the Husk of a module its tensors lie where
torch keeps them.

torch.load takes this module in the place of pickle.
"""

from __future__ import annotations

import _compat_pickle
import collections
import functools
import io
import pickle
import sys
import types
import warnings
import zipfile
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

import torch

from .._errors import ArgumentError
from . import pickled_arrays

if TYPE_CHECKING:
    from typing_extensions import Self

# Files from before torch.save wrote archives begin with this number, pickled.
_TORCH_MAGIC = b"\x80\x02\x8a\nl\xfc\x9cF\xf9 j\xa8P\x19."

# The functions of torch that make tensors from their parts, as far as this version has them.
_REBUILDERS = (
    "_rebuild_tensor", "_rebuild_tensor_v2", "_rebuild_tensor_v3", "_rebuild_parameter", "_rebuild_parameter_with_state",
    "_rebuild_sparse_tensor", "_rebuild_sparse_csr_tensor", "_rebuild_qtensor", "_rebuild_meta_tensor_no_storage",
    "_rebuild_nested_tensor",
)  # fmt: skip


# How other files begin that people take for weights.
_OTHER_KINDS = {
    b"version ": "a pointer of Git LFS: 'git lfs pull' fetches the file itself",
    b"<": "a web page",
    b"\x1f\x8b": "compressed: 'gunzip' unpacks it",
    b"\x28\xb5\x2f\xfd": "compressed: 'unzstd' unpacks it",
    b"\x89HDF": "an HDF5 file, as Keras writes them",
    b"GGUF": "a GGUF file",
}


def _new(kind: Any, *_: Any) -> Any:
    return kind.__new__(kind)


def _storage_of(data: bytes) -> Any:
    """pickle has a tensor's memory in torch.save's first format, which PyTorch 2.16 refuses with weights_only."""
    if data.startswith(_TORCH_MAGIC) and torch_takes_unpickler():  # an archive might be a scripted module
        return _torch_load(io.BytesIO(data))
    return torch.load(io.BytesIO(data), weights_only=True)


# Functions and classes that only make data of data.
_PLAIN: dict[tuple[str, str], Any] = {
    ("collections", "OrderedDict"): collections.OrderedDict,
    ("copyreg", "_reconstructor"): _new,
    ("_codecs", "encode"): lambda text, *_: text.encode("latin1"),  # bytes in pickles of protocol 2
    ("torch", "Size"): torch.Size,
    ("torch", "device"): torch.device,
    ("torch.serialization", "_get_layout"): getattr(torch.serialization, "_get_layout", None),
    ("torch.storage", "_load_from_bytes"): _storage_of,
    # A tensor of a subclass becomes a plain tensor.
    ("torch._tensor", "_rebuild_from_type_v2"): lambda function, _, arguments, *__: function(*arguments),
    **{("torch._utils", name): getattr(torch._utils, name, None) for name in _REBUILDERS},
    **{("builtins", kind.__name__): kind for kind in (set, frozenset, list, dict, tuple, complex, bytearray)},
    **pickled_arrays.MAKERS,
}


class Husk(dict[Any, Any]):
    """An object of a class that was not imported: its arguments, its items and its attributes."""

    def __new__(cls, *arguments: Any, **_: Any) -> Self:
        husk = super().__new__(cls)
        husk.arguments = arguments
        husk.attributes = {}
        return husk

    def __init__(self, *_: Any, **__: Any) -> None:
        super().__init__()

    arguments: tuple[Any, ...]
    attributes: Mapping[str, Any]

    def __getattr__(self, name: str) -> Any:
        try:
            return self.__dict__["attributes"][name]
        except KeyError:
            raise AttributeError(name) from None

    def __setstate__(self, state: Any) -> None:
        parts = state if isinstance(state, tuple) else (state,)
        self.attributes = {key: value for part in parts if isinstance(part, Mapping) for key, value in part.items()}

    def append(self, item: Any) -> None:
        self[len(self)] = item

    def extend(self, items: list[Any]) -> None:
        for item in items:
            self.append(item)


class ModuleState(dict[str, torch.Tensor]):
    """The state_dict of a module that was pickled whole."""


class Unpickler(pickle.Unpickler):
    """Finds no class but those of plain data."""

    def find_class(self, module: str, name: str) -> Any:
        # Up to protocol 2 the names are those of Python 2.
        module, name = _compat_pickle.NAME_MAPPING.get((module, name), (module, name))
        module = _compat_pickle.IMPORT_MAPPING.get(module, module)
        plain = _PLAIN.get((module, name))
        if isinstance(plain, (types.FunctionType, types.BuiltinFunctionType)):
            return functools.partial(plain)  # an object of its own: a pickle may set attributes of what it finds
        if plain is not None:
            return plain
        if module == "torch" and isinstance(getattr(torch, name, None), (torch.dtype, torch.qscheme)):
            return getattr(torch, name)
        husk: type[Husk] = type(name.rpartition(".")[2], (Husk,), {"__module__": module})
        return husk


def load(file: Any, **options: Any) -> Any:
    """As pickle.load."""
    return Unpickler(file, **options).load()


@functools.cache
def torch_takes_unpickler() -> bool:
    """Whether torch.load uses the module that it is given: PyTorch 1.13 uses pickle, and would run what a file says."""
    file = io.BytesIO()
    torch.save(collections.Counter(), file)
    file.seek(0)
    return isinstance(_torch_load(file), Husk)


def _torch_load(file: Any, **options: Any) -> Any:
    if isinstance(file, Path) and file.suffix == ".safetensors":  # torch.load would believe this name, which is wrong
        with open(file, "rb") as opened:
            return _torch_load(opened)
    return torch.load(
        file, map_location="cpu", weights_only=False, pickle_module=sys.modules[__name__], encoding="latin1", **options
    )


def is_plain_pickle(path: Path) -> bool:
    """Whether a file is a pickle that torch.save has not written."""
    with open(path, "rb") as file:
        begin = file.read(len(_TORCH_MAGIC))
    return len(begin) > 2 and begin[0] == 0x80 and 2 <= begin[1] <= 5 and begin != _TORCH_MAGIC


class Content:
    """What a file holds, with the state_dict of each module in its place, and arrays as tensors."""

    def __init__(self, found: Any) -> None:
        self._known: dict[int, tuple[Any, Any]] = {}
        self.classes: list[str] = []
        """Classes that were not imported: of their objects data has the attributes, not what the class makes of them."""
        self.data = self._data_of(found)

    def _data_of(self, value: Any) -> Any:
        """The value, with tensors in the place of husks that are known to hold some."""
        if id(value) in self._known:
            return self._known[id(value)][1]
        if type(value) is tuple:
            return tuple(map(self._data_of, value))
        if isinstance(value, pickled_arrays.Array):
            data = value.value()
        elif isinstance(value, Husk) and isinstance(_attributes_of(value).get("_parameters"), Mapping):
            data = ModuleState(_tensors_of(value, ""))
        elif isinstance(value, (dict, list)):
            data = value
        else:
            return value
        self._known[id(value)] = (value, data)  # both stay alive, or another object might get this id
        if isinstance(data, Husk):
            if type(data).__module__.partition(".")[0] not in getattr(sys, "stdlib_module_names", ()):
                self.classes.append(f"{type(data).__module__}.{type(data).__name__}")
            if not data:
                data.update(data.attributes)
        if isinstance(data, (dict, list)) and not isinstance(data, ModuleState):
            for key, item in list(data.items() if isinstance(data, dict) else enumerate(data)):
                data[key] = self._data_of(item)
        return data


def _attributes_of(husk: Husk) -> Mapping[str, Any]:
    """The attributes of an object, also of one that NVIDIA's `persistence` has wrapped together with its source code."""
    if not husk.attributes and len(husk.arguments) == 1 and isinstance(husk.arguments[0], Mapping):
        state = husk.arguments[0].get("state")
        return state if isinstance(state, Mapping) else {}
    return husk.attributes


def _tensors_of(module: Husk, prefix: str) -> Iterator[tuple[str, torch.Tensor]]:
    attributes = _attributes_of(module)
    passing = attributes.get("_non_persistent_buffers_set", ())
    for table in ("_parameters", "_buffers"):
        for key, tensor in (attributes.get(table) or {}).items():
            if isinstance(tensor, torch.Tensor) and key not in passing:
                yield prefix + key, tensor.detach()
    for key, child in (attributes.get("_modules") or {}).items():
        if isinstance(child, Husk):
            yield from _tensors_of(child, f"{prefix}{key}.")


def _is_scripted(path: Path) -> bool:
    if not zipfile.is_zipfile(path):
        return False
    with zipfile.ZipFile(path) as archive:
        return any(name.rpartition("/")[2] == "constants.pkl" for name in archive.namelist())


def _needs_trust(path: Path, what: str) -> ArgumentError:
    return ArgumentError(
        f"'{path}' holds {what}. Loading that runs code that the file's author chose: if you trust the author, load it with "
        "trust=True (--trust)"
    )


def _read(path: Path, **options: Any) -> Any:
    if is_plain_pickle(path):
        with open(path, "rb") as file:
            return load(file, encoding="latin1")
    with open(path, "rb") as file:
        first = file.read(8)
    for begin, kind in _OTHER_KINDS.items():
        if first.startswith(begin):
            raise ArgumentError(f"'{path}' is {kind}")
    if _is_scripted(path):
        raise _needs_trust(path, "a scripted module")
    if torch_takes_unpickler():
        return _torch_load(path, **options)
    try:
        return torch.load(path, map_location="cpu", weights_only=True)
    except pickle.UnpicklingError as error:
        if not zipfile.is_zipfile(path):
            raise
        raise _needs_trust(
            path, f"more than tensors, which PyTorch {torch.__version__} cannot read without running it"
        ) from error


def read(path: Path, **options: Any) -> Content:
    """Reads a pickle, or a file of torch.save, and runs nothing of it. ArgumentError where it is neither, or damaged.

    options: of torch.load.
    """
    try:
        with warnings.catch_warnings():  # PyTorch misses the source of the classes in old files
            warnings.simplefilter("ignore")
            return Content(_read(path, **options))
    except (ArgumentError, OSError):
        raise
    except Exception as error:  # whatever a damaged pickle leads to
        what = "a pickle" if is_plain_pickle(path) else "a file of torch.save"
        raise ArgumentError(f"'{path}' is not {what}, or damaged: {error}") from error
