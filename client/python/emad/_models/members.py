"""Iterates over the layers, parameters and buffers of a model without calling overridable methods.

Subclasses reuse the names of torch.nn.Module's methods: Megatron's DistributedDataParallel has a list in `buffers`, and
some models override parameters() to give their optimizer a subset. So emad uses only named_modules() and each layer's
`_parameters` and `_buffers` dicts, which PyTorch itself depends on.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from typing import Any

import torch

Named = Iterator[tuple[str, torch.Tensor]]


def layers_in(model: torch.nn.Module) -> Iterator[Any]:
    """Equivalent to torch.nn.Module.modules()."""
    return (layer for _, layer in model.named_modules())


def named_parameters_in(model: torch.nn.Module, recurse: bool = True) -> Named:
    """Equivalent to torch.nn.Module.named_parameters()."""
    return _named(model.named_modules() if recurse else [("", model)], "_parameters")


def named_buffers_in(model: torch.nn.Module, recurse: bool = True) -> Named:
    """Equivalent to torch.nn.Module.named_buffers()."""
    return _named(model.named_modules() if recurse else [("", model)], "_buffers")


def parameters_in(model: torch.nn.Module, recurse: bool = True) -> Iterator[Any]:
    """Equivalent to torch.nn.Module.parameters()."""
    return _unnamed(model, recurse, "_parameters")


def buffers_in(model: torch.nn.Module, recurse: bool = True) -> Iterator[Any]:
    """Equivalent to torch.nn.Module.buffers()."""
    return _unnamed(model, recurse, "_buffers")


def entries_in(model: torch.nn.Module) -> Iterator[tuple[str, Any, str, torch.Tensor, bool]]:
    """Yields (full name, containing dict, key in that dict, tensor, is in state_dict) for every tensor of a model."""
    for path, layer in model.named_modules(remove_duplicate=False):
        for table in (layer._parameters, layer._buffers, vars(layer)):
            for key, tensor in table.items():
                if isinstance(tensor, torch.Tensor):
                    is_state = table is not vars(layer) and key not in layer._non_persistent_buffers_set
                    yield f"{path}.{key}" if path else key, table, key, tensor, is_state


def _unnamed(model: torch.nn.Module, recurse: bool, table: str) -> Iterator[torch.Tensor]:
    """Like _named(), which spends most of its time on the names."""
    seen: dict[int, torch.Tensor] = {}
    for _, layer in model.named_modules() if recurse else [("", model)]:
        for tensor in getattr(layer, table).values():
            if tensor is not None and id(tensor) not in seen:
                seen[id(tensor)] = tensor
                yield tensor


def _named(layers: Iterable[tuple[str, torch.nn.Module]], table: str) -> Named:
    seen: dict[int, torch.Tensor] = {}  # Keeps the tensors alive, so that their ids are not reused.
    for path, layer in layers:
        for key, tensor in getattr(layer, table).items():
            if tensor is not None and id(tensor) not in seen:
                seen[id(tensor)] = tensor
                yield f"{path}.{key}" if path else key, tensor
