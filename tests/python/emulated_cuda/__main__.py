"""Builds the emulated runtime, and prints the library for LD_PRELOAD."""

from . import RUNTIME, build

build("values.so")
print(build(RUNTIME))
