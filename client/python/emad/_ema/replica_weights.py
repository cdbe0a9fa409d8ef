"""Finds the parameters in which a DDP replica differs from the rank whose weights the daemon averages.

A forward pass may write to parameters, as that of Embedding(max_norm=), a codebook or ActNorm does. So in the first
updates that rank, the writer, publishes a checksum of each parameter, and the replicas compare theirs. Later nothing is
exchanged. Only when a replica reads its averaged module does it compare norms with those that the daemon keeps of the
writer's latest steps.

The replica's norms must date from an update, because a script may write to the weights afterwards, and version counters
miss writes through .data. So a replica reads all its parameters at each update in which the writer copies its own.
"""

from __future__ import annotations

import contextlib
import math
import time
from collections.abc import Collection
from typing import Any

import torch

from .._connection import link_of
from .._errors import Error, ManifestError
from .._group.copies import has_uneven_inputs, is_replicated
from .._models.loading import is_plain
from .._models.modules import Place, Places, canonical_name, data_parallel_group, unwrap
from .._models.samples import checksums
from .._tensors import describe
from .session import Session

_UPDATES_MIN, _UPDATES_MAX = 3, 10  # More than the minimum are compared while the learning rate is 0.
_FIRST_SECONDS, _LATER_SECONDS = 60.0, 10.0  # A script may let the writer update only after this rank.
_COUNT = "emad.updates"  # The key of the update count among the checksums.
_STEPS_MAX = 1024  # The daemon has the norms of no more.
_WRITER_SECONDS, _POLL_SECONDS = 2.0, 0.01  # The writer's update with the same weights may still be on its way.
_ROW_VALUES, _SMALL_VALUES = 128, 1 << 16
_EXACT = {"rel_tol": 1e-5, "abs_tol": 1e-15}  # The daemon sums the squares in float32.
_ROUNDED = {"rel_tol": 1e-2, "abs_tol": 1e-4}  # With wire= it gets the weights in 16 bits.

type _Norms = dict[tuple[torch.dtype, torch.device], tuple[list[str], list[torch.Tensor]]]
type _Values = dict[str, tuple[str, float]]  # The dtype and the norm of each parameter.

OWN_NAMES = "give each rank's EMA its own name=, such as f'run42/net-{rank}'"


