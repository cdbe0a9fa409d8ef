"""Copies weights from GPUs to shared memory, and EMA weights back to GPUs."""
