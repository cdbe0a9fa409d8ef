"""A pickle of ModelEMA.decay names emad._ema.model_ema."""

from .._adapters.model_ema import _Decay

__all__ = ["_Decay"]
