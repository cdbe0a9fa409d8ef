"""Reads a pickle without running it, and without PyTorch.

Loading one as intended imports its classes, and runs the source code that may be stored in it. Here every class that
is no plain data becomes a Husk, which keeps what it was made from and does nothing.
"""

from __future__ import annotations

import _compat_pickle
import collections
import functools
import pickle
import types
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from typing_extensions import Self


def _new(kind: Any, *_: Any) -> Any:
    return kind.__new__(kind)


def _husk_class(module: str, name: str) -> type[Husk]:
    return type(name.rpartition(".")[2], (Husk,), {"__module__": module})


def _member(owner: Any, name: str) -> type[Husk]:
    """Stands in for getattr, through which pickles find methods and nested classes, and then call them."""
    return _husk_class(getattr(owner, "__module__", "builtins"), name)


# Functions and classes that only make data of data.
_PLAIN: dict[tuple[str, str], Any] = {
    ("collections", "OrderedDict"): collections.OrderedDict,
    ("builtins", "getattr"): _member,
    ("copyreg", "_reconstructor"): _new,
    ("_codecs", "encode"): lambda text, *_: text.encode("latin1"),  # bytes in pickles of protocol 2
    **{("builtins", kind.__name__): kind for kind in (set, frozenset, list, dict, tuple, complex, bytearray)},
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
    pickled_state: Any = None

    __hash__ = object.__hash__  # type: ignore[assignment]  # an enum may be the key of a dict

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
    """Finds no class but those of plain data."""

    def find_maker(self, module: str, name: str) -> Any:
        """Returns what a subclass allows beside plain data, or None."""

    def find_class(self, module: str, name: str) -> Any:
        # Up to protocol 2 the names are those of Python 2.
        module, name = _compat_pickle.NAME_MAPPING.get((module, name), (module, name))
        module = _compat_pickle.IMPORT_MAPPING.get(module, module)
        plain = _PLAIN.get((module, name)) or self.find_maker(module, name)
        if isinstance(plain, (types.FunctionType, types.BuiltinFunctionType)):
            return functools.partial(plain)  # an object of its own: a pickle may set attributes of what it finds
        if plain is not None:
            return plain
        return _husk_class(module, name)


def _attributes_of(husk: Husk) -> Mapping[str, Any]:
    """The attributes of an object, also of one that NVIDIA's `persistence` has wrapped with its source code."""
    if not husk.attributes and len(husk.arguments) == 1 and isinstance(husk.arguments[0], Mapping):
        state = husk.arguments[0].get("state")
        return state if isinstance(state, Mapping) else {}
    return husk.attributes


def is_module(value: Any) -> bool:
    """Whether this was a torch.nn.Module."""
    return isinstance(value, Husk) and isinstance(_attributes_of(value).get("_parameters"), Mapping)


def members_of(module: Husk, prefix: str = "") -> Iterator[tuple[str, Any]]:
    """The parameters and persistent buffers of a module, by their names in its state_dict. Some are None."""
    attributes = _attributes_of(module)
    passing = attributes.get("_non_persistent_buffers_set", ())
    for table in ("_parameters", "_buffers"):
        for key, member in (attributes.get(table) or {}).items():
            if key not in passing:
                yield prefix + key, member
    for key, child in (attributes.get("_modules") or {}).items():
        if isinstance(child, Husk):
            yield from members_of(child, f"{prefix}{key}.")
