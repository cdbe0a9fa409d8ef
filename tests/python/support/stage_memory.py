"""Looks into the stages of this process, to see what an update has copied."""

import ctypes
import os
import re
from pathlib import Path

import numpy as np

_USERFAULTFD = {"x86_64": 323, "aarch64": 282}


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


def watches_pages():
    """Whether the kernel can tell libemad which pages were written."""
    machine = os.uname()
    if tuple(map(int, re.findall(r"\d+", machine.release)[:2])) < (6, 7) or machine.machine not in _USERFAULTFD:
        return False
    descriptor = ctypes.CDLL(None).syscall(_USERFAULTFD[machine.machine], 1)  # UFFD_USER_MODE_ONLY
    if descriptor >= 0:
        os.close(descriptor)
    return descriptor >= 0
