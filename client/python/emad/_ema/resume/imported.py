"""Makes an imported EMA fit the job that continues it, or raises before the job has changed it.

A file need not call things as the job does. It may have the EMA of `self.model` where a callback averages the whole
LightningModule, and its profile may have any name.
"""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping
from typing import Any

from ..._base.own_names import canonical_name
from ..._base.safetensors import IMPORTED, OWN_ATTRIBUTES
from ..._errors import Error, ManifestError
from ..._files.places import Shapes, best_ways, converted
from ..._files.weight_parts import listed
from ..._group.whole import whole_shapes
from ..._warn import ResumeWarning, warn
from ..session import Session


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
        names = _names_for(session, stored, own)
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


def _names_for(session: Session, stored: Shapes, own: Shapes) -> dict[str, str]:
    """Maps the stored names to the job's, and accounts for each tensor that has no counterpart."""
    ways, title = best_ways(stored, own), f"the EMA that was imported as '{session.name}'"
    names = {name: place for way in ways[:1] for name, place in way.names.items() if stored[name] == own[place]}
    is_ambiguous = len(ways) > 1 and any(name != place for name, place in names.items())
    # A bias of the right size is a coincidence.
    has_matrix = any(len(stored[name]) > 1 for name in names) or all(len(shape) < 2 for shape in stored.values())
    if not names or is_ambiguous or not has_matrix:
        raise ManifestError(
            f"{title} does not fit this model: it has '{next(iter(stored))}', and the model '{next(iter(own))}'. If "
            "the EMA was created from a list of parameters, add module=model. Otherwise import another part of the "
            'file with --key or --strip, or pass resume="never"'
        )
    source, filled = session.source, set(names.values())
    # The job does not average frozen and tied tensors of its model, and an EMA may lack buffers.
    known = {canonical_name(place.name) for place in source.all}.difference(own).union(source.tied())
    buffers = {canonical_name(place.name) for place in source.places if place.is_buffer}
    left = {name: shape for name, shape in stored.items() if name not in names and ways[0].prefix + name not in known}
    unfilled = {name: shape for name, shape in own.items() if name not in filled and name not in buffers}
    if pair := converted(left, unfilled):
        raise ManifestError(
            f"{title} has '{pair[0]}', and the model has '{pair[1]}' instead, as if loading renames or converts it. "
            "Load the file into the model, save the model's state_dict(), and import that. If they are unrelated, "
            f"import the file again with the rule ;drop={pair[0]} at the end of --profile, for each such tensor"
        )
    if left or unfilled:
        lacked, dropped = _quoted("lacks", unfilled), _quoted("has no place in the model for", left)
        text = " and ".join(filter(None, (lacked, dropped)))
        warn(f"{title} {text}" + ". What it lacks starts from the model's weights" * bool(lacked), ResumeWarning)
    # The others stay, so that only resume="adapt" accepts their loss. A removed prefix chooses a part of the file.
    is_stripped = any(name.endswith(f".{place}") for name, place in names.items())
    return ({} if is_stripped else {name: ways[0].prefix + name for name in stored}) | ways[0].names


def _quoted(verb: str, names: Iterable[str]) -> str:
    return f"{verb} {listed([repr(name) for name in names])}" if names else ""
