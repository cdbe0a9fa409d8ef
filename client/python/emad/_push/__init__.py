"""Copies the weights of an update into the daemon's staging buffers ("stages"), and measures what that costs."""
