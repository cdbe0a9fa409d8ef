"""The shadow model: the EMA as a module that users may keep, read and write.

The originals change their copy in place at every update. Here it is filled when somebody reads it, and values that are written into it
are the EMA from then on.
"""

from __future__ import annotations

import contextlib
import functools
import weakref
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

import torch

from .._device.pieces import to_cpu
from .._device.push import device_of
from .._errors import ManifestError
from .._models.live import Wake, is_supported
from .._models.mirror import Mirror
from .._models.modes import TrainedModes, own_layers, surround_switches
from .._models.modules import (
    Place,
    Places,
    are_equal,
    as_module,
    canonical_name,
    register_all,
)
from .._warn import PerformanceWarning, warn
from .arguments import refusal
from .pusher import Pusher
from .reader import Reader
from .resumer import Resumer
from .session import Session
from .source import Tensors, cpu_copy


@dataclass(frozen=True)
class ShadowStyle:
    """How an original treats its copy of the model."""

    prepare: Callable[[torch.nn.Module], torch.nn.Module] = lambda module: module
    keeps_buffers: bool = True
    """Whether values that are written into buffers alone outlive the next update."""
    takes_passing: bool = False
    """Whether non-persistent buffers are the model's at each read."""
    device: torch.device | None = None
    """Where the copy is. None: where the model is."""


