"""A model with a tensor of every dtype, ways to divide it among ranks, and the EMA that a program would keep itself."""

from __future__ import annotations

import math
import random
from dataclasses import dataclass, replace
from typing import Any

import numpy as np
from emad._base import abi

# Whole tensors by name, in the dtypes in which emad_ema_save gives them.
Values = dict[str, np.ndarray]

SCHEDULE = "yolo:decay=0.9,tau=5"
SHAPES = {
    "F64": (3, 4), "F32": (5, 3, 7), "F16": (9, 5), "BF16": (7, 11), "F8_E4M3": (4, 5), "F8_E5M2": (19,),
    "I64": (), "I32": (2, 3), "I16": (3,), "I8": (0, 2), "U8": (2, 2), "BOOL": (5,),
}  # fmt: skip
NUMPY = {"F64": "f8", "I64": "i8", "I32": "i4", "I16": "i2", "I8": "i1", "U8": "u1", "BOOL": "?"}
NARROW = {"F16": (5, 10), "BF16": (8, 7), "F8_E4M3": (4, 3), "F8_E5M2": (5, 2)}  # Bits of exponent and mantissa.


def magnitudes(exponent_bits: int, mantissa_bits: int) -> np.ndarray:
    """The value of each bit pattern without a sign, below the highest exponent."""
    exponent, mantissa = np.divmod(np.arange((2**exponent_bits - 1) << mantissa_bits), 2**mantissa_bits)
    bias = 2 ** (exponent_bits - 1) - 1
    return ((exponent > 0) + mantissa / 2**mantissa_bits) * 2.0 ** (np.maximum(exponent, 1) - bias)


MAGNITUDES = {name: magnitudes(*bits) for name, bits in NARROW.items()}


def nearest(name: str, values: np.ndarray) -> np.ndarray:
    """Rounds magnitudes to the bits of a narrow dtype, ties to even."""
    ties = (MAGNITUDES[name][:-1] + MAGNITUDES[name][1:]) / 2
    below, above = (np.searchsorted(ties, abs(values), side) for side in ("left", "right"))
    return np.where(below % 2, above, below)


def rounded(values: Values) -> Values:
    """The values in the model's own dtypes, the narrow ones as their bits."""
    result = dict(values)
    for name, bits in NARROW.items():
        sign = np.signbit(values[name]).astype(int) << sum(bits)
        result[name] = (nearest(name, values[name]) | sign).astype(f"u{(sum(bits) + 1) // 8}")
    return result


def weights_of(seed: int, has_nan: bool = False) -> Values:
    generator, values = np.random.default_rng(seed), {}
    for name, shape in SHAPES.items():
        drawn = generator.uniform(-9, 9, shape) if "F" in name else generator.integers(0, 3, shape)
        if name in NARROW:
            drawn = np.copysign(MAGNITUDES[name][nearest(name, drawn)], drawn)
        values[name] = np.array(drawn, NUMPY.get(name, "f4"))
    if has_nan:
        values["F32"].flat[seed % values["F32"].size] = math.nan
    return values


@dataclass(frozen=True)
class Ema:
    """YOLO's ModelEMA. An update that follows missed ones counts for them, too."""

    values: Values
    step: int = 0
    missed: int = 0
    has_failed: bool = False  # Whether one of the missed updates was not skipped on purpose.

    def skip(self) -> Ema:
        return replace(self, step=self.step + 1, missed=self.missed + 1)

    def miss(self) -> Ema:
        return replace(self.skip(), has_failed=True)

    def update(self, weights: Values) -> Ema:
        if np.isnan(weights["F32"]).any():
            return self.miss()
        step = self.step + 1
        decay = math.prod(0.9 * (1 - math.exp(-n / 5)) for n in range(step - self.missed, step + 1))
        floats = {name: old * decay + (1 - decay) * weights[name] for name, old in self.values.items() if "F" in name}
        return Ema({**self.values, **floats}, step)


@dataclass(frozen=True)
class Entry:
    """A struct emad_tensor. `box` has a slice for each dimension, or is `...` for the whole tensor."""

    name: str
    flags: int = 0
    box: Any = ...

    def cut(self, values: Values) -> np.ndarray:
        return np.empty(0) if self.flags & abi.EMAD_TENSOR_ABSENT else values[self.name][self.box]


WHOLE = [Entry(name) for name in SHAPES]


def divided(world: int, draw: random.Random) -> list[list[Entry]]:
    """Each rank's entries. A tensor is replicated, on one rank, or cut into one or two boxes for each rank."""
    ranks: list[list[Entry]] = [[] for _ in range(world)]
    for name, shape in SHAPES.items():
        kind, owner = draw.choice(["replicated", "owned", *["cut"] * len(shape)]), draw.randrange(world)
        if kind == "cut":
            axis, count = draw.randrange(len(shape)), world * draw.randint(1, 2)
            ends = [0, *sorted(draw.randint(0, shape[axis]) for _ in range(count - 1)), shape[axis]]
            for i in range(count):
                box = tuple(slice(*ends[i : i + 2]) if d == axis else slice(0, n) for d, n in enumerate(shape))
                ranks[i % world].append(Entry(name, box=box))
            continue
        for rank, entries in enumerate(ranks):
            absent = 0 if rank == owner else abi.EMAD_TENSOR_ABSENT
            entries.append(Entry(name, abi.EMAD_TENSOR_REPLICATED if kind == "replicated" else absent))
    return ranks
