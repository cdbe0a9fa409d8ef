"""Combines a rank's pipeline stages into one module whose tensors keep their names from the whole model."""

from __future__ import annotations

import contextlib
import functools
import re
import weakref
from collections import OrderedDict
from collections.abc import Iterator, Sequence
from typing import Any

import torch

from .._errors import ManifestError
from .members import entries_in

_joined: weakref.WeakValueDictionary[tuple[int, ...], torch.nn.Module] = weakref.WeakValueDictionary()


def is_stage_list(model: Any) -> bool:
    return isinstance(model, (list, tuple)) and bool(model) and all(isinstance(one, torch.nn.Module) for one in model)


def is_deepspeed_stage(module: torch.nn.Module) -> bool:
    """Returns whether a module is a DeepSpeed PipelineModule with several stages, or an engine that wraps one."""
    return any(
        kind.__name__ == "PipelineModule" and getattr(one, "num_stages", 1) > 1
        for one in (module, *module.children())
        for kind in type(one).__mro__
    )


def joined(stages: Sequence[torch.nn.Module]) -> torch.nn.Module:
    """Returns one module for these pipeline stages. Repeated calls return the same cached object."""
    if len(stages) == 1:
        return stages[0]
    key = tuple(map(id, stages))
    found = _joined.get(key)
    if found is None:
        # Megatron numbers each stage's layers from 0, so their names would collide in Stages. Use a plain ModuleList,
        # and let _ranks/placement.py find each layer's global index through sharded_state_dict().
        is_placed = all(hasattr(stage, "sharded_state_dict") for stage in stages)
        found = _joined[key] = torch.nn.ModuleList(stages) if is_placed else Stages(stages)
    return found


def attribute_at(module: torch.nn.Module, path: Sequence[str]) -> Any:
    """Returns the attribute of a module at `path`, a split dotted name. For Stages, each stage is tried in turn."""
    for stage in list(module)[:-1] if isinstance(module, Stages) else ():
        with contextlib.suppress(AttributeError):
            if (found := functools.reduce(getattr, path, stage)) is not None:
                return found
    return functools.reduce(getattr, path, module[-1] if isinstance(module, Stages) else module)


class Stages(torch.nn.ModuleList):
    """A ModuleList that does not prefix the names of layers and tensors with the list index."""

    def __init__(self, stages: Sequence[torch.nn.Module]) -> None:
        super().__init__(stages)
        owners: dict[str, torch.Tensor] = {}
        for stage in stages:
            for name, tensor in _state_tensors(stage):
                if owners.setdefault(name, tensor) is not tensor:
                    raise ManifestError(
                        f"two stages of the pipeline have different tensors called '{name}'. Give each layer a name "
                        "that is unique across stages, for example by keeping the layers in a torch.nn.ModuleDict"
                    )
        self.register_load_state_dict_post_hook(Stages._unnumber)  # type: ignore[no-untyped-call]

    def named_modules(self, memo: Any = None, prefix: str = "", remove_duplicate: bool = True) -> Iterator[Any]:
        memo = set() if memo is None else memo
        yield prefix, self
        for stage in self:
            yield from stage.named_modules(memo, prefix, remove_duplicate)

    def state_dict(  # type: ignore[override]
        self, *, destination: Any = None, prefix: str = "", keep_vars: bool = False
    ) -> Any:
        if destination is None:
            destination = OrderedDict()
            vars(destination)["_metadata"] = OrderedDict()
        for stage in self:
            stage.state_dict(destination=destination, prefix=prefix, keep_vars=keep_vars)
        return destination

    def _load_from_state_dict(self, state: dict[str, Any], prefix: str, *_: Any) -> None:  # type: ignore[override]
        """Adds the stage index to each key of `state`, because load_state_dict() expects it for a ModuleList.

        For example, "fc.weight" becomes "1.fc.weight" if stage 1 has the layer "fc". If several stages have the layer,
        each gets the value.
        """
        known = [{*dict(stage.named_modules(remove_duplicate=False)), *dict(_state_tensors(stage))} for stage in self]
        self._prefix = prefix
        for key in [key for key in state if key.startswith(prefix)]:
            name = part = key[len(prefix) :]
            while not any(part in names for names in known):
                part = part.rpartition(".")[0]
            value = state.pop(key)
            state.update((f"{prefix}{number}.{name}", value) for number, names in enumerate(known) if part in names)

    def _unnumber(self, keys: Any) -> None:
        prefix = self._prefix
        for names in (keys.missing_keys, keys.unexpected_keys):
            names[:] = [re.sub(rf"^({re.escape(prefix)})\d+\.", r"\1", name) for name in names]


def _state_tensors(stage: torch.nn.Module) -> Iterator[tuple[str, torch.Tensor]]:
    """Yields a pipeline stage's parameters and persistent buffers.

    Non-persistent buffers are skipped, because every stage may have its own copy under the same name.
    """
    return ((name, tensor) for name, _, _, tensor, is_state in entries_in(stage) if is_state)
