"""Reads and writes the weight files and checkpoints of other libraries."""
