"""Shown: an Average that users can hold as a module or as tensors.

The original classes change these in place at every update. Here they are brought up to date when somebody reads them, and values that
are written into them are the average from then on.
"""

from __future__ import annotations

import functools
import os
import threading
import weakref
from collections import OrderedDict
from collections.abc import Mapping
from typing import Any

import torch

from .._client import Exported
from .._closing import program_ends
from .._device import upload
from .._errors import ManifestError
from .._models.compiled import is_compiling, uncompiled
from .._models.live import Wake
from .._models.mirror import Mirror
from .._models.modules import AsReal, Places, canonical_name, canonical_names
from .._tensors import as_real, torch_dtype
from .._warn import warn
from .average import Average
from .beginning import restore
from .given import refusal


class Shown(Average):
    """An Average, and the module by which it is handed out: its mirror."""

    _mirror: Mirror
    _averages_buffers = True
    """Whether values that somebody puts into the mirror's buffers alone count as the average after the next update, too."""
    _read_in_vain = -1  # the count of updates when the average could last not be read

    def _copy(self) -> torch.nn.Module:
        """A module with the tensors of the average, whose values are filled in later."""
        raise NotImplementedError

    def _mirror_make(self, module: torch.nn.Module) -> torch.nn.Module:
        """Prepares a new copy of the model to be shown."""
        return module

    def _is_other(self) -> bool:
        """Whether the mirror has other tensors than the average."""
        return self._mirror.is_other()

    def _mirror_module(self) -> torch.nn.Module:
        """The mirror's module, with whatever values it has."""
        mirror = self._mirror
        with mirror.at_work():
            if mirror.module is None or self._is_other():
                self.fence()
                with torch.inference_mode(False):  # what is made in that mode could not be written to outside of it
                    mirror.take(self._copy(), self._mirror_make, waker(self))
            assert mirror.module is not None
            return mirror.module

    @uncompiled
    def _refresh(self) -> torch.nn.Module:
        """The mirror's module, brought up to date. If its layers were exchanged, as by fuse(), it stays like that until the next update."""
        mirror = self._mirror
        with mirror.at_work():
            if mirror.module is not None and mirror.updates == self._updates and mirror.is_other():
                return mirror.module
            if mirror.module is not None and mirror.updates != self._updates:
                self._take_written(self._averages_buffers)  # somebody may have written into tensors without asking for the module again
            module = self._mirror_module()
            mirror.look_again()

            def fill(state: Mapping[str, torch.Tensor]) -> None:
                mirror.forget()  # if copying fails, the next reading fills it anew
                self._fill(module, state)

            before, updates = mirror.key, self._updates
            key = self._read(None, fill, before)
            self._carry_along()
            if key != before:
                mirror.remember()
            mirror.key, mirror.updates, mirror.is_read = key, updates, True
            return module

    def _fill(self, _module: torch.nn.Module, state: Mapping[str, torch.Tensor]) -> None:
        values = ((place.table[place.key], state.get(canonical_name(place.name))) for place in self._mirror.places())
        upload.fill((tensor, value) for tensor, value in values if value is not None)

    def _carry_along(self) -> None:
        """Copies into the mirror what it shows, and the average does not have."""

    def _take_module(self, module: Any) -> None:
        """Takes another module in the mirror's place. Its values are the average, and users get that module from now on."""
        if not isinstance(module, torch.nn.Module):
            raise refusal(module, "the averaged module", "a torch.nn.Module")
        if module is self._mirror.module:
            return  # values that were written into it are taken with the next update
        own = {canonical_name(place.name): place.raw() for place in Places(module).places}
        for place in self._places.places:
            tensor, name = place.raw(), canonical_name(place.name)
            if name not in own or own[name].shape != tensor.shape:
                raise ManifestError(
                    f"the module is no average of '{self.name}': it has {'another' if name in own else 'no'} '{name}'. Change the model "
                    f"itself, and make a new {type(self).__name__} of it with name={self.name!r} and resume='adapt'"
                )
        self.flush()
        mirror, self._mirror = self._mirror, Mirror()
        self._mirror.left_out = mirror.left_out
        with self._mirror.at_work():
            self._mirror.take(module, self._mirror_make, waker(self))
            self._mirror.updates = self._updates
            self._mirror.remember()
            self._seed(self._current(), updates=self._updates, step=self._updates, calls=self._calls)

    def _wake(self) -> None:
        """Brings the mirror up to date, because somebody reads it. If the average cannot be had, there is a warning, and training goes on.

        In another thread than the one that trains the mirror stays as it is: that thread may be in the midst of an evaluation.
        """
        mirror = self._mirror
        if mirror.is_at_work or (mirror.module is not None and threading.get_ident() != self._thread):
            return
        mirror.is_read = True
        if self._updates in (mirror.updates, self._read_in_vain) or self._is_recorded():
            return
        try:
            self._refresh()
        except Exception as error:  # noqa: BLE001
            self._read_in_vain = self._updates
            if not self._warned:
                self._warned = True
                warn(f"the averaged module of '{self.name}' is not of update {self._updates}, but an earlier one: {error}")

    def _hear_mirror(self, buffers: bool = True) -> None:
        """Makes values that somebody has put into the mirror the average.

        buffers: also if these were put into its buffers alone.
        """
        if self._mirror.is_read:
            self._take_written(buffers)

    def _take_written(self, buffers: bool = True) -> None:
        mirror = self._mirror
        with mirror.at_work():
            mirror.is_read = False
            written = mirror.written()
            if all(place.is_buffer for place in written) and not (buffers and written):
                return
            values = self._current()
            mirror.remember()
            self.flush()
            self._seed(values, updates=self._updates, step=self._updates, calls=self._calls)
            mirror.forget()  # the next reading takes the new version, before users write into the mirror again

    def _current(self) -> dict[str, torch.Tensor]:
        """The average with what has been put into the mirror, as a start to register."""
        mirror = self._mirror
        with mirror.at_work():
            if mirror.module is None:
                return self._start_from(self._latest())
            is_current = mirror.updates == self._updates and not mirror.is_converted() and not mirror.is_other()
            places = mirror.places() if is_current else mirror.written()
            own = {canonical_name(place.name): place.table[place.key].detach() for place in places}
            return self._start_from(own if is_current else {**self._latest(), **own})

    def _latest(self) -> dict[str, torch.Tensor]:
        """The average by its canonical names."""
        state = self._averages()
        return {canonical: state[name] for name, canonical in canonical_names(state).items()}

    def _averages(self) -> OrderedDict[str, torch.Tensor]:
        """A copy of the averages by the model's names, in the precision in which they are kept."""
        state: OrderedDict[str, torch.Tensor] = OrderedDict()
        self._hear_mirror()

        def take(found: Mapping[str, torch.Tensor]) -> None:
            state.clear()
            for place in self._places.places:
                if canonical_name(place.name) in found:
                    value = found[canonical_name(place.name)].clone()
                    state[place.state_name] = torch.view_as_complex(value) if isinstance(place.table, AsReal) else value

        self._read(None, take)
        return state

    def _start_from(self, state: Mapping[str, torch.Tensor]) -> dict[str, torch.Tensor]:
        """Tensors by their canonical names as a start to register; the model's own where there are none."""
        dtypes = {source.name: torch_dtype(source.dtype) for source in getattr(self._trainer, "_sources", ())}
        start = {}
        for place in self._places.places:
            name = canonical_name(place.name)
            value = as_real(state[name] if name in state else place.table[place.key]).detach()
            start[place.name] = value.to(device="cpu", dtype=dtypes.get(place.name, value.dtype), copy=True).contiguous()
        return start

    def _start_of_view(self, view: Any) -> dict[str, torch.Tensor]:
        """The average that a view has as a start to register."""
        return self._start_from(view.state_dict())

    def _begin_at(
        self, start: Mapping[str, torch.Tensor], updates: int, calls: float | None = None, is_kept: bool = False
    ) -> None:
        """Begins the average anew, at these values and this count. is_kept: they are from a checkpoint of the script, perhaps its own."""
        if not (is_kept and updates and restore(self, start, updates, calls)):
            self._begin_anew(start, updates, seed=start if updates else None, calls=calls)
        self._mirror.forget()

    def save(self, path: str | os.PathLike[str], profile: str | None = None, dtype: Any = None, *, tied_once: bool = False) -> Exported:
        self._hear_mirror()
        return super().save(path, profile, dtype, tied_once=tied_once)

    def close(self) -> None:
        self._leave_latest()
        super().close()

    def __del__(self) -> None:
        if getattr(self.__dict__.get("_trainer"), "_handle", None) and not program_ends():
            self._leave_latest()

    def _leave_latest(self) -> None:
        """Before the average is closed, or loses its name: takes over what was written into the mirror, and fills that with the average of
        the last update."""
        if self._mirror.module is None or self._warned or self._kept is not None:
            return
        try:
            self._hear_mirror()
        except Exception as error:  # noqa: BLE001
            self._in_trouble(error, 0.0)
        self._thread = threading.get_ident()
        self._wake()


def waker(shown: Shown) -> Wake:
    """A function that brings the mirror up to date. It does not keep the average alive."""
    return functools.partial(_wake, weakref.ref(shown))


def _wake(reference: weakref.ref[Shown]) -> None:
    if is_compiling():
        return  # torch.compile would make its graph anew for each update. When the graph runs, the hook before the forward pass does this
    shown = reference()
    if shown is not None:
        shown._wake()
