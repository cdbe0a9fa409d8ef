"""The classes of emad.torch. Each adapts an Engine (../_ema/) to the interface of a third-party class, its "original".

adapter.py has the methods that all of them share, and for_callbacks.py has the EMA that the callbacks use.
"""
