"""Checks that a state_dict saved by one Megatron rank fits the rank that loads it.

Each pipeline stage numbers its layers from 0, and each rank numbers its experts from 0. So the same name may mean
different weights on different ranks. A state_dict therefore records the position of its tensors in the full model.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection

from .node_boxes import NodeBox, Shape
from .placement import Placement


def record_of(placement: Placement) -> str:
    """Returns JSON with the position of each local tensor in the full model, or "" if the placement is empty."""
    return json.dumps(_boxes(placement)) if placement else ""


def contradiction(record: str, placement: Placement) -> str:
    """Returns a message if `record` was saved by a different rank or parallelism, and "" otherwise.

    Tensors or layers that were added to the model after `record` was saved do not count as a difference.
    """
    here, rows = _boxes(placement), json.loads(record).items()
    saved = {name: [NodeBox(key, *map(tuple, numbers)) for key, *numbers in boxes] for name, boxes in rows}
    for name in filter(saved.__contains__, here):
        if {*map(_position, here[name])} != {*map(_position, saved[name])}:
            return f"'{name}' is {_text(saved[name])} in the loaded state, but {_text(here[name])} on this rank"
    for own, others, lacking in ((here, saved, "the state"), (saved, here, "this rank")):
        shapes = {box.tensor: box.shape for boxes in others.values() for box in boxes}
        # Compare positions and not names, because tied weights have two names.
        held = {_position(box) for boxes in others.values() for box in boxes}
        for box in (box for name, boxes in own.items() if name not in others for box in boxes):
            if shapes.get(box.tensor) == box.shape and _position(box) not in held:
                return (
                    f"{lacking} lacks the shard {box.name} of tensor '{box.tensor}', and has other shards of it instead"
                )
    return ""


def renumbered(stored: Collection[str], here: Collection[str]) -> str:
    """Returns a tensor name that is in only one collection, while the other has that name with different numbers.

    For example, it returns "layers.2.weight" if one collection has layers 0 to 2, and the other only layers 0 and 1.
    Returns "" if there is no such name.
    """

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
