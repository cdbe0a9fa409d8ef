"""The classes of emad.torch. Each wraps an Engine (../_ema/) in the API of a third-party EMA class, "the original".

adapter.py defines their shared methods, and for_callbacks.py the EMA class for Lightning and Transformers.
"""
