"""Re-exports the class that older pickles of ModelEMA.decay refer to."""

from .._adapters.model_ema import _Decay

__all__ = ["_Decay"]
