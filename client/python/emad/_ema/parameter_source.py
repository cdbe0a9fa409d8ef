"""The weight source for the EMA of a list of parameters. Like torch_ema, it holds weak references to them."""

from __future__ import annotations

import contextlib
import copy
import math
import sys
import weakref
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from typing import Any

import torch

from .._base.own_names import NAMES
from .._base.safetensors import LACKS, LORA
from .._device import upload
from .._errors import ManifestError
from .._models.modules import (
    AsReal,
    Place,
    canonical_name,
    is_unreadable,
    refuse_megatron_fsdp,
    register_all,
)
from .._models.swap import Swap
from .._tensors import as_real
from .source import Read, Tensors, WeightSource


class _Table(dict[int, Any]):
    """Maps an index to its parameter, which by default is looked up in the weak `references`.

    The dict itself is empty, except while ParameterSource.holding() fills it with parameters to use instead.
    """

    def __init__(self, references: Sequence[Callable[[], Any]]) -> None:
        super().__init__()
        self._references = references

    def __missing__(self, index: int) -> Any:
        parameter = self._references[index]()
        if parameter is None:
            raise KeyError(index)
        return parameter

    def __contains__(self, index: Any) -> bool:
        return super().__contains__(index) or self._references[index]() is not None


class ParameterSource(WeightSource):
    """A list of parameters whose module is not available."""

    def __init__(
        self, parameters: Sequence[torch.Tensor], names: Sequence[str], kind: str, owner: str, *, are_named: bool
    ) -> None:
        """`are_named` means that `names` are the parameters' names in a module, and not just their positions."""
        super().__init__(kind, owner)
        refuse_megatron_fsdp(parameters)
        self.on_death: Callable[[], None] = lambda: None
        """Called when a parameter has been garbage-collected."""
        self._are_named = are_named
        self._died: list[int] = []
        self._kinds_seen: dict[str, tuple[torch.dtype, torch.Size]] = {}
        source = weakref.ref(self)

        def bury(index: int, is_at_end: Callable[[], bool] = sys.is_finalizing) -> None:
            alive = source()
            # Do nothing at interpreter shutdown, when module globals may already have been cleared. For the same
            # reason, sys.is_finalizing is bound as a default argument.
            if alive is not None and not is_at_end():
                alive.on_parameter_freed(index)

        self._references = [
            weakref.ref(one, lambda _, index=index: bury(index))  # type: ignore[misc]
            for index, one in enumerate(parameters)
        ]
        self._table = _Table(self._references)
        tables = [AsReal(self._table) if parameter.is_complex() else self._table for parameter in parameters]  # type: ignore[arg-type]
        indexed: Any = enumerate(zip(names, tables))
        self.all = [Place(name, table, index, False) for index, (name, table) in indexed]
        self._unreadable = {name for name, parameter in zip(names, parameters) if is_unreadable(parameter)}
        self.reset()

    def adopt(self, names_at_daemon: Callable[[], Collection[str] | None]) -> None:
        """Selects the parameters to send to the daemon, which are all but the quantized ones.

        Earlier releases of emad sent quantized parameters too. Those that the stored run already has stay selected, so
        that the run can be resumed.
        """
        known = (names_at_daemon() if self._unreadable else None) or ()
        self._use([one for one in self.all if one.name not in self._unreadable or canonical_name(one.name) in known])

    def reset(self) -> None:
        self.adopt(lambda: None)

    def attributes(self) -> dict[str, Any]:
        found = {LACKS: self.lacks, NAMES: self.own_names, LORA: self.lora}
        return {key: value for key, value in found.items() if value}

    @contextlib.contextmanager
    def holding(self, parameters: Sequence[torch.Tensor]) -> Iterator[None]:
        """Inside the with block, uses `parameters` instead of those that were passed to the constructor."""
        self._table.update(enumerate(parameters))
        try:
            yield
        finally:
            self._table.clear()
            self.on_death()

    def alive(self) -> list[torch.Tensor | None]:
        """Returns the parameters that were passed to the constructor, with None for those that were freed."""
        return [reference() for reference in self._references]

    def on_parameter_freed(self, index: int) -> None:
        self._died.append(index)
        self.on_free()
        self.on_death()

    def died(self) -> Sequence[int]:
        if self._table or not self._died:
            return ()
        died: set[object] = set(self._died)
        self._died = []
        return [index for index, place in enumerate(self.places) if place.key in died]

    def named(self, step: int | None = None) -> dict[str, Any]:
        """Returns the weights by name, with NaN for freed ones so that the EMA can still be loaded and edited."""
        weights = {}
        for place in self.places:
            try:
                weights[place.name] = weight = place.table[place.key].detach()
            except KeyError:
                dtype, shape = self._kinds_seen[place.name]
                weights[place.name] = torch.full((), math.nan, device="cpu").to(dtype).expand(shape)
            else:
                if place.name not in self._kinds_seen:
                    self._kinds_seen[place.name] = weight.dtype, weight.shape
        return weights

    def as_view(self) -> dict[str, torch.Tensor]:
        return {canonical_name(name): weight for name, weight in self.named().items()}

    def check_adaptable(self, shapes: Mapping[str, tuple[int, ...]]) -> None:
        if not self._are_named and shapes != {name: tuple(tensor.shape) for name, tensor in self.named().items()}:
            raise ManifestError(
                f"the parameters of '{self.name}' have changed, and cannot be matched to their EMA values, because "
                f"they were passed without names: {self.advice()}"
            )

    def advice(self) -> str:
        if self._are_named:
            return f"{super().advice()}. Pass module=model to it as well"
        return (
            f"create a new {self.owner} with module=model, and copy the EMA values that you want to keep into its "
            "shadow_params"
        )

    def swap_in(self, target: Any, read: Read, swap: Swap) -> None:
        read(lambda view: swap.put(self._pairs(target, view)))

    def copy_to(self, target: Any, read: Read) -> None:
        read(lambda view: upload.fill((as_real(one.data), value) for one, value in self._pairs(target, view)))

    def new_shadow(self, read: Read, device: torch.device | None, fence: Callable[[], None]) -> torch.nn.Module:
        shadow, state, tensors = torch.nn.Module(), self.state_of(read, torch.clone), {}
        for place, own in zip(self.all, self.alive()):
            if own is not None and is_unreadable(own):
                tensors[place.state_name] = copy.deepcopy(own)
            elif (value := state.get(place.state_name, own)) is not None:
                where = device or ("cpu" if own is None else own.device)
                tensors[place.state_name] = torch.nn.Parameter(value.detach().to(where, copy=value is own), False)
        register_all(shadow, tensors)
        return shadow

    def _pairs(self, target: Sequence[torch.Tensor], view: Tensors) -> Iterator[tuple[torch.Tensor, torch.Tensor]]:
        """Yields each target parameter with its EMA value, or with the model's value if it is not averaged."""
        for place, parameter in zip(self.all, target):
            value = view.get(canonical_name(place.name), place.found())
            if value is None or value is parameter:
                continue
            if not (is_unreadable(parameter) or is_unreadable(value)):
                yield parameter, as_real(value).detach()
