"""The layers, parameters and buffers of a model. All of emad reads them here.

Subclasses reuse the names of torch.nn.Module's methods: Megatron's DistributedDataParallel has a list in `buffers`, and
models override parameters() to hand their optimizer a selection. PyTorch itself cannot do without named_modules() and
a layer's tables, so only these are read.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

import torch

Named = Iterator[tuple[str, torch.Tensor]]


def layers_in(model: torch.nn.Module) -> Iterator[Any]:
    """As modules()."""
    return (layer for _, layer in model.named_modules())


def named_parameters_in(model: torch.nn.Module, recurse: bool = True) -> Named:
    """As named_parameters()."""
    return _named(model.named_modules() if recurse else [("", model)], "_parameters")


def named_buffers_in(model: torch.nn.Module, recurse: bool = True) -> Named:
    """As named_buffers()."""
    return _named(model.named_modules() if recurse else [("", model)], "_buffers")


def parameters_in(model: torch.nn.Module, recurse: bool = True) -> Iterator[Any]:
    """As parameters()."""
    return (tensor for _, tensor in named_parameters_in(model, recurse))


def buffers_in(model: torch.nn.Module, recurse: bool = True) -> Iterator[Any]:
    """As buffers()."""
    return (tensor for _, tensor in named_buffers_in(model, recurse))


def entries_in(model: torch.nn.Module) -> Iterator[tuple[str, Any, str, torch.Tensor, bool]]:
    """Each tensor of each layer: its name, its table, its key there, itself, and whether it is in the state_dict."""
    for path, layer in model.named_modules(remove_duplicate=False):
        for table in (layer._parameters, layer._buffers, vars(layer)):
            for key, tensor in table.items():
                if isinstance(tensor, torch.Tensor):
                    is_state = table is not vars(layer) and key not in layer._non_persistent_buffers_set
                    yield f"{path}.{key}" if path else key, table, key, tensor, is_state


def _named(layers: Iterable[tuple[str, torch.nn.Module]], table: str) -> Named:
    seen: dict[int, torch.Tensor] = {}  # holds the tensors, so that no other one gets the same id
    for path, layer in layers:
        for key, tensor in getattr(layer, table).items():
            if tensor is not None and id(tensor) not in seen:
                seen[id(tensor)] = tensor
                yield f"{path}.{key}" if path else key, tensor
