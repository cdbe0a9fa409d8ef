"""Reads the EMA without its daemon, so that a daemon that is gone costs a job neither a validation nor its checkpoint.

The newest EMA within reach is the daemon's last checkpoint, or that of an averaged module that the script holds.
"""

from __future__ import annotations

import contextlib
import dataclasses
import math
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import torch

from .._base.restarts import AWAY
from .._connection import link_of
from .._errors import BusyError, Error, TimeoutError
from .._files.torch_files import map_safetensors
from .._group.lineage import shared_step
from .._tensors import is_opaque, local_part
from .._warn import DaemonWarning, ResumeWarning, warn
from .pusher import Pusher
from .reader import Consume, Version
from .record import Phase
from .resume import held
from .resume.resumer import Resumer
from .session import Session
from .source import Tensors
from .state import Incoming, State

_ABSENT = 0x7FC0E3AD  # A float32 NaN that no arithmetic gives.


def is_absent(values: Iterable[Any]) -> bool:
    """Whether these tensors were saved in place of an EMA that was out of reach."""
    dense = (one for one in values if isinstance(one, torch.Tensor) and one.layout is torch.strided)
    floats = (local_part(one) for one in dense if one.dtype is torch.float32 and not one.is_meta)
    firsts = (one.detach()[(0,) * one.dim()] for one in floats if one.numel() and not is_opaque(one))
    return any(math.isnan(one.item()) and one.clone().view(torch.int32).item() == _ABSENT for one in firsts)


class Rescue:
    def __init__(
        self,
        session: Session,
        pusher: Pusher,
        resumer: Resumer,
        of_module: Callable[[], tuple[Version, Tensors] | None],
    ) -> None:
        """`of_module` returns what the averaged module holds of the current run, if anything."""
        self._session, self._pusher, self._resumer, self._of_module = session, pusher, resumer, of_module
        self.is_wanted = False
        self._generation, self._directory, self._lineage = -1, "", ""

    def prepare(self) -> None:
        """Asks where the run's checkpoints are, while the daemon still answers. Call it after an update."""
        session = self._session
        is_known = self._generation == session.record.generation
        if self.is_wanted and not (is_known or session.client.is_remote or session.topology.has_other_nodes):
            shown = link_of(session.client).show(session.name)  # history() would wait for the disk.
            self._directory, self._lineage = (shown["checkpoint"] or {}).get("directory", ""), shown["lineage"]
            self._generation = session.record.generation

    def covers(self, error: Error) -> bool:
        session, topology = self._session, self._session.topology
        # A wait for another rank times out too.
        is_stalled = isinstance(error, (BusyError, TimeoutError)) and topology.plan is None and not topology.follows
        is_training = session.record.phase is Phase.OPEN and session.has_updated.is_set() and session.is_open
        is_gone = isinstance(error, AWAY) or is_stalled
        return self.is_wanted and is_gone and is_training and not self._pusher.is_in_step

    def read(self, profile: str | None, consume: Consume, known: tuple[int, int] = (0, 0)) -> Version:
        """Like Resumer.read(). It raises only if no EMA is within reach."""
        try:
            return self._resumer.read(profile, consume, known)
        except Error as error:
            version, views = self._newest() if self.covers(error) else (Version(), {})
            if (view := views.get(profile or self._session.options.profile)) is None:
                raise
            warn(f"'{self._session.name}': {error}; this read gets the EMA of step {version.step}", DaemonWarning)
        if version[:2] != known:
            with torch.no_grad():
                consume(view)
        return version

    def state(self, error: Error) -> State:
        """Returns the newest state within reach. A profile that is not gets values that is_absent() recognizes."""
        session, (version, views) = self._session, self._newest()
        result = f"has the EMA of step {version.step}" if views else "has NaN instead of the EMA, and resumes by name"
        warn(f"'{session.name}': {error}; this state_dict {result}", DaemonWarning)
        absent = torch.tensor(_ABSENT, dtype=torch.int32, device="cpu").view(torch.float32)
        weights = session.source.as_view()
        nothing = {name: absent.expand(one.shape) if one.is_floating_point() else one for name, one in weights.items()}
        views = {name: views.get(name, nothing) for name in session.profiles(rules=())}
        dtypes = {
            name: {key: torch.float32 if views[name] is nothing and kind and kind.is_floating_point else kind
                   for key, kind in kinds.items()}
            for name, kinds in held.kept_dtypes(session).items()
        }  # fmt: skip
        state = held.Held(Incoming({}), version.step, views, {}, dtypes).as_state(session, None, with_values=True)
        return dataclasses.replace(state, updates=version.step, is_rescued=True)

    def resume_by_name(self) -> None:
        """Call it if the script has loaded a state that is_absent(). That still shows that the job resumes."""
        self._resumer.on_optimizer_loaded()
        if self._session.topology.is_first:
            text = "the loaded state has no EMA, because the daemon was gone. It resumes from the stored run, if any"
            warn(f"'{self._session.name}': {text}", ResumeWarning)

    def _newest(self) -> tuple[Version, dict[str, Tensors]]:
        version, view = self._of_module() or (Version(), {})
        step, views = self._on_disk()
        if views and step >= version.step:
            return Version(-1 - self._generation, step), views
        return version, {self._session.options.profile: view} if view else {}

    def _on_disk(self) -> tuple[int, dict[str, Tensors]]:
        session = self._session
        if self._directory and self._generation == session.record.generation:
            # The names begin with the step, which has a fixed width. The daemon renames a checkpoint when it is whole.
            for path in sorted(Path(self._directory).glob("[0-9]*-*[0-9]"), reverse=True):
                with contextlib.suppress(OSError, Error, KeyError, ValueError):
                    files = {name: map_safetensors(path / f"{name}.safetensors") for name in session.profiles(rules=())}
                    metadata = files[session.options.profile][1]
                    step = int(metadata["emad.step"])
                    is_ours = shared_step(self._lineage, metadata["emad.branch"], step) == step
                    if is_ours and 0 < step <= session.record.count.updates:
                        return step, {name: tensors for name, (tensors, _) in files.items()}
        return 0, {}
