"""Whether what one rank of a Megatron job has stored fits a rank of this job.

Each stage numbers its layers from 0, and each rank its experts, so equal names prove nothing. A state therefore has a
record of where its tensors lie in the whole model.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection

from .node_boxes import NodeBox, Shape
from .placement import Placement


def record_of(placement: Placement) -> str:
    """JSON of each tensor's boxes in the whole model; "" without a placement."""
    return json.dumps(_boxes(placement)) if placement else ""


def contradiction(record: str, placement: Placement) -> str:
    """What shows that a state with this record is of another rank or parallelism; "" if nothing does.

    A model that has merely gained tensors or layers is no contradiction.
    """
    here, rows = _boxes(placement), json.loads(record).items()
    saved = {name: [NodeBox(key, *map(tuple, numbers)) for key, *numbers in boxes] for name, boxes in rows}
    for name in filter(saved.__contains__, here):
        if {*map(_position, here[name])} != {*map(_position, saved[name])}:
            return f"'{name}' is {_text(saved[name])} in the state, but {_text(here[name])} here"
    for own, others, lacking in ((here, saved, "the state"), (saved, here, "this rank")):
        shapes = {box.tensor: box.shape for boxes in others.values() for box in boxes}
        held = {_position(box) for boxes in others.values() for box in boxes}  # tied weights have two names
        for box in (box for name, boxes in own.items() if name not in others for box in boxes):
            if shapes.get(box.tensor) == box.shape and _position(box) not in held:
                return f"{lacking} has other parts of '{box.tensor}', but not {box.name}"
    return ""


def renumbered(stored: Collection[str], here: Collection[str]) -> str:
    """A name that shows that a rank has had another number of layers or experts; "" if none does."""

    def pattern(name: str) -> str:
        return re.sub(r"\b\d+\b", "0", name)

    common = {*map(pattern, stored)} & {*map(pattern, here)}
    return min((name for name in {*stored} ^ {*here} if pattern(name) in common), default="")


def _boxes(placement: Placement) -> dict[str, list[NodeBox]]:
    return {
        name: sorted(NodeBox(key, shape, box.offset, box.extent) for key, shape, box in parts)
        for name, parts in placement.items()
    }


def _position(box: NodeBox) -> tuple[str, Shape, Shape]:
    return box.tensor, box.offset, box.extent


def _text(boxes: Collection[NodeBox]) -> str:
    return next((box.name for box in boxes), "empty")
