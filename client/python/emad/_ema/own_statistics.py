"""Averages the tensors in which a DDP replica differs from rank 0, whose weights the daemon averages.

These are BatchNorm's statistics, and the parameters that replica_weights.py finds. The replica's averaged module shows
them, so that it equals the original class's, and so that a script can reduce the statistics over the ranks.
"""

from __future__ import annotations

from collections.abc import Collection
from typing import Any

import torch

from .._errors import Error
from .._models.members import layers_in
from .._models.modules import Place, canonical_name, is_finite
from .replica_weights import ReplicaWeights
from .schedules import KeptShares
from .session import Session
from .source import Read, Tensors


class OwnStatistics:
    def __init__(self, session: Session, is_callback: bool, has_own_function: bool) -> None:
        self._session, module = session, session.source.module
        self._is_wanted = is_wanted = not (is_callback or has_own_function)
        layers = layers_in(module) if is_wanted and session.topology.follows and module is not None else ()
        own = (one for one in layers if not isinstance(one, torch.nn.SyncBatchNorm))
        found = {id(getattr(one, key, None)) for one in own for key in ("running_mean", "running_var")}
        places = (place for place in session.source.places if place.is_buffer and id(place.raw()) in found)
        self._places = {canonical_name(place.name): place for place in places}
        self._values = {name: _widened(place.raw()) for name, place in self._places.items()}
        self._rules: dict[str, str] = {}  # What the main profile does with each of them, such as "average" or "copy".
        self._has_started = self._are_rules_known = False
        self._weights, self._shares = ReplicaWeights(session, is_callback, has_own_function), KeptShares()
        self._new: dict[str, Place] = {}  # The parameters that differ for the first time in this update.
        self._last_step = 0  # That of the EMA before this update.

    def before_push(self, target: Any, call: int, last_step: int) -> None:
        differing = self._weights.compare(target, call)
        self._weights.publish()
        if differing and self._session.topology.follows:
            self._new = {name: place for name, place in differing.items() if name not in self._places}
            self._last_step = last_step

    @property
    def has_parameters(self) -> bool:
        """Whether this rank is known to differ in more than statistics."""
        return bool(self._weights.parted) or not all(place.is_buffer for place in self._places.values())

    def check(self) -> None:
        """Raises if the averaged module would have rank 0's EMA of a parameter in which this rank differs."""
        self._weights.check(self._places)

    def over(self, view: Tensors) -> Tensors:
        """Returns the main profile's tensors with this rank's statistics."""
        return {**view, **{name: self._values[name] for name in self._rules}} if self._rules else view

    def start_from(self, values: Tensors) -> None:
        """Takes the values that the script has loaded or written on this rank."""
        for name, value in values.items() if self._places else ():
            if (place := self._places.get(canonical_name(name))) is not None:
                self._values[canonical_name(name)] = _widened(value, None if place.is_buffer else "cpu")
        self._has_started = True

    def update(self, before: int, read: Read, is_recovering: bool) -> None:
        """Follows an update that has advanced the schedule from position `before`."""
        session, count = self._session, self._session.record.count
        new, self._new = self._new, {}
        if session.record.pushed_step == count.updates:
            self._weights.on_push(is_recovering)
        if not (self._places or new):
            return
        decay = self._shares.of(session.record.specification, before, count.updates - count.uncounted)
        current: Collection[str] = ()
        if before and self._places and not self._has_started:  # The run was resumed, and has this update too by now.
            read(self.start_from)
            current = set(self._places)
        if new:
            self._add(new, needs_start=decay > 0)
        if not self._are_rules_known:  # Rank 0 may not have registered the run yet.
            rows = (session.show(with_tensors=True) or {}).get("tensors", ())
            entries = {row["name"]: row["entries"].get(session.options.profile) for row in rows}
            rules = ((name, entries.get(name, "average")) for name in self._places)
            self._rules = {name: rule for name, rule in rules if rule in ("average", "copy")}
            self._are_rules_known = bool(entries)
        for rule, share in (("average", 1 - decay), ("copy", 1)):
            if names := [name for name, own in self._rules.items() if own == rule and name not in current]:
                self._move(names, share)
        self._has_started = True

    def _add(self, new: dict[str, Place], needs_start: bool) -> None:
        """Starts from the shared EMA of the step before, which is this rank's too, and which the daemon still has."""
        session, start = self._session, {name: place.raw() for name, place in new.items()}
        try:
            if needs_start and self._is_wanted:
                with session.client.view(
                    session.name, session.options.profile, step=self._last_step, part=True
                ) as view:
                    start = {name: view.tensor(name) for name in new if name in view}
        except Error:
            start = {}
        if not (start and self._is_wanted):
            self._weights.parted = min(new)
            return
        self._values.update((name, _widened(value, "cpu")) for name, value in start.items())
        self._places.update((name, new[name]) for name in start)
        self._are_rules_known = False

    @torch.inference_mode(False)
    @torch.no_grad()
    def _move(self, names: list[str], share: float) -> None:
        groups: dict[tuple[torch.device, torch.dtype], dict[str, torch.Tensor]] = {}
        for name in names:
            target = self._places[name].raw()
            if not self._places[name].is_buffer:
                if share and is_finite(new := target.detach().to("cpu", self._values[name].dtype)):
                    self._values[name].lerp_(new, share)
                continue
            groups.setdefault((target.device, self._values[name].dtype), {})[name] = target
        # Joined tensors take a few kernel launches for all layers.
        for (device, dtype), targets in groups.items():
            old = torch.cat([self._values[name].to(device).flatten() for name in targets])
            new = torch.cat([target.flatten() for target in targets.values()]).to(dtype)
            # A statistic that has overflowed stays out of the EMA, as on rank 0.
            moved = torch.where(new.isfinite(), old.mul(1 - share).add_(new, alpha=share), old)
            parts = moved.split([target.numel() for target in targets.values()])  # type: ignore[no-untyped-call]
            self._values.update((name, part.view(targets[name].shape)) for name, part in zip(targets, parts))


@torch.inference_mode(False)
def _widened(tensor: torch.Tensor, device: str | None = None) -> torch.Tensor:
    return tensor.detach().to(device or tensor.device, torch.promote_types(tensor.dtype, torch.float32), copy=True)
