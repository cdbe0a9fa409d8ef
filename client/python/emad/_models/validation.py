"""Swaps the EMA weights into a model for validation, without affecting the rest of training."""

from __future__ import annotations

import contextlib
import functools
from collections.abc import Callable, Generator, Iterable, Iterator, Mapping
from contextlib import AbstractContextManager
from typing import Any

import torch

from .members import buffers_in
from .modes import own_layers
from .modules import Place, Places, are_equal, canonical_name, is_fixed, unwrap
from .optimizers import with_inner

Swap = Callable[[], AbstractContextManager[Any]]


class Validation:
    """Swaps the EMA into a model and back out, for the Lightning and transformers callbacks.

    Two kinds of buffers keep the model's own values instead of getting the EMA's: integer buffers, and buffers that an
    earlier validation has modified, such as a running metric. If a validation modifies a buffer, the new value stays
    after the EMA is swapped out.
    """

    def __init__(self) -> None:
        self._written: set[str] = set()
        self._swap: tuple[torch.nn.Module, Swap] | None = None
        self._swapped: Generator[None, None, None] | None = None

    @property
    def is_running(self) -> bool:
        """Whether the EMA weights are currently swapped in."""
        return self._swap is not None

    def begin(self, model: torch.nn.Module, swap: Swap) -> None:
        """Swaps the EMA in. `swap` returns the context manager that does it, as ``average_parameters`` does."""
        self.end()
        # Use a generator, because closing it cleans up correctly wherever Ctrl-C has interrupted it.
        self._swapped = self._keeping_buffers(model, swap)
        next(self._swapped)
        self._swap = model, swap

    def end(self) -> None:
        """Restores the model's own weights if the EMA is swapped in."""
        self._swap = None
        if self._swapped is not None:
            self._swapped.close()

    @contextlib.contextmanager
    def paused(self) -> Iterator[None]:
        """Restores the model's own weights for the duration of the with block."""
        swap = self._swap
        self.end()
        yield
        if swap is not None:
            self.begin(*swap)

    def with_own_buffers(self, model: torch.nn.Module, state: Mapping[str, Any]) -> dict[str, Any]:
        """Returns copies of the model's buffers that validation does not swap (see the class docstring).

        Only buffers whose names are keys of `state` are included.
        """
        return {place.state_name: value for place, value in self._own_buffers(model) if place.state_name in state}

    @contextlib.contextmanager
    def keeping_own_buffers(self, model: torch.nn.Module) -> Iterator[None]:
        """On exit, restores the buffers that validation does not swap, in case the with block has overwritten them."""
        own = self._own_buffers(model)
        try:
            yield
            _write(own)
        except BaseException:  # This includes Ctrl-C during the write above.
            _write(own)
            raise

    def _own_buffers(self, model: torch.nn.Module) -> list[tuple[Place, torch.Tensor]]:
        found = ((place, place.table[place.key].is_floating_point()) for place in _buffers_of(model))
        own = (place for place, is_float in found if not is_float or canonical_name(place.name) in self._written)
        return [(place, place.raw().detach().clone()) for place in own]

    def _keeping_buffers(self, model: torch.nn.Module, swap: Swap) -> Generator[None, None, None]:
        own, written = self._own_buffers(model), []
        with swap():
            _write(own)
            before = [(place, place.raw(), place.raw().detach().clone()) for place in _buffers_of(model)]
            modes = [(layer, layer.training) for _, layer in own_layers(model)]
            with contextlib.suppress(GeneratorExit):
                yield
            # Find the buffers that the validation has modified, so that they keep their new values. Skip layers that
            # override train() or eval() and have changed mode. Such a layer may have computed its buffers from the EMA
            # weights, as with a cached bias, and recomputes them from the raw weights when the swap ends.
            switched = (layer for layer, mode in modes if layer.training != mode)
            derived = {id(one) for layer in switched for one in buffers_in(layer, recurse=False)}
            for place, tensor, value in before:
                now = place.found()
                if now is None or id(now) in derived:
                    continue
                if now is not tensor or not are_equal(now, value):
                    self._written.add(canonical_name(place.name))
                    written.append((place, now.detach().clone()))
        _write(written)


def _buffers_of(model: torch.nn.Module) -> list[Place]:
    buffers = (place for place in Places(unwrap(model)).places if place.is_buffer)
    return [place for place in buffers if not hasattr(place.raw(), "to_local") and not is_fixed(place.table[place.key])]


def _write(values: Iterable[tuple[Place, torch.Tensor]]) -> None:
    for place, value in values:
        if place.raw().shape == value.shape:
            with torch.inference_mode(place.raw().is_inference()), torch.no_grad():
                place.raw().copy_(value)
        else:
            place.raw().data = value


@contextlib.contextmanager
def guarding_modes(optimizers: Iterable[Any], raw_weights: Swap, fence: Callable[[], None]) -> Iterator[None]:
    """Makes a schedule-free optimizer's train() and eval() modify the raw weights, and never a swapped-in EMA."""

    def guarded(switch: Callable[[], None]) -> Callable[[], None]:
        @functools.wraps(switch)
        def call() -> None:
            fence()
            with raw_weights():
                switch()

        return call

    with contextlib.ExitStack() as stack:
        # Skip Accelerate's wrapper, which has train() and eval() even if the optimizer inside has not.
        for optimizer in (one for one in with_inner(optimizers) if not type(one).__module__.startswith("accelerate.")):
            for name in ("train", "eval"):
                if callable(getattr(type(optimizer), name, None)) and name not in vars(optimizer):
                    stack.callback(vars(optimizer).pop, name, None)
                    vars(optimizer)[name] = guarded(getattr(optimizer, name))
        yield
