"""Averages an optimizer's float32 master weights instead of the model's own tensors.

bfloat16 is too coarse to represent most single-step changes, so the optimizer of a bfloat16 model may keep a float32
copy of the weights.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any

import torch

from .._errors import ManifestError
from .modules import Places, canonical_name, canonical_names


class Masters:
    """Holds the master weights. Each is keyed by the name of its model tensor, without prefixes such as "module."."""

    def __init__(self, given: Any):
        if not callable(given) and not isinstance(given, Mapping):
            raise TypeError(
                f"weights is a {type(given).__qualname__}; expected a dict of tensors, or a function that returns one"
            )
        self._given = given
        self._tensors: dict[str, torch.Tensor] = {}
        self._names: dict[str, str] = {}  # Maps each state_dict key to the tensor's path in the model.
        self.refresh()

    def refresh(self) -> None:
        """Fetches the master weights again, because a callable may return different tensors each time."""
        found = self._given() if callable(self._given) else self._given
        self._tensors.clear()
        names = self._names if found.keys() <= self._names.keys() else canonical_names(found)
        for name, tensor in found.items():
            self._tensors[canonical_name(names[name])] = tensor

    def replace(self, places: Places) -> None:
        """Redirects each entry of `places` from a model tensor to its master weight, so that the master is averaged.

        Entries for tensors that have no master weight are unchanged.
        """
        self._names = {place.state_name: place.name for place in places.places}
        self.refresh()
        unknown = dict(self._tensors)
        for index, place in enumerate(places.places):
            name = canonical_name(place.name)
            tensor = unknown.pop(name, None)
            if tensor is None:
                continue
            shape = place.table[place.key].shape
            if tensor.shape != shape:
                raise ManifestError(
                    f"'{name}' has shape {list(tensor.shape)} in weights, but {list(shape)} in the model: each tensor "
                    "in weights= must have the shape of its parameter"
                )
            places.places[index] = place._replace(table=self._tensors, key=name)
        if unknown:
            raise ManifestError(
                f"weights= has the key '{next(iter(unknown))}', which is not a tensor of the model: use the names "
                "from model.named_parameters()"
            )
