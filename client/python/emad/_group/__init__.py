"""Coordinates the ranks of a distributed job that share one EMA."""