class ReplicaWeights:
    def __init__(self, session: Session, is_callback: bool, has_own_function: bool) -> None:
        self._session, self._replicas = session, session.topology.replicas
        self._is_early = self._replicas is not None and torch.distributed.get_world_size() > 1
        self._takes_norms = self._is_early and not is_callback  # A callback has no averaged module.
        self._has_own_function = has_own_function
        self._places: dict[str, Place] = {}
        self._sums: dict[str, int] = {}  # Those of the last update.
        self._is_trained = False  # Whether the weights have changed between two updates.
        self._noted: dict[str, Place] = {}
        self._frozen: dict[str, int] = {}  # The version counters of parameters that need not be read while they stand.
        self._notes: list[tuple[int, _Norms]] = []  # The last steps and their norms, until they have been compared.
        self._ids = session.record.ids  # The run that those steps belong to.
        self._last_step = 0
        self._lead = 0  # By how many steps the writer's count was ahead of this rank's, when they had the same weights.
        self.parted = ""
        """The name of a parameter that differs, and whose EMA this rank does not have."""

    def compare(self, target: Any, call: int) -> dict[str, Place]:
        """Returns the parameters that differ in one of the first updates. Raises if the models differ as a whole."""
        if not self._is_early:
            return {}
        session, replicas = self._session, self._replicas
        assert replicas is not None
        places = Places(unwrap(target)).places if isinstance(target, torch.nn.Module) else session.source.places
        self._places = {canonical_name(one.name): one for one in places if _is_compared(one)}
        averaged = {canonical_name(place.name) for place in session.source.places}
        self._noted = {name: place for name, place in self._places.items() if name in averaged}
        if session.options.non_blocking:  # It promises that nothing writes to a frozen base model through .data.
            frozen = {name: one.raw() for name, one in self._noted.items() if not one.raw().requires_grad}
            self._frozen = {name: one._version for name, one in frozen.items()}
        if call >= _UPDATES_MAX:  # The first updates have failed, and the writer may have recovered before this rank.
            self._is_early = False
            return {}
        before, self._sums = self._sums, self._checksums()
        was_trained, self._is_trained = self._is_trained, self._is_trained or before not in ({}, self._sums)
        mine = {**self._sums, _COUNT: session.record.count.updates}
        theirs = replicas.exchange_sums(str(call), mine, _LATER_SECONDS if call else _FIRST_SECONDS)
        is_enough = call + 1 >= (_UPDATES_MIN if self._is_trained else _UPDATES_MAX)
        self._is_early = theirs is not None and not is_enough
        if theirs is None or theirs.get(_COUNT) != mine[_COUNT]:  # The writer has failed, or loaded or updated alone.
            return {}
        differing = {name for name, total in theirs.items() if mine.get(name, total) != total}
        if not was_trained and self._is_other_model(differing, target):
            self._is_early = False
            raise ManifestError(
                f"the ranks have different weights, but the EMA '{session.name}' averages only one rank's. If they "
                f"should be equal, check that DDP synchronizes them. If the ranks hold different shards or models, "
                f"{OWN_NAMES}"
            )
        return {name: self._places[name] for name in differing}

    def publish(self) -> None:
        """Precedes an update. With a custom avg_fn the daemon does not get the weights, so the writer takes norms."""
        session, replicas = self._session, self._replicas
        if self._has_own_function and not session.topology.follows and replicas is not None and replicas.has_others():
            replicas.publish_norms(session.record.count.updates + 1, _values_of(_norms_of(self._noted, self._frozen)))

    def on_push(self, is_recovering: bool) -> None:
        """Notes the norms of a replica's weights at an update that the writer averages."""
        if not self._takes_norms:
            return
        step, ids = self._session.record.pushed_step, self._session.record.ids
        if ids != self._ids:  # The writer has loaded a state or rolled back.
            self._ids, self._notes, self._last_step = ids, [], 0
        # After a failure, this rank has not waited for a rollback, and the daemon may have another time of the step.
        if is_recovering or step <= self._last_step:
            self._notes, self._last_step = [], max(step, self._last_step)
        else:  # The update before counts too, because local SGD makes the ranks equal again every few steps.
            self._notes, self._last_step = [*self._notes[-1:], (step, _norms_of(self._noted, self._frozen))], step

    def check(self, own: Collection[str]) -> None:
        """Raises if a parameter other than `own` is known to differ. Call it when the averaged module has been read."""
        notes, self._notes = self._notes, []
        # After a load on rank 0 alone, this rank has counted other steps until it has learned of that.
        if self._ids == self._session.record.ids:
            with contextlib.suppress(Error):  # The read itself reports a daemon that has failed.
                for step, norms in notes:
                    mine = {name: value for name, value in _values_of(norms).items() if name not in own}
                    self.parted = self.parted or self._differing(step, mine)
        if self.parted:
            raise ManifestError(
                f"'{self._session.name}': this rank's '{self.parted}' differs from rank 0's, and its averaged module "
                f"would have rank 0's EMA. Use average_parameters() to get that, or {OWN_NAMES}"
            )

    def _differing(self, step: int, mine: _Values) -> str:
        """Returns the name of a parameter whose norm was not the writer's at that step, or ""."""
        if not (name := self._first_other(mine, self._theirs(step + self._lead))):
            return ""
        if has_uneven_inputs():  # The writer may never have had these weights, although the ranks agree.
            self._takes_norms = False
            return ""
        # The writer has these weights at a later step if this rank has left out updates.
        searched, deadline = step + self._lead, time.monotonic() + _WRITER_SECONDS
        while True:
            newest = link_of(self._session.client).show(self._session.name)["step"] or 0
            for other in range(newest, max(searched, newest - _STEPS_MAX), -1):
                if (theirs := self._theirs(other)) and not self._first_other(mine, theirs):
                    self._lead = other - step
                    return ""
            if time.monotonic() > deadline:
                return name
            searched = max(searched, newest)
            time.sleep(_POLL_SECONDS)

    def _theirs(self, step: int) -> _Values:
        if self._has_own_function and self._replicas is not None:
            return self._replicas.norms(step)
        return link_of(self._session.client).norms(self._session.name, step)

    def _first_other(self, mine: _Values, theirs: _Values) -> str:
        is_rounded = self._session.options.wire is not None and self._session.client.is_remote
        for name, (kind, norm) in mine.items():
            if name not in theirs or theirs[name][0] != kind or not math.isfinite(norm):
                continue
            if not math.isclose(norm, theirs[name][1], **_ROUNDED if is_rounded else _EXACT):
                return name
        return ""

    def _is_other_model(self, differing: Collection[str], target: Any) -> bool:
        """Whether most trained matrices differ, although no wrapper synchronizes the gradients."""
        trained = {name: place.table[place.key] for name, place in self._places.items() if differing}
        trained = {name: one for name, one in trained.items() if one.requires_grad}
        matrices = [name for name, one in trained.items() if one.dim() > 1] or list(trained)
        if 2 * sum(name in differing for name in matrices) <= len(matrices):
            return False
        is_wrapped = isinstance(target, torch.nn.Module) and data_parallel_group(target) is not None
        return not (is_wrapped or is_replicated(trained.values()))

    def _tensors(self) -> list[torch.Tensor]:
        return [place.table[place.key] for place in self._places.values() if place.found() is not None]

    def _checksums(self) -> dict[str, int]:
        tensors = self._tensors()
        return dict(zip(self._places, checksums(tensors).tolist())) if len(tensors) == len(self._places) > 0 else {}


