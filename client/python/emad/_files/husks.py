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
from collections.abc import Iterator, Mapping
from typing import TYPE_CHECKING, Any

if TYPE_CHECKING:
    from typing_extensions import Self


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


def _attributes_of(husk: Husk) -> Mapping[str, Any]:
    """Returns an object's attributes, including those of classes that use StyleGAN's `persistence` decorator."""
    is_wrapped = not husk.attributes and len(husk.arguments) == 1 and isinstance(husk.arguments[0], Mapping)
    if is_wrapped:
        state = husk.arguments[0].get("state")
        return state if isinstance(state, Mapping) else {}
    return husk.attributes


def is_module(value: Any) -> bool:
    """Returns whether a value is the placeholder of a torch.nn.Module."""
    return isinstance(value, Husk) and isinstance(_attributes_of(value).get("_parameters"), Mapping)


def members_of(module: Husk, prefix: str = "") -> Iterator[tuple[str, Any]]:
    """Yields a pickled module's parameters and persistent buffers with their state_dict keys. Values may be None."""
    attributes = _attributes_of(module)
    passing = attributes.get("_non_persistent_buffers_set", ())
    for table in ("_parameters", "_buffers"):
        for key, member in (attributes.get(table) or {}).items():
            if key not in passing:
                yield prefix + key, member
    for key, child in (attributes.get("_modules") or {}).items():
        if isinstance(child, Husk):
            yield from members_of(child, f"{prefix}{key}.")
