"""Re-exports the class that older pickles of an EMAModel before its first step refer to."""

from .._adapters.diffusers import _Local

__all__ = ["_Local"]
