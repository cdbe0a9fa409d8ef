"""Reads and writes safetensors headers: an 8-byte length, then JSON with each tensor's dtype, shape and offsets."""

from __future__ import annotations

import json
from collections.abc import Iterable, Mapping, Sequence
from typing import Any

from .own_names import NAMES, own_name

SIZE_BYTES = 8
_ALIGNMENT = 8
_METADATA = b'"__metadata__":'
# The daemon writes the metadata last, so metadata_of() first searches only this many bytes at the end of a header.
_END_BYTES = 1 << 17

TIED = "emad.tied"
"""The key of the EMA attribute that maps each alias of a tied tensor to the name under which it is stored."""

SAVED_AS = "emad.saved_as"
"""The key of the EMA attribute that says how to convert tensors to Hugging Face's saved form (_models/saved_as.py)."""

LACKS = "emad.lacks"
"""The key of the EMA attribute that describes the model's state_dict entries that are missing from the EMA.

Its value gives their number and the name of the first one, such as {"count": 3, "first": "head.weight"}.
"""

IMPORTED = "emad.imported"
"""The key of the EMA attribute that marks an import: {"step": 100, "counted": true}. See PROTOCOL.md."""

LORA = "emad.lora"
"""The key of the EMA attribute that has the scale of each PEFT adapter: {"default": {"lora_alpha": 16, "r": 8}}."""

OWN_ATTRIBUTES = frozenset((TIED, SAVED_AS, LACKS, NAMES, IMPORTED, LORA))


def header_size(first: Any) -> int:
    """Returns the length of the JSON header, given the first bytes of a file."""
    return int.from_bytes(first[:SIZE_BYTES], "little")


def header_of(text: bytes) -> tuple[dict[str, Any], dict[str, str]]:
    """Parses a JSON header, and returns the tensor entries by name and the metadata."""
    fields = json.loads(text)
    return fields, fields.pop("__metadata__", None) or {}


def add_tied(tensors: dict[str, Any], metadata: Mapping[str, str]) -> None:
    """Adds the aliases of tied tensors, as listed in the metadata, to `tensors`."""
    attributes = metadata.get("emad.attributes", "")
    if f'"{TIED}"' in attributes:
        own, found = dict(tensors), json.loads(attributes)
        aliases: dict[str, Any] = {}
        for name, known in found.get(TIED, {}).items():
            if known in own:
                aliases.setdefault(name, own[known])
            # Names that end in "." stand for whole modules. For example, {"decoder.": "encoder."} makes every
            # "decoder.X" an alias of the stored tensor "encoder.X".
            elif name.endswith(".") and known.endswith("."):
                for tensor in filter(lambda one: one.startswith(known), own):
                    aliases.setdefault(name + tensor[len(known) :], own[tensor])
        for name, tensor in aliases.items():
            if own_name(found.get(NAMES, {}), name) not in own:  # An exported file has it under that name.
                tensors.setdefault(name, tensor)


def metadata_of(text: memoryview) -> dict[str, str]:
    """Returns the metadata from a header that the daemon wrote, without parsing the tensor entries before it."""
    end = bytes(text[-_END_BYTES:])
    if _METADATA not in end:
        end = bytes(text)
    begin = end.rindex(_METADATA) + len(_METADATA)
    found: dict[str, str] = json.JSONDecoder().raw_decode(end[begin:].decode())[0]
    return found


def without_metadata(text: bytes) -> bytes:
    """Returns a header from the daemon with its metadata emptied. The result is equal for all versions of an EMA."""
    begin = text.rindex(_METADATA) + len(_METADATA)
    rest = text[begin:].decode()
    return text[:begin] + b"{}" + rest[json.JSONDecoder().raw_decode(rest)[1] :].rstrip().encode()


def header_bytes(
    tensors: Iterable[tuple[str, str | None, Sequence[int], int]], metadata: Mapping[str, str]
) -> tuple[bytes, int]:
    """Returns the header for tensors that are stored back to back, and the total size of their data.

    Each item of `tensors` is (name, safetensors dtype, shape, byte count).
    """
    header: dict[str, object] = {"__metadata__": dict(metadata)}
    end = 0
    for name, dtype, shape, size in tensors:
        begin, end = end, end + size
        header[name] = {"dtype": dtype, "shape": list(shape), "data_offsets": [begin, end]}
    text = json.dumps(header, separators=(",", ":"), ensure_ascii=False).encode()
    text += b" " * (-len(text) % _ALIGNMENT)
    return len(text).to_bytes(SIZE_BYTES, "little") + text, end
