"""The classes of emad.torch that keep their EMA in a ModelEMA."""
