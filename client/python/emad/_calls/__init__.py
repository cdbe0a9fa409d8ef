"""Implements Client's more complex methods, including reads of EMAs that are sharded across nodes."""
