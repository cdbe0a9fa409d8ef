"""Handles models that change their own weights in a forward pass in eval mode, and note that in a flag."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Any

import torch

from .._errors import ManifestError
from .members import layers_in, parameters_in
from .replaced import Watch
from .swap import Swap


def check_not_rescaling(model: torch.nn.Module, name: str) -> None:
    """Refuses Hugging Face's RWKV, whose weights have another scale after each evaluation than in training."""
    layer: Any
    for layer in layers_in(model):
        if "layers_are_rescaled" in vars(layer) and 0 < layer.config.rescale_every < len(layer.blocks):
            raise ManifestError(
                f"'{name}' cannot be averaged, because {type(layer).__name__} rescales its own weights in eval mode. "
                "Set model.config.rescale_every = 0 until training has ended"
            )


class Flags:
    """Undoes the changes of a model's flags if the model has written to swapped weights, whose swap undoes that."""

    def __init__(self, model: torch.nn.Module, swap: Swap) -> None:
        """Call it once the swap has put its values into the model."""
        tables: Iterator[dict[str, Any]] = (vars(layer) for layer in layers_in(model))
        entries = ((table, key) for table in tables for key in table.keys() - _OF_PYTORCH)
        self._flags = [(table, key, table[key]) for table, key in entries if type(table[key]) is bool]
        plain = (one for one in parameters_in(model) if type(one) is torch.nn.Parameter) if self._flags else ()
        swapped: list[torch.Tensor] = [one for one in plain if swap.has(one)]
        self._watch = Watch(lambda: swapped)
        self._watch.reset(values=all(one.is_cpu for one in swapped))

    def restore(self) -> None:
        """Call it before the swap restores the weights."""
        changed = [(table, key, value) for table, key, value in self._flags if table.get(key) is not value]
        if changed and self._watch.written(may_wait=True)[0]:
            for table, key, value in changed:
                table[key] = value


_OF_PYTORCH = frozenset(vars(torch.nn.Module()))
