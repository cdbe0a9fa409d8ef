"""A pickle of an EMAModel before its first step names emad._ema.diffusers."""

from .._adapters.diffusers import _Local

__all__ = ["_Local"]
