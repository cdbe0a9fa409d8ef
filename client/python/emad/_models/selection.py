"""The rules that take tensors out of averaging. Callers choose the tensors to copy by what they are, never by name."""

from __future__ import annotations

import glob
import re
from collections.abc import Collection, Iterator
from fnmatch import fnmatchcase
from typing import NamedTuple

import torch

from .._lacks import drops_buffers
from .members import layers_in, named_buffers_in, named_parameters_in

_RULES_MAX = 10  # of the 16 that a profile may have; the others are for the user's own
_PATTERN_BYTES_MAX = 100


class Selection(NamedTuple):
    """Rules for a profile, and the canonical names that the registration must mark for them."""

    rules: list[str]
    marked: frozenset[str] = frozenset()


def copying(chosen: Collection[str], names: Collection[str]) -> Selection:
    """Returns rules that copy exactly the chosen tensors.

    Daemons and stored runs of earlier releases know no marks, so patterns are used where a few of them match no other tensor.

    Args:
        chosen: The canonical names of the tensors to copy.
        names: The canonical names of all tensors.
    """
    others = set(names).difference(chosen)
    patterns: list[str] = []
    for name in sorted(chosen):
        if any(fnmatchcase(name, pattern) for pattern in patterns):
            continue
        fitting = (
            pattern for pattern in _patterns_for(name) if not any(fnmatchcase(other, pattern) for other in others)
        )
        pattern = next(fitting, None)
        if pattern is None or len(patterns) == _RULES_MAX:
            return Selection(["copy=@marked"], frozenset(chosen))
        patterns.append(pattern)
    return Selection([f"copy={pattern}" for pattern in sorted(patterns)])


def drops(schedule: str, name: str, is_marked: bool = False, is_float: bool = True, is_buffer: bool = False) -> bool:
    """Whether the first rule that applies to a tensor drops it, or else the schedule itself."""
    action = action_for(schedule, name, is_marked, is_float)
    return action == "drop" or (not action and (is_buffer or not is_float) and drops_buffers(schedule))


def action_for(specification: str, name: str, is_marked: bool = False, is_float: bool = True) -> str:
    """The action of the first rule that applies to a tensor, as SCHEDULES.md defines that; "" if none does."""
    for rule in specification.split(";")[1:]:
        action, _, pattern = (part.strip() for part in rule.partition("="))
        if (is_marked if pattern == "@marked" else fnmatchcase(name, pattern)) and (
            is_float or not action.startswith("average")
        ):
            return action
    return ""


def _patterns_for(name: str) -> Iterator[str]:
    """Patterns that match a name, the most general first."""
    if (
        ";" not in name
        and name == name.strip()
        and len(name.encode()) <= _PATTERN_BYTES_MAX
        and glob.escape(name) == name
    ):
        yield from (f"*{name.rpartition('.')[2]}", re.sub(r"\d+", "*", name), name)


def power_iteration_vectors(module: torch.nn.Module) -> Iterator[torch.Tensor]:
    """Yields the buffers of spectral_norm. Their average is no singular vector, and would scale the weights wrongly."""
    for inner in (layer for layer in layers_in(module) if layer._buffers):
        buffers = dict(named_buffers_in(inner, recurse=False))
        if type(inner).__name__ == "_SpectralNorm":
            yield from (buffers[key] for key in ("_u", "_v") if key in buffers)
        for key, _ in named_parameters_in(inner, recurse=False):
            keys = [f"{key.removesuffix('_orig')}_{vector}" for vector in "uv"]
            if key.endswith("_orig") and buffers.keys() >= set(keys):
                yield from map(buffers.__getitem__, keys)
