"""Re-exports the averaging function that older pickles of AveragedModel from PyTorch 1.13 refer to."""

from .._adapters.averaging_functions import ema_avg_fn

__all__ = ["ema_avg_fn"]
