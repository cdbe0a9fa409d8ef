"""Reads a daemon's state directory without the daemon, and without relying on how it names things."""

import json
import struct
from pathlib import Path

import numpy as np


def read_weights(path):
    """The float32 tensor "w" of a safetensors file, as a tuple."""
    return weights_in(Path(path).read_bytes())


def weights_in(content):
    (header_bytes,) = struct.unpack_from("<Q", content)
    begin, end = json.loads(content[8 : 8 + header_bytes])["w"]["data_offsets"]
    return tuple(np.frombuffer(content[8 + header_bytes :][begin:end], "<f4").tolist())


def stored_weights(directory):
    """The weights of every safetensors file below a directory, by path. What is hidden is unfinished. No daemon may be writing there."""
    paths = (path for path in Path(directory).rglob("*.safetensors") if path.is_file())
    return {
        path: read_weights(path)
        for path in paths
        if not any(part.startswith(".") for part in path.relative_to(directory).parts)
    }
