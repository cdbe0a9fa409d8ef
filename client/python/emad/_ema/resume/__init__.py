"""Resuming: what becomes of the run under a name when a job starts, or loads a checkpoint."""
