"""Re-exports _Local for older pickles of an EMAModel that was saved before its first step()."""

from .._adapters.diffusers import _Local

__all__ = ["_Local"]
