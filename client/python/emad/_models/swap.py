"""Swaps other values into a model's tensors in place, and later restores the raw training weights bit for bit.

The swap is in place because CUDA graphs and sharding wrappers hold the tensors' addresses. The raw weights are backed
up in CPU memory, if possible in an idle staging buffer (the shared memory through which weights go to the daemon),
which costs no extra memory.
"""

from __future__ import annotations

import contextlib
import weakref
from collections.abc import Iterable
from typing import Self

import torch

from .._base.interrupts import finish
from .._device import upload
from .._device.accelerator import current_stream, has_streams
from .._device.graphs import refuse_capture
from .._device.host_memory import HostCopy, HostMemory
from .._device.pieces import in_pieces, memory_key, to_cpu
from .._errors import Error
from .._push.fences import fence_all
from .._tensors import strides_of
from .modes import Modes
from .modules import Place, is_unreadable
from .param_gather import check_gathered

# All swaps that currently hold a backup, oldest first.
_open: weakref.WeakValueDictionary[int, Swap] = weakref.WeakValueDictionary()


class Swap:
    """Backs up tensors before overwriting them, and restores them when the with block ends, even on an exception.

    ::

        with Swap(stages) as swap:
            swap.put(zip(model.parameters(), averages))
            validate(model)

    The writes do not bump autograd's version counters, so a pending backward pass still accepts its saved weights.
    """

    def __init__(self, stages: HostMemory | None = None, *, on_device: bool = False):
        """Creates a swap that holds no tensors yet.

        Args:
            stages: Staging buffers, one of which may be borrowed for the backup.
            on_device: Keep the backup on each tensor's own device, which is faster for a swap in every step.
        """
        refuse_capture("swap the EMA into a model")
        self._stages = stages
        self._on_device = on_device
        self._stage: HostCopy | None = None
        self._stage_used = 0
        self._flats: dict[torch.dtype, torch.Tensor] = {}  # The borrowed staging buffer, in each dtype.
        # These are separate dicts, because the garbage collector would have to walk a tuple for each tensor.
        self._tensors: dict[int, torch.Tensor] = {}  # By id(), like the next two.
        self._data: dict[int, torch.Tensor] = {}  # Each tensor's original `.data`.
        self._keys: dict[int, tuple[object, ...]] = {}  # Each tensor's original memory_key().
        self._memory: dict[tuple[object, ...], torch.Tensor] = {}  # By memory_key(), so tied tensors appear once.
        self._saved: dict[tuple[object, ...], torch.Tensor] = {}  # The backups of those.
        self._places: list[tuple[Place, torch.Tensor]] = []

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.restore()

    def put(self, pairs: Iterable[tuple[torch.Tensor, torch.Tensor]]) -> None:
        """Writes the value of each (tensor, value) pair into the tensor. Complex values may be given as real pairs.

        If it is called again, the backup from the first call is kept.
        """
        pairs = list(pairs)
        self._put([tensor for tensor, _ in pairs], [value for _, value in pairs])

    def put_places(self, places: list[Place], values: list[torch.Tensor]) -> None:
        """Like put(), but restore() also reinstates buffer objects that were replaced, as by model.half()."""
        self._places += [(place, place.raw()) for place in places if place.is_buffer]
        self._put(list(map(Place.raw, places)), values)

    def _put(self, tensors: list[torch.Tensor], values: list[torch.Tensor]) -> None:
        self.save(tensors)
        with torch.inference_mode():  # Inference tensors can be written only in inference mode.
            upload.fill(_writable(tensor.data, value) for tensor, value in zip(tensors, values))

    def save(self, tensors: Iterable[torch.Tensor]) -> None:
        """Backs up tensors that the caller is about to overwrite."""
        fence_all()
        torch.clear_autocast_cache()  # Autocast caches converted copies of the weights, which become stale.
        new: dict[tuple[object, ...], torch.Tensor] = {}
        for tensor in tensors:
            number = id(tensor)
            memory = self._data.setdefault(number, tensor.data)
            key = self._keys.setdefault(number, memory_key(tensor))
            self._tensors[number] = tensor
            if memory.numel() and key not in self._saved:
                new[key] = _writable(memory, memory)[0]
        is_first_backup = bool(new) and not self._saved
        if is_first_backup and self._stages is not None:
            with contextlib.suppress(Error):
                self._stage = self._stages.borrow(self._vacate)
        with torch.inference_mode():
            # Place the widest dtypes first, so that alignment needs no padding and the weights fit the staging buffer
            # exactly.
            keys, memories = list(new), list(new.values())
            widths = [-memory.element_size() for memory in memories]
            saved = {}
            for index in sorted(range(len(keys)), key=widths.__getitem__):
                memory = memories[index]
                raw = saved[keys[index]] = self._place(memory)
                if memory.is_cpu:
                    raw.copy_(memory)
                    continue
                for target, value in in_pieces(raw, memory):
                    target.copy_(value, non_blocking=has_streams(memory.device))
        for device in filter(has_streams, {memory.device for memory in new.values()}):
            current_stream(device).synchronize()
        _open[id(self)] = self
        # Record the backups only when they are complete, so that restore() after Ctrl-C never writes garbage.
        self._memory.update(new)
        self._saved.update(saved)

    def restore(self) -> None:
        """Restores the original values. A KeyboardInterrupt is deferred until that is done."""
        interrupt = None
        while True:
            try:
                self._write_back()
                break
            except KeyboardInterrupt as error:
                interrupt = error
        if interrupt is not None:
            raise interrupt

    def has(self, tensor: torch.Tensor) -> bool:
        return tensor.layout is torch.strided and self.raw_of(tensor) is not None

    def raw_of(self, tensor: torch.Tensor) -> torch.Tensor | None:
        """Returns the backup of a tensor, or None if this swap has none."""
        return self._saved.get(memory_key(tensor))

    def _write_back(self) -> None:
        if self._saved:
            fence_all()
            swaps = _open_swaps()
            later = swaps[swaps.index(self) + 1 :]

            def home(memory: torch.Tensor) -> torch.Tensor:
                """Returns where to restore a tensor's original values: normally into `memory`, the tensor's own data.

                If a newer swap of the same tensor is still active, the values go into that swap's backup instead, and
                reach the tensor when that swap ends.
                """
                return next((raw for swap in later if (raw := swap.raw_of(memory)) is not None), memory)

            with torch.inference_mode():
                # Restore in reverse order, because where tensors overlap only the first backup has the original values.
                memories = map(self._memory.__getitem__, reversed(self._saved))
                upload.fill(zip(map(home, memories) if later else memories, reversed(self._saved.values())))
            torch.clear_autocast_cache()
        for number, tensor in self._tensors.items():
            if memory_key(tensor) != self._keys[number]:  # The with block has converted or moved the model.
                tensor.data = self._data[number]
        for place, tensor in self._places:
            place.keep(tensor)
        self._tensors, self._places, self._saved, self._memory, self._data, self._keys = {}, [], {}, {}, {}, {}
        _open.pop(id(self), None)
        self._end_loan()

    def _place(self, memory: torch.Tensor) -> torch.Tensor:
        """Allocates memory for the backup of a tensor."""
        if self._on_device:
            return torch.empty_like(memory)
        width, shape = memory.element_size(), memory.shape
        begin = -(-self._stage_used // width)
        end = (begin + memory.numel()) * width
        if self._stage is None or end > (room := self._stage.memory.numel()):
            return torch.empty(shape, dtype=memory.dtype, device="cpu")
        if (flat := self._flats.get(memory.dtype)) is None:
            flat = self._flats[memory.dtype] = self._stage.memory[: room - room % width].view(memory.dtype)
        self._stage_used = end
        return flat.as_strided(shape, strides_of(shape), flat.storage_offset() + begin)

    def _vacate(self) -> None:
        """Moves the backups out of the borrowed staging buffer, which is needed for an update or is being freed."""
        begin = 0 if self._stage is None else self._stage.memory.data_ptr()
        used = range(begin, begin + self._stage_used)
        self._saved = {key: raw.clone() if raw.data_ptr() in used else raw for key, raw in self._saved.items()}
        self._end_loan()

    def _end_loan(self) -> None:
        self._stage, self._stage_used, self._flats = None, 0, {}
        if self._stages is not None:
            self._stages.end_loan(self._vacate)


def write_weights(parameters: Iterable[torch.Tensor], values: Iterable[torch.Tensor]) -> None:
    """Permanently overwrites parameters through `.data`. A KeyboardInterrupt is deferred until all are written."""
    pairs = [pair for pair in zip(parameters, values) if not is_unreadable(pair[0])]
    modes = Modes(parameter for parameter, _ in pairs)
    fence_all()

    def write() -> None:
        with modes.training():
            upload.fill((parameter.data, value) for parameter, value in pairs)

    finish(write)


def stored_weights(parameters: Iterable[torch.Tensor]) -> list[torch.Tensor]:
    """Returns CPU copies of the parameters, which write_weights() can restore."""
    refuse_capture("back up the weights")
    given = list(parameters)
    check_gathered(given)
    with Modes(given).training():
        return [one.detach() if is_unreadable(one) else to_cpu(one, copy=True) for one in given]


def raw_values(tensor: torch.Tensor) -> torch.Tensor | None:
    """Returns the values that a tensor had before any active Swap overwrote it, or None if none did.

    The result is valid only until those swaps end.
    """
    return next((raw for swap in _open_swaps() if (raw := swap.raw_of(tensor)) is not None), None)


def _open_swaps() -> list[Swap]:
    return [swap for reference in _open.valuerefs() if (swap := reference()) is not None]


def _writable(memory: torch.Tensor, value: torch.Tensor) -> tuple[torch.Tensor, torch.Tensor]:
    """Returns views of a tensor and its new value that copy_() accepts, even for complex or expanded tensors."""
    if memory.is_complex() and not value.is_complex():
        memory = torch.view_as_real(memory)
    for dimension, stride in () if memory.is_contiguous() else enumerate(memory.stride()):
        if stride == 0 and memory.shape[dimension] > 1:
            memory, value = memory.narrow(dimension, 0, 1), value.narrow(dimension, 0, 1)
    return memory, value
