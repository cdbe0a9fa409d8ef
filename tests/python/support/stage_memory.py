"""Looks into the stages of this process, to see what an update has copied."""

import ctypes
import re
from pathlib import Path

import numpy as np


def replace_in_stages(old, new):
    """Replaces a value in all memory that this process shares with the daemon for writing. Returns how often."""
    count = 0
    for begin, end in re.findall(r"^(\w+)-(\w+) rw-s .*memfd:emad", Path("/proc/self/maps").read_text(), re.M):
        values = np.ctypeslib.as_array(
            (ctypes.c_float * ((int(end, 16) - int(begin, 16)) // 4)).from_address(int(begin, 16))
        )
        count += (found := values == old).sum()
        values[found] = new
    return count
