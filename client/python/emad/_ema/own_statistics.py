"""Averages the BatchNorm statistics of a DDP replica, which differ from those that rank 0 sends to the daemon.

The replica's averaged module shows them, so that a script can reduce them over the ranks, as timm's does.
"""

from __future__ import annotations

import ctypes

import torch

from .. import _library
from .._models.members import layers_in
from .._models.modules import canonical_name
from .session import Session
from .source import Read, Tensors


class OwnStatistics:
    def __init__(self, session: Session, is_wanted: bool) -> None:
        self._session, module = session, session.source.module
        layers = layers_in(module) if is_wanted and session.topology.follows and module is not None else ()
        own = (one for one in layers if not isinstance(one, torch.nn.SyncBatchNorm))
        found = {id(getattr(one, key, None)) for one in own for key in ("running_mean", "running_var")}
        places = (place for place in session.source.places if place.is_buffer and id(place.raw()) in found)
        self._places = {canonical_name(place.name): place for place in places}
        self._values = {name: _widened(place.raw()) for name, place in self._places.items()}
        self._rules: dict[str, str] = {}  # What the main profile does with each of them, such as "average" or "copy".
        self._has_started = self._are_rules_known = False

    def over(self, view: Tensors) -> Tensors:
        """Returns the main profile's tensors with this rank's statistics."""
        return {**view, **{name: self._values[name] for name in self._rules}} if self._rules else view

    def start_from(self, values: Tensors) -> None:
        """Takes the values that the script has loaded or written on this rank."""
        for name, value in values.items() if self._places else ():
            if canonical_name(name) in self._places:
                self._values[canonical_name(name)] = _widened(value)
        self._has_started = True

    def update(self, before: int, read: Read) -> None:
        """Follows an update that has advanced the schedule from position `before`."""
        if not self._places:
            return
        session, count = self._session, self._session.record.count
        if not self._are_rules_known:  # Rank 0 may not have registered the run yet.
            rows = (session.show(with_tensors=True) or {}).get("tensors", ())
            entries = {row["name"]: row["entries"].get(session.options.profile) for row in rows}
            rules = ((name, entries.get(name, "average")) for name in self._places)
            self._rules = {name: rule for name, rule in rules if rule in ("average", "copy")}
            self._are_rules_known = bool(entries)
        if before and not self._has_started:  # The run was resumed, and has this update too by now.
            read(self.start_from)
            return
        decay, one = 1.0, ctypes.c_double()
        profile = _library.text(f"ema={session.record.specification.partition(';')[0]}", "schedule")
        for update in range(before + 1, count.updates - count.uncounted + 1):
            _library.check(_library.load().emad_profile_decay(profile, update, ctypes.byref(one)))
            decay *= one.value
        for rule, share in (("average", 1 - decay), ("copy", 1)):
            if names := [name for name, own in self._rules.items() if own == rule]:
                self._move(names, share)
        self._has_started = True

    @torch.inference_mode(False)
    @torch.no_grad()
    def _move(self, names: list[str], share: float) -> None:
        groups: dict[tuple[torch.device, torch.dtype], dict[str, torch.Tensor]] = {}
        for name in names:
            target = self._places[name].raw()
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
def _widened(tensor: torch.Tensor) -> torch.Tensor:
    return tensor.detach().to(torch.promote_types(tensor.dtype, torch.float32), copy=True)
