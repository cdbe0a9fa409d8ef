"""pidfd_open() for every Python. conda-forge's is built against an old glibc, and has none in `os`."""

import ctypes
import os

SYS_PIDFD_OPEN = 434  # on x86-64 and aarch64


def pidfd_open(pid):
    """A descriptor that becomes readable when the process ends."""
    descriptor = ctypes.CDLL(None, use_errno=True).syscall(SYS_PIDFD_OPEN, pid, 0)
    if descriptor < 0:
        raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return descriptor
