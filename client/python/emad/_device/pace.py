"""Kept until its last user takes _push/pace.py."""

from .._push.pace import Slowness

__all__ = ["Slowness"]
