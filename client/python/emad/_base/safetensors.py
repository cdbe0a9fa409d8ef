"""The header of safetensors files and images: its size, then JSON that says where each tensor lies."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

SIZE_BYTES = 8
_ALIGNMENT = 8
_METADATA = b'"__metadata__":'
_END_BYTES = 1 << 17  # of a header's end: its metadata and the room behind them are shorter

TIED = "emad.tied"
"""The attribute of an average that has tied weights once: their further names, each with the name in the average."""

SAVED_AS = "emad.saved_as"
"""The attribute that says how the tensors in the model's Hugging Face folder are made from the average's (_models/saved_as.py)."""

LACKS = "emad.lacks"
"""The attribute that says which entries of the model's state_dict the daemon does not have: {"count": 3, "first": NAME}."""

OWN_ATTRIBUTES = frozenset((TIED, SAVED_AS, LACKS))
"""The attributes that emad sets for its own readers."""


def header_size(first: Any) -> int:
    """How many bytes of JSON follow the first eight."""
    return int.from_bytes(first[:SIZE_BYTES], "little")


def header_of(text: bytes) -> tuple[dict[str, Any], dict[str, str]]:
    """The tensors' fields by their names, and the metadata."""
    fields = json.loads(text)
    return fields, fields.pop("__metadata__", None) or {}


def add_tied(tensors: dict[str, Any], metadata: Mapping[str, str]) -> None:
    """Enters what there is of a tensor under its further names, too."""
    attributes = metadata.get("emad.attributes", "")
    if f'"{TIED}"' in attributes:
        own = dict(tensors)
        for name, known in json.loads(attributes).get(TIED, {}).items():
            if known in own:
                tensors.setdefault(name, own[known])
            elif name.endswith(".") and known.endswith(
                "."
            ):  # two modules: all tensors in the known one have such a name in the other, too
                for tensor in filter(lambda one: one.startswith(known), own):
                    tensors.setdefault(name + tensor[len(known) :], own[tensor])


def metadata_of(text: memoryview) -> dict[str, str]:
    """The metadata in an image's header. They stand behind its tensors, which are not read."""
    end = bytes(text[-_END_BYTES:])
    if _METADATA not in end:
        end = bytes(text)
    begin = end.rindex(_METADATA) + len(_METADATA)
    found: dict[str, str] = json.JSONDecoder().raw_decode(end[begin:].decode())[0]
    return found


def without_metadata(text: bytes) -> bytes:
    """An image's header with empty metadata, which is the same for all its versions."""
    begin = text.rindex(_METADATA) + len(_METADATA)
    rest = text[begin:].decode()
    return text[:begin] + b"{}" + rest[json.JSONDecoder().raw_decode(rest)[1] :].rstrip().encode()


def header_bytes(
    tensors: Iterable[tuple[str, str | None, Sequence[int], int]], metadata: Mapping[str, str]
) -> tuple[bytes, int]:
    """Everything in front of tensors that lie one behind the other, and how many bytes these have.

    tensors: name, dtype as the format calls it, shape, bytes.
    """
    header: dict[str, object] = {"__metadata__": dict(metadata)}
    end = 0
    for name, dtype, shape, size in tensors:
        begin, end = end, end + size
        header[name] = {"dtype": dtype, "shape": list(shape), "data_offsets": [begin, end]}
    text = json.dumps(header, separators=(",", ":"), ensure_ascii=False).encode()
    text += b" " * (-len(text) % _ALIGNMENT)
    return len(text).to_bytes(SIZE_BYTES, "little") + text, end
