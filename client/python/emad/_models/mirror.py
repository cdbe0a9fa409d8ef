"""Mirror: a copy of a model that shows its average.

Users get the copy as an ordinary module: they may convert it (half), change it (fuse) or write into it (load_state_dict, update_bn).
So the mirror remembers what the copy was like when it was last filled.
"""

from __future__ import annotations

import contextlib
import operator
from collections.abc import Callable, Collection, Iterator
from itertools import compress
from typing import Any

import torch

from .live import Wake, enliven
from .modules import Place, Places, canonical_name
from .samples import Samples

_version = operator.attrgetter("_version")


class Mirror:
    """The copy, once somebody has asked for it, and the version of the average that it holds."""

    def __init__(self) -> None:
        self.module: torch.nn.Module | None = None
        self.key: tuple[int, int] = (0, 0)
        """Version and step of the average that the copy holds."""
        self.updates = -1
        """The count of updates when the copy was last brought up to date; -1: it has to be filled again."""
        self.is_read = False
        """Whether somebody has got the copy since emad last looked for values that were written into it."""
        self.is_at_work = False
        """Whether emad itself reads the copy at present."""
        self.is_filling = False
        """Whether emad has written into the copy since remember()."""
        self._left_out: Collection[str] = ()
        self._dtypes: dict[str, torch.dtype] = {}  # of all readable tensors when the copy was taken
        self._addresses: list[int] = []
        self._buffers: list[
            torch.Tensor
        ] = []  # kept alive, so that buffers which a conversion makes get other addresses
        self._places: Places | None = None
        self._writes: list[int] = []
        self._quick: tuple[Places, list[Any], list[str], list[bool]] | None = (
            None  # for _is_untouched(): tables, keys, which are sampled
        )
        self._samples = Samples()

    @contextlib.contextmanager
    def at_work(self) -> Iterator[None]:
        """Inside the with block the copy can be read without being brought up to date."""
        before, self.is_at_work = self.is_at_work, True
        try:
            yield
        finally:
            self.is_at_work = before

    def take(
        self, module: torch.nn.Module, prepare: Callable[[torch.nn.Module], torch.nn.Module], wake: Wake
    ) -> torch.nn.Module:
        """Takes this copy of the model, which calls wake from now on before it is read.

        Users may have a copy already. That stays the same object, and gets the contents of the new one.
        """
        if self.module is not None:
            self.module.__dict__.clear()
            self.module.__dict__.update(module.__dict__)
            module = self.module
        self.module = prepare(module)
        enliven(self.module, wake)
        self._places = self._quick = None
        self.forget()
        self._dtypes = {place.name: place.table[place.key].dtype for place in Places(self.module).places}
        return self.module

    def forget(self) -> None:
        """The copy does not hold the average any more, and has to be filled again."""
        self.key, self.updates = (0, 0), -1

    def places(self) -> list[Place]:
        assert self.module is not None
        if self._places is None or not self._places.are_current():
            self._places = Places(self.module)
            self._places.leave_out(self._left_out)
        return self._places.places

    def leave_out(self, names: Collection[str]) -> None:
        """These tensors follow the model, so what is written into them is not the EMA. remember() must follow."""
        if names != self._left_out:
            self._left_out, self._places = names, None

    def remember(self) -> None:
        """Remembers what the copy is like now, so that written() finds what is written from now on."""
        tensors = self._tensors()
        self._addresses = [tensor.data_ptr() for tensor in tensors]
        self._buffers = [place.table[place.key] for place in self.places() if place.is_buffer]
        self._writes = [tensor._version for tensor in tensors]
        self._samples.take(self._sampled(tensors))
        places, self._quick = self.places(), None
        if self._places is not None and all(
            isinstance(place.table, dict) and not hasattr(place.raw(), "to_local") for place in places
        ):
            self._quick = (
                self._places,
                [place.table for place in places],
                [place.key for place in places],
                [not place.is_buffer for place in places],
            )
        self.is_filling = False

    def is_other(self) -> bool:
        """Whether the copy has other tensors than the model, as after fuse()."""
        return [place.name for place in self.places()] != self._names()

    def _names(self) -> list[str]:
        return [name for name in self._dtypes if not self._left_out or canonical_name(name) not in self._left_out]

    def ties_others(self, places: list[Place]) -> bool:
        """Whether the copy has one tensor under two names, under which the model has two by now."""
        own = {place.name: place.found() for place in places}
        tied: dict[int, int] = {}
        pairs = ((id(place.raw()), id(own[place.name])) for place in self.places() if own.get(place.name) is not None)
        return any(tied.setdefault(here, there) != there for here, there in pairs)

    def look_again(self) -> None:
        """Has the copy filled again if it was converted to another dtype and back, for its values have become less precise."""
        for place in self.places():
            # A buffer that forward() has made in inference mode could not be written to outside of that mode.
            if place.is_buffer and place.raw().is_inference():
                with torch.inference_mode(False):
                    place.keep(place.raw().clone())
        if self.is_converted():
            self.forget()

    def is_converted(self) -> bool:
        """Whether the copy was converted to another dtype and back, which has rounded its values.

        Weights that have only moved to other memory, as in flatten_parameters(), are watched there from now on.
        """
        tensors = self._tensors()
        addresses = [tensor.data_ptr() for tensor in tensors]
        if addresses == self._addresses or not self._has_own_dtypes(tensors) or self.written():
            return False
        moved = (place for place, now, before in zip(self.places(), addresses, self._addresses) if now != before)
        is_filled = self.updates >= 0 and not self.is_filling
        if (
            not is_filled
            or any(place.is_buffer for place in moved)
            or not self._samples.are_exact(self._sampled(tensors))
        ):
            return True
        self.remember()
        return False

    def _has_own_dtypes(self, tensors: list[torch.Tensor]) -> bool:
        return [tensor.dtype for tensor in tensors] == [self._dtypes[name] for name in self._names()]

    def written(self) -> list[Place]:
        """The places in the copy into which somebody has put other values."""
        if self.module is None or self.is_filling or self._is_untouched() or self.is_other():
            return []
        places, tensors = self.places(), self._tensors()
        found = {
            index
            for index, (tensor, address, writes) in enumerate(zip(tensors, self._addresses, self._writes))
            if tensor.data_ptr() == address and tensor._version != writes
        }
        if self._has_own_dtypes(tensors):
            # Parameters that were written through .data, or exchanged, neither of which PyTorch counts.
            sampled = self._sampled(tensors)
            indices = {id(tensor): index for index, tensor in enumerate(tensors)}
            found |= {indices[id(sampled[index])] for index in self._samples.written(sampled)}
        written = {id(places[index].raw()) for index in found}
        return [place for place in places if id(place.raw()) in written]

    def _is_untouched(self) -> bool:
        """Whether the copy is just as remember() has found it. It is asked in each update after a read, so it avoids loops in Python."""
        if self._quick is None or not self._quick[0].are_current():
            return False
        _, tables, keys, are_sampled = self._quick
        try:
            tensors = list(map(dict.__getitem__, tables, keys))
            is_same = (
                list(map(torch.Tensor.data_ptr, tensors)) == self._addresses
                and list(map(_version, tensors)) == self._writes
            )
        except (KeyError, TypeError):  # a tensor is gone
            return False
        return is_same and self._samples.are_same(list(compress(tensors, are_sampled)))

    def _sampled(self, tensors: list[torch.Tensor]) -> list[torch.Tensor]:
        """The tensors of parameters, without those that are spread over several processes."""
        parameters = (tensor for place, tensor in zip(self.places(), tensors) if not place.is_buffer)
        return [tensor for tensor in parameters if not hasattr(tensor, "to_local")]

    def _tensors(self) -> list[torch.Tensor]:
        return [place.table[place.key] for place in self.places()]
