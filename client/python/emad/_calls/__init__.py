"""Implements Client's longer calls, and the reading of EMAs that are stored on several nodes."""
