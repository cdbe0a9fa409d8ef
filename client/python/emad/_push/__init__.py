"""Copies weights into shared-memory staging buffers ("stages") for the daemon, and measures the overhead."""
