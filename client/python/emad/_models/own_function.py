"""Supports a custom avg_fn or multi_avg_fn: AveragedModel runs it locally, and the daemon stores the result."""

from __future__ import annotations

import itertools
from collections.abc import Callable, Iterable, Mapping
from typing import Any

import torch
from torch.optim import swa_utils

from .._errors import ManifestError
from .._tensors import as_real, is_opaque
from .copying import copy_module
from .modules import Place, Places, canonical_name, canonical_names, unwrap

Original = swa_utils.AveragedModel  # Bind at import, because a script may later patch in emad's class.
SCHEDULE = "constant:decay=0;copy=*"  # Makes the daemon store the values that it receives without averaging them.


def new_original() -> Any:
    """Returns an empty instance of PyTorch's AveragedModel. Do not move or rename it, because pickles refer to it."""
    return Original(torch.nn.Module())


class OwnFunction:
    """Computes an average in this process with the user's averaging function."""

    def __init__(
        self, model: torch.nn.Module, device: Any, functions: Mapping[str, Callable[..., Any]], use_buffers: bool
    ):
        """`functions` holds the `avg_fn` or `multi_avg_fn` argument of AveragedModel."""
        self._average = new_original()
        self.module = self._average.module = copy_module(unwrap(model), {})
        self._average.to(device)
        vars(self._average).update(functions, use_buffers=use_buffers)

    def update(self, model: torch.nn.Module, count: int) -> None:
        """Averages in the model's weights. `count` is the number of earlier updates."""
        here, there = (
            list(canonical_names(name for name, _ in one.named_parameters()).values())
            for one in (self.module, unwrap(model))
        )
        if here != there:
            name = next(iter(set(here).symmetric_difference(there)), there[0])
            raise ManifestError(
                f"parameter '{name}' was added to or removed from the model: create a new AveragedModel with "
                "resume='adapt' to keep the EMA of the others"
            )
        with torch.no_grad():
            self._average.n_averaged.fill_(count)
            self._average.update_parameters(unwrap(model))

    def weights_at(self, model: torch.nn.Module, places: Iterable[Place]) -> list[torch.Tensor]:
        """Returns, for each of the averaged module's `places`, the matching parameter of `model`.

        For a buffer, it returns the averaged module's own tensor.
        """
        weights = dict(zip(map(id, self.module.parameters()), unwrap(model).parameters()))
        return [as_real(weights.get(id(place.raw()), place.raw())).detach() for place in places]

    def spoiled_by(self, model: torch.nn.Module) -> str:
        """Returns the name of a model tensor that has NaN or infinity while its average is still finite, or "".

        It is a buffer only if no parameter is affected.
        """
        here = self._averaged(unwrap(model))
        if _are_finite(here.values()):
            return ""
        there = self._averaged(self.module)
        return next(
            (name for name in here if not _are_finite([here[name]]) and _are_finite([there.get(name, here[name])])), ""
        )

    def _averaged(self, module: torch.nn.Module) -> dict[str, torch.Tensor]:
        named = dict(
            itertools.chain(module.named_parameters(), module.named_buffers() if self._average.use_buffers else ())
        )
        return {name: named[own].detach() for own, name in canonical_names(named).items()}

    def take(self, tensors: Mapping[str, torch.Tensor]) -> None:
        """Loads the averaged module from `tensors`, which is keyed like a state_dict."""
        values = {canonical: tensors[name] for name, canonical in canonical_names(tensors).items()}
        for place in Places(self.module).places:
            if canonical_name(place.name) in values:
                place.raw().detach().copy_(values[canonical_name(place.name)])


def _are_finite(tensors: Iterable[torch.Tensor]) -> bool:
    """Returns whether the tensors are free of NaN and infinity. Tensors with 8-bit dtypes are not checked.

    A NaN or infinity also shows in the tensor's sum. All sums are checked together, so the GPU is synchronized only
    once.
    """
    real = (as_real(tensor) for tensor in tensors if not is_opaque(tensor))
    wide = [tensor for tensor in real if tensor.is_floating_point() and tensor.element_size() > 1]
    sums = [tensor.sum(dtype=torch.promote_types(tensor.dtype, torch.float32)) for tensor in wide]
    return not sums or bool(torch.stack([one.to(sums[0].device, torch.float64) for one in sums]).isfinite().all())
