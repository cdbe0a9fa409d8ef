"""Makes an imported EMA fit the job that continues it, or raises before the job has changed it.

A file need not call things as the job does. It may have the EMA of `self.model` where a callback averages the whole
LightningModule, and its profile may have any name.
"""

from __future__ import annotations

import json
import math
from collections.abc import Mapping
from typing import Any

from ..._base.own_names import canonical_name
from ..._base.safetensors import IMPORTED, OWN_ATTRIBUTES
from ..._errors import Error, ManifestError
from ..._group.whole import whole_shapes
from ..session import Session

Shapes = Mapping[str, tuple[int, ...]]


def is_waiting(session: Session) -> bool:
    """Whether the daemon has an import under the job's name that no training has continued yet."""
    try:
        with session.client.view(session.name, tensors=[], part=True) as view:
            return bool(_attributes_of(view.image_metadata).get(IMPORTED, {}).get("step") == view.step)
    except Error:  # Joining the run reports what is wrong with it.
        return False


def fit(session: Session) -> None:
    """Stores the import again under the job's names, if they differ. Its first form is archived."""
    own = {canonical_name(name): shape for name, shape in whole_shapes([session.source.shapes()]).items()}
    with session.client.view(session.name, part=True) as view:
        metadata, tensors, step = view.image_metadata, view.state_dict(), view.step
        stored = {name: tuple(one.shape) for name, one in tensors.items()}
        names = _names_for(stored, own)
        if names is None:
            raise ManifestError(
                f"the EMA that was imported as '{session.name}' does not fit this model: it has "
                f"'{next(iter(stored))}', and the model '{next(iter(own))}'. If the EMA was created from a list of "
                "parameters, add module=model. Otherwise import another part of the file with --key or --strip, or "
                'pass resume="never"'
            )
        profile, is_renamed = session.options.profile, any(name != other for name, other in names.items())
        if not is_renamed and metadata["emad.profile"] in (profile, *session.profiles(rules=())):
            return
        values, updates = {other: tensors[name].clone() for name, other in names.items()}, view.updates
    # emad's own attributes, except the mark of the import, speak of the tensors by their former names.
    outdated = OWN_ATTRIBUTES - {IMPORTED} if is_renamed else ()
    with session.client.trainer(
        session.name,
        values,
        profiles={profile: ";".join(filter(None, (metadata["emad.schedule"], metadata.get("emad.rules"))))},
        attributes={key: value for key, value in _attributes_of(metadata).items() if key not in outdated},
        start_step=step,
        resume="never",
        buffers=[name for name, one in values.items() if not one.isfinite().all()],
    ) as trainer:
        calls = float(metadata.get("emad.calls", updates))
        trainer.seed(profile, values, updates=updates, step=step, calls=None if calls == updates else calls)


def _attributes_of(metadata: Mapping[str, str]) -> dict[str, Any]:
    return dict(json.loads(metadata.get("emad.attributes") or "{}"))


def _names_for(stored: Shapes, own: Shapes) -> dict[str, str] | None:
    """Maps the stored names to the job's, which may have or lack a prefix. None: no single way fits most of them."""

    def fits(names: Mapping[str, str]) -> bool:
        shared = sum(math.prod(stored[name]) for name, other in names.items() if own.get(other) == stored[name])
        return 2 * shared > min(sum(map(math.prod, shapes.values())) for shapes in (stored, own))

    same = {name: name for name in stored}
    if fits(same):
        return same
    largest, own_largest = (max(shapes, key=lambda name: math.prod(shapes[name])) for shapes in (stored, own))
    added = (name[: -len(largest)] for name in own if name.endswith(f".{largest}"))
    removed = (name[: -len(own_largest)] for name in stored if name.endswith(f".{own_largest}"))
    ways = [{name: prefix + name for name in stored} for prefix in added]
    ways += [{name: name[len(prefix) :] for name in stored if name.startswith(prefix)} for prefix in removed]
    fitting = list(filter(fits, ways))
    return fitting[0] if len(fitting) == 1 else None
