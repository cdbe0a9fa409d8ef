"""Reads a pickle without running its code, and without importing PyTorch.

Normal unpickling imports classes and may run source code that is stored in the file. Here, every object other than
plain data becomes a Husk: an inert placeholder that only records its arguments and state.
"""

from __future__ import annotations

import _compat_pickle
import collections
import functools
import pickle
import types
import zipfile
from collections.abc import Callable, Iterator, Mapping
from pathlib import Path
from typing import Any, Self

_SEARCHED_BYTES = 1 << 20


def _new(kind: Any, *_: Any) -> Any:
    return kind.__new__(kind)


def _husk_class(module: str, name: str) -> type[Husk]:
    return type(name.rpartition(".")[2], (Husk,), {"__module__": module})


def _member(owner: Any, name: str) -> type[Husk]:
    """Returns a Husk class. It replaces getattr(), which pickles call to look up methods and nested classes."""
    return _husk_class(getattr(owner, "__module__", "builtins"), name)


# The functions and classes that are safe to call, because they only build plain data.
_PLAIN: dict[tuple[str, str], Any] = {
    ("collections", "OrderedDict"): collections.OrderedDict,
    ("builtins", "getattr"): _member,
    ("copyreg", "_reconstructor"): _new,
    # Protocol 2 stores bytes as a call to this function.
    ("_codecs", "encode"): lambda text, *_: text.encode("latin1"),
    **{("builtins", kind.__name__): kind for kind in (set, frozenset, list, dict, tuple, complex, bytearray)},
}


class Husk(dict[Any, Any]):
    """A placeholder for an object whose class was not imported. It records the arguments, items and attributes."""

    def __new__(cls, *arguments: Any, **_: Any) -> Self:
        husk = super().__new__(cls)
        husk.arguments = arguments
        husk.attributes = {}
        return husk

    def __init__(self, *_: Any, **__: Any) -> None:
        super().__init__()

    arguments: tuple[Any, ...]
    attributes: Mapping[str, Any]
    pickled_state: Any = None

    __hash__ = object.__hash__  # type: ignore[assignment]  # Pickled objects, such as enums, may be dict keys.

    def __getattr__(self, name: str) -> Any:
        try:
            return self.__dict__["attributes"][name]
        except KeyError:
            raise AttributeError(name) from None

    def __setstate__(self, state: Any) -> None:
        self.pickled_state = state
        parts = state if isinstance(state, tuple) else (state,)
        self.attributes = {key: value for part in parts if isinstance(part, Mapping) for key, value in part.items()}

    def append(self, item: Any) -> None:
        self[len(self)] = item

    def extend(self, items: list[Any]) -> None:
        for item in items:
            self.append(item)


class Unpickler(pickle.Unpickler):
    """An unpickler that builds plain data, and replaces every other class by a Husk."""

    def find_maker(self, module: str, name: str) -> Any:
        """Returns a safe callable for `module.name`, or None. Subclasses override this to allow more types."""

    def find_class(self, module: str, name: str) -> Any:
        # Pickles up to protocol 2 use the module and class names of Python 2.
        module, name = _compat_pickle.NAME_MAPPING.get((module, name), (module, name))
        module = _compat_pickle.IMPORT_MAPPING.get(module, module)
        plain = _PLAIN.get((module, name)) or self.find_maker(module, name)
        if isinstance(plain, (types.FunctionType, types.BuiltinFunctionType)):
            # Return a new wrapper, so that a malicious pickle cannot set attributes on the shared function.
            return functools.partial(plain)
        if plain is not None:
            return plain
        return _husk_class(module, name)


def _seems_intact(path: Path) -> bool:
    """Returns whether a file's pickle has the right checksum or, if it has none, is one of dill or cloudpickle."""
    try:
        with open(path, "rb") as file:
            first = file.read(_SEARCHED_BYTES)
        if not first.startswith(b"PK"):
            return b"dill._dill" in first or b"cloudpickle" in first
        with zipfile.ZipFile(path) as archive:
            return any(archive.read(name) for name in archive.namelist() if name.endswith("/data.pkl"))
    except Exception:  # noqa: BLE001  # A damaged archive can raise any exception.
        return False


def unreadable_text(path: Path, error: Exception) -> str | None:
    """Returns the message for a file that failed to unpickle although it seems intact, or None if it is damaged."""
    if not _seems_intact(path):
        return None
    return (
        f"'{path}' has objects that emad cannot read without running their code, such as those that dill saves: load "
        f"it in your own program, and save the model's state_dict() with plain torch.save ({error})"
    )


def _attributes_of(husk: Husk) -> Mapping[str, Any]:
    """Returns an object's attributes, including those that some modules pickle as their first argument."""
    first = husk.arguments[0] if husk.arguments else None
    if "_parameters" in husk.attributes or not isinstance(first, Mapping):
        return husk.attributes
    if type(husk).__name__ == "OptimizedModule":  # This is the wrapper of torch.compile.
        return {"_parameters": {}, "_modules": {"_orig_mod": first}}
    # torch.fx passes the attributes themselves, and StyleGAN's `persistence` decorator has them under "state".
    state = first if "_parameters" in first else first.get("state")
    return state if isinstance(state, Mapping) else husk.attributes


def is_module(value: Any) -> bool:
    """Returns whether a value is the placeholder of a torch.nn.Module."""
    return isinstance(value, Husk) and isinstance(_attributes_of(value).get("_parameters"), Mapping)


def members_of(module: Husk, prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yields a pickled module's parameters and persistent buffers with their state_dict keys. Values may be None.

    A submodule that pickles itself in an unknown way is yielded as a Husk.
    """
    attributes = _attributes_of(module)
    passing = attributes.get("_non_persistent_buffers_set", ())
    for table in ("_parameters", "_buffers"):
        for key, member in (attributes.get(table) or {}).items():
            if key not in passing:
                yield prefix + key, member
    for key, child in (attributes.get("_modules") or {}).items():
        if isinstance(child, Husk):
            yield from members_of(child, f"{prefix}{key}.")
            if not is_module(child):
                yield prefix + key, child


def _contents(value: Any) -> Iterator[tuple[str, Any]]:
    """Yields all that a container holds, each with its key, or with "" if it has none."""
    if is_module(value):
        attributes = _attributes_of(value)
        # weight_norm, spectral_norm and pruning recompute "weight" from parameters such as "weight_orig".
        derived = {str(name).rpartition("_")[0] for name in attributes["_parameters"]}
        for key, child in attributes.items():
            if key not in derived:
                yield "" if key in ("_parameters", "_buffers", "_modules") else str(key), child
        return
    if isinstance(value, Husk):
        yield from (("", value.arguments), ("", value.pickled_state))
    yield from ((str(key), child) for key, child in (value.items() if isinstance(value, dict) else enumerate(value)))


def leaves_of(root: Any, is_skipped: Callable[[str, Any], bool] = lambda *_: False) -> Iterator[tuple[str, Any]]:
    """Yields every value at any depth of a pickle, however it is stored, with a dotted path for messages.

    `is_skipped` takes a container's key and the container, and says whether to leave it out.
    """
    pending, seen = collections.deque([("", "", root)]), {}
    while pending:
        path, key, value = pending.popleft()
        is_container = isinstance(value, (dict, list, set)) or type(value) is tuple
        if not is_container:
            yield path, value
        elif id(value) not in seen and not is_skipped(key, value):
            seen[id(value)] = value  # Keep `value` alive so that its id is not reused.
            pending.extend((f"{path}.{key}".strip("."), key, child) for key, child in _contents(value))
