"""Re-exports the averaging function that older pickles of AveragedModel refer to."""

from .._adapters.averaging_functions import ema_avg_fn

__all__ = ["ema_avg_fn"]
