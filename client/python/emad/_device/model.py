"""All tensors of a registration, on whatever devices: chooses how each device copies its share, and tracks the copies."""

from __future__ import annotations

import operator
from collections.abc import Collection, Sequence
from typing import Any, NamedTuple, Union

import torch

from .. import _library
from .._push.layout import Layout, view_in
from .._tensors import Source
from .accelerator import current_stream, free_bytes, has_streams, is_recording
from .launches import Launches
from .passing import Passing
from .snapshot import Gathered

# With an optimizer emad promises 128 MiB. The rest is for the allocator's rounding, and for PyTorch's temporary copy of a piece that is
# not contiguous.
_FULL_BYTES_MAX = 120 << 20
_PASSING_BYTES = 80 << 20
_FREE_PART = 8  # a full copy may take this part of the free memory, unless the user says otherwise

Part = Union[Gathered, Passing]


class _Copy(NamedTuple):
    """A part's copy to the host."""

    part: Part  # whose buffers must live until the copy has ended
    training: Any  # the stream on which update() was called
    copied: Any  # the event after the copy


class _Watched(NamedTuple):
    """Tensors that are read while the training continues."""

    tensors: list[torch.Tensor]  # detached, so that their memory stays alive if the script assigns to parameter.data
    addresses: list[int]
    versions: list[int]

    @classmethod
    def of(cls, tensors: list[torch.Tensor]) -> _Watched:
        versions = [0 if tensor.is_inference() else tensor._version for tensor in tensors]
        return cls(tensors, list(map(torch.Tensor.data_ptr, tensors)), versions)

    def has_changed(self) -> bool:
        """Whether PyTorch has counted a write, or a storage was resized."""
        return self.of(self.tensors)[1:] != self[1:]


class Snapshot:
    """A copy that is under way. The training thread starts and fences it, and the library's thread waits for its end."""

    def __init__(self, parts: Sequence[Part], tensors: Sequence[torch.Tensor]):
        self.at_fence: list[Any] = []
        """Events at which a training stream starts to wait for this copy before it changes the weights."""
        self.at_next: list[Any] = []
        """Events at which it starts to wait because the next snapshot needs the buffer."""
        self._parts = parts
        self._copies: list[_Copy] = []
        self._watched = _Watched.of([tensors[index].detach() for part in parts for index in part.read_later])
        self._is_fenced = False
        self._was_changed = False

    def start(self, tensors: Sequence[torch.Tensor], host: torch.Tensor, launches: Launches) -> None:
        for part in self._parts:
            self._copies.append(_Copy(part, current_stream(part.device), part.take(tensors, host, launches)))

    @property
    def addresses(self) -> Collection[int]:
        """Of the tensors that must not change before fence()."""
        return frozenset(() if self._is_fenced else self._watched.addresses)

    def has_ended(self) -> bool:
        return all(copy.copied.query() for copy in self._copies)

    def fence(self) -> None:
        """The tensors may change from now on: the device waits for the copy, and the host does not."""
        if not self._is_fenced:
            self._was_changed = self._watched.has_changed()
            self._hold([copy for copy in self._copies if copy.part.read_later], self.at_fence)
            self._is_fenced = True

    def precede(self) -> None:
        """Makes the next snapshot, which uses the same buffers, wait for this one."""
        self.fence()
        self._hold(self._copies, self.at_next)

    def is_whole(self) -> bool:
        """Whether nobody has changed the tensors before the fence. Call it when the copy has ended."""
        has_changed = (
            self._watched.has_changed()
        )  # before looking at the fence, because changes after that do not count
        return not (self._was_changed if self._is_fenced else has_changed)

    def release(self) -> None:
        """Frees what only the copy kept alive. Call it when the copy has ended."""
        self._parts, self._copies, self._watched = (), [], _Watched([], [], [])

    def synchronize(self) -> None:
        """Waits on the host for whatever part of the copy was started."""
        for part in self._parts:
            part.copies.stream.synchronize()

    @staticmethod
    def _hold(copies: Sequence[_Copy], events: list[Any]) -> None:
        for copy in copies:
            # A graph cannot wait for an event from outside. Whoever captures one has synchronized the device before.
            if not is_recording(copy.part.device):
                current = current_stream(copy.part.device)
                events.append(current.record_event())
                current.wait_event(copy.copied)
                if copy.training != current:
                    copy.training.wait_event(copy.copied)


