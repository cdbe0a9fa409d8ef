"""An EMA's save() and score(). One rank of a node may call them alone, even before all ranks have replaced the stored run by a new one."""

from __future__ import annotations

import os
from collections.abc import Callable, Mapping
from typing import TYPE_CHECKING, Any

import torch

from .. import _scores
from .._base.abi import CScore
from .._client import Exported, tell_overflow
from .._connection import link_of
from .._group.nodes_save import save_parts
from .._models.modules import canonical_name
from .._push.arguments import json_text
from .._ranks.node_boxes import gap_in, parts_of
from .._tensors import served_name, served_number, torch_dtype
from .callbacks import training_goes_on

if TYPE_CHECKING:
    from .reader import Reader
    from .resumer import Resumer
    from .session import Session


class Exporter:
    """Makes sure that files and scores are of this job's run."""

    def __init__(self, session: Session, reader: Reader, resumer: Resumer, sync: Callable[[], None]) -> None:
        """sync: sends the daemon what the script has written into the EMA."""
        self._session, self._reader, self._resumer, self._sync = session, reader, resumer, sync
        self._early_scores: list[tuple[str, Mapping[str, float], _scores.Lower]] = []  # of a run that has not started yet

    def save(self, path: str | os.PathLike[str], profile: str | None, dtype: Any, tied_once: bool) -> Exported:
        session, topology = self._session, self._session.topology
        if topology.plan is not None and topology.has_other_nodes:
            topology.plan.await_all("save()", session.record.count.updates, session.client.timeout, is_renewed=link_of(session.client).timeout is None)
            topology.together(self._sync, "read its part of the average")
        start = self._settle()
        exported = None if start is None else _save_start(session, start, path, profile, dtype, tied_once)
        exported = exported or self._reader.save(path, profile, dtype, tied_once)
        self._resumer.note_export(exported.step)
        return exported

    def score(self, scores: Mapping[str, Any], profile: str | None, lower: _scores.Lower) -> int:
        """Returns the step that was scored."""
        if self._settle() is not None:
            self._early_scores.append((profile or self._session.options.profile, _scores.as_floats(scores), lower))
            return self._session.options.updates
        self._resumer.undo.cancel()
        step = self._reader.score(scores, profile, lower)
        self._resumer.note_export(step)
        return step

    def before_push(self) -> None:
        """Stores the early scores, unless the job has resumed another version in the meantime."""
        while self._early_scores:
            profile, scores, lower = self._early_scores.pop(0)
            client, name, step = self._session.client, self._session.name, self._session.options.updates
            if self._session.record.count.updates == step:
                with training_goes_on("this score is not kept"):
                    self._reader.flush()
                    _scores.give([_scores.Version(client, name, profile, CScore(step=step))], scores, lower)

    def _settle(self) -> Mapping[str, torch.Tensor] | None:
        """Chooses the run, unless this rank may be alone. Returns the values of a new run that the daemon lacks for that reason."""
        session, topology, resumer = self._session, self._session.topology, self._resumer
        self._sync()
        is_alone = topology.follows or (topology.plan is not None and not topology.has_other_nodes)
        may_decide = session.record.is_undecided and not is_alone and not self._reader.is_interrupting()
        if may_decide and (resumer.peek() or (session.has_optimizer and not session.record.is_own)):
            resumer.settle()
        resumer.read_warning.emit()
        return resumer.start_if_new() if is_alone else None


def _save_start(session: Session, start: Mapping[str, torch.Tensor], path: str | os.PathLike[str], profile: str | None, dtype: Any, tied_once: bool) -> Exported | None:
    """Writes the constructor's weights as the daemon would. None: the profile is unknown, or other ranks' shards are out of reach."""
    source, plan, step = session.source, session.topology.plan, session.options.updates
    profile, parts, served = profile or session.options.profile, parts_of({**source.as_view(), **start}), served_name(served_number(dtype))
    specification = session.profiles().get(profile)
    boxes = ((shape, tuple((box.offset, box.extent) for box, _ in parts.get(canonical_name(name), ()))) for name, shape in source.shapes().items())
    if specification is None or any(gap_in(shape, held) is not None for shape, held in boxes):
        return None
    ties = getattr(getattr(source, "found", None), "ties", ())
    tied = plan.tied if plan is not None else {canonical_name(tie.place.name): canonical_name(tie.known.name) for tie in ties}
    dropped = session.dropped(profile)
    parts = {name: held for name, held in parts.items() if name not in dropped}
    parts = {name: parts[first] for name in (*parts, *tied) if (first := tied.get(name, name)) in parts and not (tied_once and name in tied)}

    def dtype_of(own: torch.dtype) -> Any:
        if not own.is_floating_point or (served is None and (own is torch.float64 or "precision=model" in specification)):
            return own
        return torch_dtype(served or ("F64" if "precision=f64" in specification else "F32"))

    attributes = json_text({**session.attributes, **source.attributes()}, "attributes").decode()
    told = {"model": session.name, "profile": profile, "schedule": specification.partition(";")[0], "step": step, "updates": step, "attributes": attributes}
    with source.completing(path, tied_once) as file:
        overflows = save_parts(parts, dtype_of, file, {"format": "pt", **{f"emad.{key}": str(value) for key, value in told.items()}})
    exported = Exported(0, step, step, 0.0, os.path.getsize(path), sum(overflows.values()), next(iter(overflows), None))
    tell_overflow(exported, session.name, served, path)
    return exported