def _is_compared(place: Place) -> bool:
    tensor: Any = None if place.is_buffer else place.found()
    is_float = is_plain(tensor) and tensor.is_floating_point() and tensor.element_size() > 1
    return is_float and not (tensor.is_meta or tensor.is_inference())


def _values_of(norms: _Norms) -> _Values:
    found: _Values = {}
    for (dtype, _), (names, values) in norms.items():
        kind = describe("", torch.empty(0, dtype=dtype, device="cpu"))[0]
        found.update((name, (kind, norm)) for name, norm in zip(names, torch.stack(values).tolist()))
    return found


@torch.no_grad()
def _norms_of(places: dict[str, Place], frozen: dict[str, int]) -> _Norms:
    """Does not wait for a GPU."""
    groups: _Norms = {}
    for name, place in places.items():
        found = place.found()
        if found is not None and (name not in frozen or frozen[name] != found._version):
            tensor = place.table[place.key]
            names, tensors = groups.setdefault((tensor.dtype, tensor.device), ([], []))
            names.append(name)
            tensors.append(_shortened(tensor) if tensor.is_cpu and tensor.numel() > _SMALL_VALUES else tensor)
    for (dtype, device), (_, tensors) in groups.items():
        # On a CPU, older releases of PyTorch add up the squares one after the other, which float32 is too coarse for.
        wide = torch.float64 if device.type == "cpu" else torch.promote_types(dtype, torch.float32)
        tensors[:] = torch._foreach_norm(tensors, dtype=wide)  # noqa: SLF001
    return groups


def _shortened(tensor: torch.Tensor) -> torch.Tensor:
    """Returns fewer values with the same norm. A copy of the tensor in float64 would be large and slow."""
    values, rest = tensor.flatten(), tensor.numel() % _ROW_VALUES
    wide = torch.promote_types(tensor.dtype, torch.float32)
    return torch.cat([values[:rest], torch.linalg.vector_norm(values[rest:].view(-1, _ROW_VALUES), dim=1, dtype=wide)])
