"""A pickle of an AveragedModel from PyTorch 1.13 names emad._ema.averaging_functions."""

from .._adapters.averaging_functions import ema_avg_fn

__all__ = ["ema_avg_fn"]
