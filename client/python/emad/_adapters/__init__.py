"""The classes of emad.torch. Each is an adapter: it has its original's interface, and calls an Engine (../_ema/) for the rest.

adapter.py has the methods that all share, and for_callbacks.py the EMA of the callbacks.
"""
