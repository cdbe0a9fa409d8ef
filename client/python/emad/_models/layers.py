"""Follows the tensors of the averaged module while the script removes, renumbers, replaces and adds layers."""

from __future__ import annotations

import operator
from itertools import repeat, starmap
from typing import Any

import torch

from .modules import AsReal, Place, Places


class Layers:
    """Knows a place for each tensor that the module had at first, under the name that it had then.

    The tensors of a removed layer stay in that layer, and go on following the EMA, so the script may put it back.
    Tensors that the script has added have no place.
    """

    def __init__(self, module: torch.nn.Module) -> None:
        self._seen = found = Places(module)
        self.all, self.dense_count = found.all, len(found.places)
        """The first `dense_count` places are those of tensors that can have an average."""
        self._tensors = [place.raw() for place in self.all]
        self._entries = _entries_of(found)
        self.is_changed = False
        """Whether the module's state_dict has other keys than at first."""
        self.removed: list[str] = []
        """The names of the tensors whose layers the script has removed."""
        self.has_substitutes = False
        """Whether new parameters have come at the same time as others have gone, as in fusing."""
        self._gone: set[str] = set()

    @property
    def are_fused(self) -> bool:
        """Whether those parameters are surely the result of fusing, because only normalization layers have gone."""
        paths = {name.rpartition(".")[0] for name in self.removed}
        return self.has_substitutes and all(f"{path}.running_mean" in self.removed for path in paths)

    def look(self) -> bool:
        """Finds the places again, and returns whether the script has changed the layers since the last call."""
        if self._seen.are_current() and not any(map(operator.is_, starmap(dict.get, self._entries), repeat(None))):
            return False
        found, known = Places(self._seen.module), set(map(_slot_of, self._seen.all))
        slots = {_slot_of(place): place for place in found.all}
        same = {id(place.raw()): place for place in found.all}
        new = {place.name: place for place in found.all if _slot_of(place) not in known}
        places, gone, removed, kept = [], set(), [], set()
        for old, tensor in zip(self.all, self._tensors):
            tensor = tensor if old.found() is None else old.raw()
            place = slots.get(_slot_of(old)) or same.get(id(tensor))
            if place is not None:
                kept.add(_slot_of(place))
            elif old.name in new and new[old.name].raw().shape == tensor.shape:
                place = new[old.name]
            else:
                gone.add(old.name)
                if old.found() is None:  # Only this entry is gone, so the tensor needs another table.
                    table = _Spare({old.key: tensor})
                    old = old._replace(table=AsReal(table) if isinstance(old.table, AsReal) else table)
                elif not isinstance(_table_of(old), _Spare):
                    removed.append(old.name)
            places.append(old if place is None else old._replace(table=place.table, key=place.key))
        has_new = any(not place.is_buffer and _slot_of(place) not in kept for place in new.values())
        self.has_substitutes = bool(gone) and (self.has_substitutes or (has_new and not gone <= self._gone))
        self.is_changed = [place.name for place in found.all] != [place.name for place in places]
        self.all, self.removed, self._gone = places, removed, gone
        self._tensors, self._entries, self._seen = [place.raw() for place in places], _entries_of(found), found
        return True

    def remember(self) -> None:
        """Lets go of the tensors that have been replaced, as to() does with buffers."""
        self._tensors = [place.raw() for place in self.all]


class _Spare(dict[str, Any]):
    """Holds a tensor that the script has set to None."""


def _table_of(place: Place) -> Any:
    return place.table.raw if isinstance(place.table, AsReal) else place.table


def _entries_of(found: Places) -> list[tuple[Any, str]]:
    return [(_table_of(place), place.key) for place in found.all if isinstance(_table_of(place), dict)]


def _slot_of(place: Place) -> tuple[int, str]:
    """Identifies a place although its layer has another name, as after `del sequential[0]`."""
    return id(_table_of(place)), place.key