class Snapshots:
    """Copies all tensors of a registration, of which some are on accelerators."""

    def __init__(
        self,
        sources: Sequence[Source],
        tensors: Sequence[torch.Tensor],
        layout: Layout,
        buffers: Collection[int],
        device_buffer: str | int,
        *,
        is_fenced: bool,
    ):
        """is_fenced: the parameters do not change before Snapshot.fence(), because the optimizer calls that."""
        self.devices = devices = [tensor.device for tensor in tensors]
        self.is_fenced = is_fenced
        self.report = ""
        """How much device memory is used for what."""
        self._parts: list[Part] = []
        self._on_host: list[
            tuple[int, int, Source]
        ] = []  # index, offset and kind of the tensors that the host copies at once
        self._latest: Snapshot | None = None
        by_device: dict[torch.device, list[int]] = {}
        for index in layout.order:
            by_device.setdefault(devices[index], []).append(index)
        self._first = [(index, devices[index], tensors[index].dtype) for index, *_ in by_device.values()]
        with (
            torch.inference_mode(False),
            torch.no_grad(),
        ):  # inference tensors could not be written to outside of that mode
            for device, indices in by_device.items():
                if not has_streams(device):
                    self._on_host += [(index, layout.offsets[index], sources[index]) for index in indices]
                    continue
                need = sum(sources[index].bytes for index in indices)
                room = device_buffer if isinstance(device_buffer, int) else _room(need, free_bytes(device), is_fenced)
                if room >= need:
                    self._parts.append(Gathered(device, sources, indices, layout, tensors))
                    self.report += f"\n{device}: {need} bytes hold a copy of the weights"
                    if device_buffer == "auto" and need > _FULL_BYTES_MAX:
                        self.report += f"; with optimizer=, and nothing else changing them, at least {need - _PASSING_BYTES} bytes are saved"
                else:
                    passing = Passing(device, sources, indices, layout, tensors, byte_count=room, buffers=buffers)
                    self._parts.append(passing)
                    self.report += f"\n{device}: the weights, {need} bytes, pass through {passing.byte_count} bytes"

    @property
    def read_later(self) -> list[int]:
        """The indices of the parameters that a snapshot reads after update() has returned."""
        return [index for part in self._parts for index in part.read_later]

    def fit(self, tensors: Sequence[torch.Tensor]) -> bool:
        """Whether the same tensors are still what this was made for. Models move as a whole, so it checks only a few."""
        return all(tensors[i].device == device and tensors[i].dtype == dtype for i, device, dtype in self._first)

    def prepare(self, tensors: Sequence[torch.Tensor]) -> Snapshot:
        """The next snapshot. Nothing is copied before start()."""
        if self._latest is not None:
            self._latest.precede()
        self._latest = Snapshot(self._parts, tensors)
        return self._latest

    def start(
        self, snapshot: Snapshot, tensors: Sequence[torch.Tensor], host: torch.Tensor, launches: Launches
    ) -> None:
        with torch.no_grad():
            snapshot.start(tensors, host, launches)
            for index, offset, source in self._on_host:
                view_in(host, offset, source).copy_(tensors[index])

    def are_recorded(self) -> bool:
        """Whether what changes the weights now only goes into a graph. That does not matter to a full copy."""
        return any(is_recording(part.device) for part in self._parts if part.read_later)


def _room(need: int, free: int | None, is_fenced: bool) -> int:
    """How much device memory device_buffer="auto" uses, for weights of `need` bytes."""
    spare = need if free is None else free // _FREE_PART
    if need <= spare and (need <= _FULL_BYTES_MAX or not is_fenced):
        return need
    return min(_PASSING_BYTES, spare)


def check_device_buffer(given: Any) -> str | int:
    if given == "auto":
        return "auto"
    if isinstance(given, str):
        return _library.byte_count(given)
    try:
        byte_count = operator.index(given)
    except TypeError:
        raise TypeError(
            f"device_buffer is {given!r}; 'auto', a number of bytes or a size such as '2G' is accepted"
        ) from None
    if byte_count < 0:
        raise ValueError(f"device_buffer is {byte_count}; it is a number of bytes, 0 for none")
    return byte_count
