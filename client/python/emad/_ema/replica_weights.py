"""Finds the parameters in which a DDP replica differs from the rank whose weights the daemon averages.

A forward pass may write to parameters, as that of Embedding(max_norm=), a codebook or ActNorm does. So in the first
updates that rank, the writer, publishes a checksum of each parameter, and the replicas compare theirs. Later nothing is
exchanged. A replica notes the norms of its weights at each update, and compares them with the daemon's norms of the
writer's only when it reads its averaged module.
"""

from __future__ import annotations

import contextlib
import math
from collections.abc import Collection
from typing import Any

import torch

from .._errors import Error, ManifestError
from .._group.copies import is_replicated
from .._models.loading import is_plain
from .._models.modules import Place, Places, canonical_name, data_parallel_group, unwrap
from .._models.samples import checksums
from .._tensors import describe
from .session import Session

_UPDATES_MIN, _UPDATES_MAX = 3, 10  # More than the minimum are compared while the learning rate is 0.
_FIRST_SECONDS, _LATER_SECONDS = 60.0, 10.0  # A script may let the writer update only after this rank.
_COUNT = "emad.updates"  # The key of the update count among the checksums.
_NORM_TOLERANCE = 1e-5  # The daemon sums the squares in float32.
_CHECK_PERIOD = 16  # A module that is read at each step is checked once in so many updates.

OWN_NAMES = "give each rank's EMA its own name=, such as f'run42/net-{rank}'"


class ReplicaWeights:
    def __init__(self, session: Session) -> None:
        self._session, self._replicas = session, session.topology.replicas
        self._is_early = self._replicas is not None and torch.distributed.get_world_size() > 1
        self._places: dict[str, Place] = {}
        self._sums: dict[str, int] = {}  # Those of the last update.
        self._is_trained = False  # Whether the weights have changed between two updates.
        self._pushed: tuple[int, dict[str, torch.Tensor]] | None = None  # The step, and the norms then.
        self._ahead: dict[str, Any] = {}  # What the daemon showed at a read, of a step that this rank had not reached.
        self._last_step = 0
        self._read_at = self._checked_at = -_CHECK_PERIOD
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
        before, self._sums = self._sums, self._checksums()
        was_trained, self._is_trained = self._is_trained, self._is_trained or before not in ({}, self._sums)
        mine = {**self._sums, _COUNT: session.record.count.updates}
        theirs = replicas.exchange_sums(str(call), mine, _LATER_SECONDS if before else _FIRST_SECONDS)
        is_enough = call + 1 >= (_UPDATES_MIN if self._is_trained else _UPDATES_MAX)
        self._is_early = theirs is not None and not is_enough
        if theirs is None or theirs[_COUNT] != mine[_COUNT]:  # The writer has loaded or updated alone.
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

    def on_push(self, own: Collection[str]) -> None:
        """Notes the norms of this update's weights."""
        step = self._session.record.pushed_step
        # If a step is repeated, the daemon may still have the norms of its first time.
        self._pushed = (step, self._norms()) if step > self._last_step else None
        self._last_step = max(step, self._last_step)
        # A rollback, which changes the lineage, may have abandoned the step that rank 0 was ahead with.
        if self._ahead.get("step") == step and self._ahead["lineage"] == self._show().get("lineage"):
            self._compare(self._ahead, own)

    def check(self, own: Collection[str]) -> None:
        """Raises if a parameter other than `own` is known to differ. Call it when the averaged module is read."""
        step = self._session.record.pushed_step
        is_teacher, self._read_at = 0 <= step - self._read_at <= 1, step
        is_checked = step == self._checked_at or (is_teacher and 0 < step - self._checked_at < _CHECK_PERIOD)
        if not (self.parted or is_checked) and self._pushed is not None and self._pushed[0] == step:
            self._checked_at, shown = step, self._show()
            self._compare(shown, own)
            if shown.get("step", 0) > step >= self._ahead.get("step", 0):
                self._ahead = shown
        if self.parted:
            raise ManifestError(
                f"'{self._session.name}': this rank's '{self.parted}' differs from rank 0's, and its averaged module "
                f"would have rank 0's EMA. Use average_parameters() to get that, or {OWN_NAMES}"
            )

    def _show(self) -> dict[str, Any]:
        with contextlib.suppress(Error):  # The read itself reports a daemon that has failed.
            return self._session.show(with_tensors=True) or {}
        return {}

    def _norms(self) -> dict[str, torch.Tensor]:
        """Unlike version counters they show writes through .data. They take less time than the writer's snapshot."""
        groups: dict[torch.dtype, dict[str, torch.Tensor]] = {}
        for name, place in self._places.items():
            if place.found() is not None:
                tensor = place.table[place.key]
                groups.setdefault(tensor.dtype, {})[name] = tensor
        norms: dict[str, torch.Tensor] = {}
        with torch.no_grad():
            for dtype, group in groups.items():
                wide = torch.promote_types(dtype, torch.float32)
                norms.update(zip(group, torch._foreach_norm([*group.values()], dtype=wide)))  # noqa: SLF001
        return norms

    def _compare(self, shown: dict[str, Any], own: Collection[str]) -> None:
        """Sets `parted` if the daemon has shown other norms for the step of the last push."""
        if self._pushed is None or shown.get("step") != self._pushed[0]:
            return
        before, now = self._pushed[1], self._norms()
        for row in shown["tensors"]:
            if (name := row["name"]) in own or name not in before or name not in now or row.get("norm") is None:
                continue
            weight = self._places[name].table[self._places[name].key].detach()
            norm, tolerance = before[name].item(), _NORM_TOLERANCE
            # On a CPU, older releases of PyTorch add up the squares in float32, one after the other.
            if weight.is_cpu and norm == now[name].item():
                parts = torch.split(weight.flatten(), 1 << 22)  # A float64 copy of a whole tensor would be large.
                norm = math.hypot(*(float(torch.linalg.vector_norm(one, dtype=torch.float64)) for one in parts))
            elif weight.is_cpu:
                tolerance += weight.numel() * torch.finfo(torch.float32).eps / 4
            is_comparable = math.isfinite(norm) and describe("", weight)[0] == row["dtype"]
            if is_comparable and not math.isclose(norm, row["norm"], rel_tol=tolerance, abs_tol=1e-15):
                self.parted = name
                return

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