class ShadowModel:
    """Makes the copy when it is first asked for, and keeps it up to date."""

    def __init__(
        self, session: Session, pusher: Pusher, resumer: Resumer, reader: Reader, style: ShadowStyle,
        modes: TrainedModes, wake: Wake,
    ) -> None:  # fmt: skip
        """wake: the copy calls it before it is read."""
        self._session, self._source, self._resumer, self._reader, self._style = session, session.source, resumer, reader, style
        self.mirror = Mirror()
        self.wake, self.fence, self._modes = wake, pusher.fence, modes
        self._generation = -1
        self._device, self._dtype = style.device, None

    @property
    def is_current(self) -> bool:
        """Whether the copy was filled after the last change of the EMA."""
        return self.mirror.updates == self._session.record.count.updates and self._generation == self._session.record.generation

    def module(self) -> torch.nn.Module:
        """The copy, with whatever values it has."""
        mirror, source = self.mirror, self._source
        with mirror.at_work():
            if mirror.module is None or mirror.is_other() or source.has_other_ties(mirror):
                if not is_supported():
                    text = "emad cannot tell when the averaged module is read, so from now on every update waits for the daemon and fills it"
                    warn(f"with PyTorch {torch.__version__} {text}", PerformanceWarning)
                self.fence()
                mirror.left_out = source.left_out
                with torch.inference_mode(False):  # what is made in that mode could not be written to outside of it
                    self._take(source.new_shadow(self._read, self._device, self.fence))
                    if self._dtype is not None:
                        self.convert(None, self._dtype)
            assert mirror.module is not None
            return mirror.module

    def convert(self, device: torch.device | None, dtype: Any) -> None:
        """Moves or converts the copy, now or when it is made."""
        if self.mirror.module is None:
            self._device, self._dtype = device or self._device, dtype or self._dtype
        else:
            self.mirror.module.to(device=device, dtype=dtype)

    def temporary(self) -> torch.nn.Module | None:
        """A copy on the CPU for saving or loading a state, if the weights are on a GPU or in flat shards. None: the lasting copy serves."""
        source = self._source
        if source.is_flat:
            module = torch.nn.Module()
            register_all(module, source.state_of(self._read, torch.clone))
            return module
        if self.mirror.module is not None or device_of(source.parameters()) is None:
            return None
        with torch.inference_mode(False):
            module = source.new_shadow(self._read, torch.device("cpu"), self.fence)
        found = Places(module)
        found.leave_out(source.left_out)
        self._read(lambda view: source.fill_shadow(module, found.places, view))
        return module

    def refresh(self) -> torch.nn.Module:
        """The copy, brought up to date. If its layers were exchanged, as by fuse(), it stays like that until the next update."""
        mirror, is_pending = self.mirror, self._session.record.is_undecided
        with mirror.at_work():
            if mirror.module is not None:
                if (self.is_current and mirror.is_other()) or (is_pending and mirror.written()):
                    mirror.is_read = True
                    return mirror.module
                if not self.is_current and not self._reader.is_interrupting():
                    self._take_written(self._style.keeps_buffers)  # through tensors that somebody has kept
            module = self.module()
            mirror.look_again()

            def fill(view: Tensors) -> None:
                mirror.is_filling = True  # if copying fails, what it has written is not the user's, and the next read fills it again
                mirror.forget()
                with self._as_trained(module):
                    self._source.fill_shadow(module, mirror.places(), view)

            before = mirror.key if self._generation == self._session.record.generation else (0, 0)
            key = self._resumer.read(None, fill, before)[:2]
            self._source.carry_into(mirror, self._style.takes_passing)
            if key != before:
                mirror.remember()
            mirror.key, mirror.updates, mirror.is_read = key, self._session.record.count.updates, True
            self._generation = self._session.record.generation
            return module

    def sync(self, is_update: bool = False) -> None:
        """Makes what was written into the copy the EMA. is_update: one follows, which may overwrite the buffers."""
        if self.mirror.is_read and not self._reader.is_interrupting():
            self._take_written(self._style.keeps_buffers or not is_update)

    def take_written(self, take: Callable[[Mapping[str, Tensors]], None], buffers: bool = True) -> bool:
        """Hands over the EMA with what was written into the copy. Returns whether anything was. buffers: also if only buffers were."""
        with self.mirror.at_work():
            written = self.mirror.written()
            if all(place.is_buffer for place in written) and not (buffers and written):
                return False
            with self._as_trained(self.mirror.module):
                values = {self._session.options.profile: self._values(written)}
            self.overruled(lambda: take(values))
            return True

    def overruled(self, change: Callable[[], None]) -> None:
        """Changes the EMA, and only if that has worked forgets what was written into the copy."""

        def work() -> None:
            change()
            if self.mirror.module is not None:
                with self.mirror.at_work():
                    self.mirror.forget()
                    self.mirror.remember()

        self._session.topology.finish(work)

    def replace(self, module: Any) -> None:
        """Takes the user's module as the copy. Its values are the EMA."""
        module = as_module(module)
        if not isinstance(module, torch.nn.Module):
            raise refusal(module, "the averaged module", "a torch.nn.Module")
        if module is self.mirror.module:
            return  # values that were written into it are taken with the next update
        source = self._source
        own = {canonical_name(place.name): place.raw() for place in Places(module).places}
        for place in source.places:
            name = canonical_name(place.name)
            if name not in own or own[name].shape != place.raw().shape:
                raise ManifestError(
                    f"the module is no average of '{source.name}': it has {'another' if name in own else 'no'} '{name}'. Change the model "
                    f"itself, and make a new {source.owner} of it with name={source.name!r} and resume='adapt'"
                )
        with self._as_trained(module):
            values = {self._session.options.profile: cpu_copy(source.seed_of(own))}

        def take() -> None:
            mirror = self.mirror = Mirror()
            mirror.left_out = source.left_out
            with mirror.at_work():
                self._take(module)
                mirror.remember()
                self._resumer.write(values, is_partial=False)

        self._session.topology.finish(take)

    def _take(self, module: torch.nn.Module) -> None:
        module = self.mirror.take(module, self._style.prepare, self.wake)
        if layers := [layer for _, layer in own_layers(module)]:
            surround_switches([module, *layers], functools.partial(_switching, weakref.ref(self.mirror), self.wake))

    def _as_trained(self, module: torch.nn.Module | None) -> contextlib.AbstractContextManager[None]:
        """Inside the with block the module's weights are such as the EMA has."""
        return self._modes.of(module, self._session.record.count.updates).training()

    def _read(self, consume: Callable[[Tensors], None]) -> None:
        self._resumer.read(None, consume)

    def _take_written(self, buffers: bool) -> None:
        mirror = self.mirror

        def write(values: Mapping[str, Tensors]) -> None:
            changed = sum(not place.is_buffer for place in mirror.written())
            self._resumer.write(values, is_partial=changed < sum(not place.is_buffer for place in mirror.places()))

        self.take_written(write, buffers)
        mirror.is_read = False

    def _values(self, written: list[Place]) -> Tensors:
        """The daemon's values are kept wherever the copy has only rounded them, so that the EMA of a bfloat16 model stays float32."""
        mirror, source = self.mirror, self._source
        is_whole = self.is_current and not mirror.is_converted() and not mirror.is_other()
        own = {canonical_name(place.name): place.table[place.key].detach() for place in (mirror.places() if is_whole else written)}
        changed = {canonical_name(place.name) for place in written}
        if all(canonical_name(place.name) in changed for place in mirror.places()):
            return cpu_copy(source.seed_of(own))
        kept = source.state_of(self._read, lambda value: to_cpu(value, copy=True))
        values = {canonical_name(place.name): kept[place.state_name] for place in mirror.places() if place.state_name in kept}
        for name, value in own.items():
            if name in changed or name not in values or not _is_rounded(values[name], value):
                values[name] = value
        return cpu_copy(source.seed_of(values))


@contextlib.contextmanager
def _switching(reference: weakref.ref[Mirror], wake: Wake) -> Iterator[None]:
    """What the copy's layers write in train() and eval() does not become the EMA."""
    mirror = reference()
    if mirror is None or mirror.is_at_work:
        yield
        return
    wake()
    with mirror.at_work():
        is_written = bool(mirror.written())
        yield
        if not is_written:
            mirror.remember()


def _is_rounded(precise: torch.Tensor, value: torch.Tensor) -> bool:
    precise, value = (getattr(tensor, "to_local", tensor.detach)() for tensor in (precise, value))
    return precise.shape == value.shape and are_equal(to_cpu(precise, value.dtype), to_cpu(value))
