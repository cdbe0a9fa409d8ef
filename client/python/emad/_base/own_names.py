"""Restores the names of a model's layers that are called "module", which the daemon drops as if they were wrappers.

The attribute `emad.names` maps beginnings of stored names to the model's own: {"0.": "0.module."}. Readers apply it, as
proto/format/own_names.c does for files.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator, Mapping

NAMES = "emad.names"

# Parts of names in a state_dict that wrappers have added. The C library leaves out the same ones.
WRAPPER_PARTS = frozenset(("module", "_orig_mod", "_fsdp_wrapped_module", "_checkpoint_wrapped_module"))
# A run's attributes may have 32 KiB together.
_CHARACTERS_MAX = 20_000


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


def as_attribute(own: Mapping[str, str]) -> dict[str, str]:
    """Returns the attribute for a model's own names by their stored ones."""
    if all(stored == name for stored, name in own.items()):
        return {}
    meanings: dict[str, set[str | None]] = {}
    for stored, name in own.items():
        for begin in _beginnings(stored):
            rest = stored[len(begin) :]
            fits = not rest or f".{name}".endswith(f".{rest}")
            meanings.setdefault(begin, set()).add(name[: len(name) - len(rest)] if fits else None)
    found = {}
    for stored in own:
        begin = next(one for one in _beginnings(stored) if len(meanings[one]) == 1 and None not in meanings[one])
        found[begin] = str(*meanings[begin])
    found = {begin: name for begin, name in found.items() if begin != name}
    return found if sum(map(len, (*found, *found.values()))) <= _CHARACTERS_MAX else {}


def own_name(attribute: Mapping[str, str], stored: str) -> str:
    """Returns the model's name for a stored tensor."""
    begin = next((one for one in _beginnings(stored) if one in attribute), None)
    return stored if begin is None else attribute[begin] + stored[len(begin) :]


def without_wrappers(names: Iterable[str]) -> list[str]:
    """Drops the parts of wrappers where no model shows them. A "module" counts as one if all names begin with it."""
    rows = [[part for part in name.split(".") if part == "module" or part not in WRAPPER_PARTS] for name in names]
    while rows and all(row[1:] and row[0] == "module" for row in rows):
        rows = [row[1:] for row in rows]
    return [".".join(row) for row in rows]
