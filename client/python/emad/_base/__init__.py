"""Utilities that every other module may import: libemad's declarations, waiting, closing and interrupts."""
