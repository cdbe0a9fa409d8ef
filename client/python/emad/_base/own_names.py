"""Restores the names of a model's layers that are called "module", which the daemon drops as if they were wrappers.

The attribute `emad.names` maps beginnings of stored names to the model's own: {"0.": "0.module."}. If that gets too
long, "*" stands for the first indices of a name: {"*.": "*.module."}. Readers apply it, as proto/format/own_names.c
does for files.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping

from .._errors import LimitError, error_from

NAMES = "emad.names"

# Parts of names in a state_dict that wrappers have added. The C library leaves out the same ones.
WRAPPER_PARTS = frozenset(("module", "_orig_mod", "_fsdp_wrapped_module", "_checkpoint_wrapped_module"))
# A run's attributes may have 32 KiB together.
_CHARACTERS_MAX = 20_000
_WILDCARDS_MAX = 3
_INDEX = re.compile(r"(?<![^.])[0-9]+(?![^.])")


def canonical_name(name: str) -> str:
    """A tensor's name without the parts that wrappers add; a name made of such parts alone stays as it is."""
    if "module" not in name and "_orig_mod" not in name:
        return name
    return ".".join(part for part in name.split(".") if part not in WRAPPER_PARTS) or name


def _beginnings(name: str) -> Iterator[str]:
    """Yields "", "a.", "a.b." and "a.b.c" for "a.b.c"."""
    yield ""
    yield from (name[: at + 1] for at, letter in enumerate(name) if letter == ".")
    yield name


def _pattern(name: str, wildcards: int) -> str:
    return _INDEX.sub("*", name, count=wildcards) if wildcards else name


def _mapping(pairs: set[tuple[str, str]]) -> dict[str, str] | None:
    """Maps the shortest beginnings that have one meaning. Returns None if a whole stored name has two."""
    meanings: dict[str, set[str | None]] = {}
    for stored, name in pairs:
        for begin in _beginnings(stored):
            rest = stored[len(begin) :]
            fits = not rest or f".{name}".endswith(f".{rest}")
            meanings.setdefault(begin, set()).add(name[: len(name) - len(rest)] if fits else None)
    found = {}
    for stored, _ in sorted(pairs):
        clear = (one for one in _beginnings(stored) if len(meanings[one]) == 1 and None not in meanings[one])
        if (shortest := next(clear, None)) is None:
            return None
        found[shortest] = str(*meanings[shortest])
    return {begin: name for begin, name in found.items() if begin != name}


def as_attribute(own: Mapping[str, str]) -> dict[str, str]:
    """Returns the attribute for a model's own names by their stored ones. Raises LimitError if it is too long."""
    if all(stored == name for stored, name in own.items()):
        return {}
    for wildcards in range(_WILDCARDS_MAX + 1):
        found = _mapping({(_pattern(stored, wildcards), _pattern(name, wildcards)) for stored, name in own.items()})
        if found is not None and sum(len(begin) + len(name) for begin, name in found.items()) <= _CHARACTERS_MAX:
            return found
    text = (
        f"the names of the model's layers that are called 'module' follow no pattern, and take more than "
        f"{_CHARACTERS_MAX} characters: give those layers another name"
    )
    raise error_from(LimitError.code, LimitError.name, text)


def own_name(attribute: Mapping[str, str], stored: str) -> str:
    """Returns the model's name for a stored tensor."""
    for wildcards in range(_WILDCARDS_MAX + 1 if attribute else 0):
        pattern = _pattern(stored, wildcards)
        if (begin := next((one for one in _beginnings(pattern) if one in attribute), None)) is not None:
            name = attribute[begin] + pattern[len(begin) :]
            for index in _INDEX.findall(stored)[:wildcards]:
                name = name.replace("*", index, 1)
            return name
    return stored


def without_wrappers(names: Iterable[str]) -> list[str]:
    """Drops the parts of wrappers where no model shows them. A "module" counts as one if all names begin with it."""
    rows = [[part for part in name.split(".") if part == "module" or part not in WRAPPER_PARTS] for name in names]
    while rows and all(row[1:] and row[0] == "module" for row in rows):
        rows = [row[1:] for row in rows]
    return [".".join(row) for row in rows]
