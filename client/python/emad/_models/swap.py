"""Swaps other values into a model's tensors in place, and restores the raw values bit for bit.

In place, because CUDA graphs and sharding wrappers hold the tensors' addresses. The raw values wait in host memory: in a free stage
where the process has one, which costs no further memory.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Iterable
from typing import NamedTuple

import torch

from .._base.interrupts import finish
from .._device import upload
from .._device.accelerator import current_stream, has_streams
from .._device.host_memory import HostCopy, HostMemory
from .._device.pieces import in_pieces, memory_key, to_cpu
from .._errors import Error
from .._push.fences import fence_all
from .compiled import uncompiled
from .modes import Modes
from .modules import Place, is_unreadable
from .param_gather import check_gathered


class _Saved(NamedTuple):
    memory: torch.Tensor  # of a tensor of the model
    raw: torch.Tensor  # its values
    is_in_stage: bool


_open: weakref.WeakValueDictionary[int, Swap] = (
    weakref.WeakValueDictionary()
)  # swaps that keep raw values, the earliest first


class Swap:
    """Keeps the raw values of tensors until the with block ends, whatever happens in it.

    ::

        with Swap(stages) as swap:
            swap.put(zip(model.parameters(), averages))
            validate(model)

    The writes do not count for autograd, so a backward pass that is still to come finds its saved weights valid.
    """

    def __init__(self, stages: HostMemory | None = None, *, on_device: bool = False):
        """stages: of which one may be borrowed. on_device: keep the raw values beside the tensors, for swaps in every step."""
        self._stages = stages
        self._on_device = on_device
        self._stage: HostCopy | None = None
        self._stage_used = 0
        self._tensors: dict[
            int, tuple[torch.Tensor, torch.Tensor, tuple[object, ...]]
        ] = {}  # by id: each tensor, its former memory and key
        self._places: list[tuple[Place, torch.Tensor]] = []
        self._saved: dict[tuple[object, ...], _Saved] = {}  # tied tensors are here once

    def __enter__(self) -> Swap:  # noqa: PYI034  # typing.Self needs Python 3.11
        return self

    def __exit__(self, *_: object) -> None:
        self.restore()

    def put(self, pairs: Iterable[tuple[torch.Tensor, torch.Tensor]]) -> None:
        """Writes each value into the tensor beside it. The value of a complex tensor may be given as pairs of real numbers.

        It may be called again: a tensor keeps the raw values that it had the first time.
        """
        pairs = list(pairs)
        self.save(tensor for tensor, _ in pairs)
        with torch.inference_mode():  # only in this mode can the tensors of a model that was made in it be written
            upload.fill(_writable(tensor.data, value) for tensor, value in pairs)

    def put_places(self, values: Iterable[tuple[Place, torch.Tensor]]) -> None:
        """As put(), for a module's tensors. If the block replaces one, as model.half() does with buffers, the module gets it back."""
        found = [(place, place.raw(), value) for place, value in values]
        self._places += [(place, tensor) for place, tensor, _ in found if place.is_buffer]
        self.put((tensor, value) for _, tensor, value in found)

    def save(self, tensors: Iterable[torch.Tensor]) -> None:
        """Keeps the raw values of tensors that the caller is going to overwrite."""
        fence_all()
        torch.clear_autocast_cache()  # inside torch.autocast it has converted copies of the weights
        new: dict[tuple[object, ...], torch.Tensor] = {}
        for tensor in tensors:
            _, memory, key = self._tensors.setdefault(id(tensor), (tensor, tensor.data, memory_key(tensor)))
            if memory.numel() and key not in self._saved:
                new[key] = _writable(memory, memory)[0]
        if new and self._stages is not None and not self._saved:
            with contextlib.suppress(Error):
                self._stage = self._stages.borrow(self._vacate)
        with torch.inference_mode():
            # Widest elements first, so that all are aligned without gaps, and the weights fit into a stage exactly.
            saved = {
                key: self._place(memory)
                for key, memory in sorted(new.items(), key=lambda item: -item[1].element_size())
            }
            for memory, raw, _ in saved.values():
                for target, value in [(raw, memory)] if memory.is_cpu else in_pieces(raw, memory):
                    target.copy_(value, non_blocking=not memory.is_cpu and has_streams(memory.device))
        for device in filter(has_streams, {memory.device for memory in new.values()}):
            current_stream(device).synchronize()
        _open[id(self)] = self
        self._saved.update(saved)  # only now, so that restore() after an interrupt writes no value that was not copied

    def restore(self) -> None:
        """Writes the raw values back. Ctrl-C is raised when that is done."""
        interrupt = None
        while True:
            try:
                self._write_back()
                break
            except KeyboardInterrupt as error:
                interrupt = error
        if interrupt is not None:
            raise interrupt

    def raw_of(self, tensor: torch.Tensor) -> torch.Tensor | None:
        """The raw values of a tensor that is swapped."""
        return saved.raw if (saved := self._saved.get(memory_key(tensor))) is not None else None

    @uncompiled  # the compiler of PyTorch 2.3 fails on the keys of _saved
    def _write_back(self) -> None:
        if self._saved:
            fence_all()
            swaps = _open_swaps()
            later = swaps[swaps.index(self) + 1 :]

            def home(memory: torch.Tensor) -> torch.Tensor:
                """A later swap that is still open has kept this one's values as the raw ones."""
                return next((raw for swap in later if (raw := swap.raw_of(memory)) is not None), memory)

            with torch.inference_mode():
                # The latest first: where tensors overlap, the earliest has the raw values.
                upload.fill(
                    (home(memory) if later else memory, raw) for memory, raw, _ in reversed(self._saved.values())
                )
            torch.clear_autocast_cache()
        for tensor, memory, key in self._tensors.values():
            if memory_key(tensor) != key:  # the block has converted or moved the model
                tensor.data = memory
        for place, tensor in self._places:
            place.keep(tensor)
        self._tensors, self._places, self._saved = {}, [], {}
        _open.pop(id(self), None)
        self._end_loan()

    def _place(self, memory: torch.Tensor) -> _Saved:
        """Finds room for the raw values of a tensor."""
        if self._on_device:
            return _Saved(memory, torch.empty_like(memory), False)
        width = memory.element_size()
        begin = -(-self._stage_used // width) * width
        end = begin + memory.numel() * width
        if self._stage is None or end > self._stage.memory.numel():
            return _Saved(memory, torch.empty(memory.shape, dtype=memory.dtype, device="cpu"), False)
        self._stage_used = end
        return _Saved(memory, self._stage.memory[begin:end].view(memory.dtype).view_as(memory), True)

    def _vacate(self) -> None:
        """Moves the raw values out of the stage, because the block pushes a snapshot or closes the EMA."""
        self._saved = {
            key: _Saved(one.memory, one.raw.clone(), False) if one.is_in_stage else one
            for key, one in self._saved.items()
        }
        self._end_loan()

    def _end_loan(self) -> None:
        self._stage, self._stage_used = None, 0
        if self._stages is not None:
            self._stages.end_loan(self._vacate)


def write_weights(parameters: Iterable[torch.Tensor], values: Iterable[torch.Tensor]) -> None:
    """Overwrites parameters for good, as through `.data`. Ctrl-C is raised when all are written."""
    pairs = [pair for pair in zip(parameters, values) if not is_unreadable(pair[0])]
    modes = Modes(parameter for parameter, _ in pairs)
    fence_all()

    def write() -> None:
        with modes.training():
            upload.fill((parameter.data, value) for parameter, value in pairs)

    finish(write)


def stored_weights(parameters: Iterable[torch.Tensor]) -> list[torch.Tensor]:
    """Copies of parameters on the CPU, for write_weights()."""
    given = list(parameters)
    check_gathered(given)
    with Modes(given).training():
        return [one.detach() if is_unreadable(one) else to_cpu(one, copy=True) for one in given]


def raw_values(tensor: torch.Tensor) -> torch.Tensor | None:
    """What a tensor had before the swaps that are open; None if it is in none. They are valid until those end."""
    return next((raw for swap in _open_swaps() if (raw := swap.raw_of(tensor)) is not None), None)


def _open_swaps() -> list[Swap]:
    return [swap for reference in _open.valuerefs() if (swap := reference()) is not None]


def _writable(memory: torch.Tensor, value: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """A tensor and its value in a form that copy_() accepts: an expanded tensor has each of its elements once."""
    if memory.is_complex() and not value.is_complex():
        memory = torch.view_as_real(memory)
    for dimension, stride in enumerate(memory.stride()):
        if stride == 0 and memory.shape[dimension] > 1:
            memory, value = memory.narrow(dimension, 0, 1), value.narrow(dimension, 0, 1)
    return memory, value
